"""The configuration of real nodes that run sample_handlers.py with short leases."""

SETTINGS = """
[raft]
election_timeout_min = "600ms"
election_timeout_max = "1200ms"

[limits.hooks]
member_ttl = "3s"
keepalive = "500ms"
lease_margin = "500ms"

[hooks]
modules = ["tests.cluster.core.node.hooks.sample_handlers"]
"""
