"""Workloads for the event log: publishers, subscribers, consumer groups and retention."""
