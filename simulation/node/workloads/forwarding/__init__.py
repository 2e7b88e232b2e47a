"""Workloads for forwarding to another cluster."""
