"""Run child processes, and terminate all their descendants."""
