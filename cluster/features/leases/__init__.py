"""Leases: deadlines that clients renew, and that delete their keys when they pass."""
