"""Cluster membership: which nodes belong to it, their addresses, and which are reachable."""
