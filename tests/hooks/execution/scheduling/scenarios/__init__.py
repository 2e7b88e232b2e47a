"""Workloads that pin the scheduling policy: who is served, and how long each waits."""
