"""The configuration of real nodes that run sample_handlers.py with short leases."""

SETTINGS = """
[raft]
election_timeout_min_ms = 600
election_timeout_max_ms = 1200

[limits.hooks]
member_ttl_ms = 3000
keepalive_ms = 500
lease_margin_ms = 500

[hooks]
modules = ["tests.cluster.core.node.hooks.sample_handlers"]
"""
