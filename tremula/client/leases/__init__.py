"""Leases: the plain requests, the lease that renews itself, and the task that renews them all."""
