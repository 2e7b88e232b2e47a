"""Leases: the plain requests, and the lease that renews itself."""
