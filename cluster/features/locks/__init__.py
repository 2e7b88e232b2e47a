"""Locks, semaphores and elections (docs/adr/0038-locks.md)."""
