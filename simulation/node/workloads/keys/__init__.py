"""Workloads for keys, transactions, leases and locks."""
