"""Workloads for hooks, on the nodes and in workers."""
