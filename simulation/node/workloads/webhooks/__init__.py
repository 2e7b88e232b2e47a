"""Workloads for outgoing and incoming webhooks."""
