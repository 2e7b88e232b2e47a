"""Workloads for tokens, certificates, quotas and veto rules."""
