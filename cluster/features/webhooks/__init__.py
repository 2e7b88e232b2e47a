"""Webhooks on a node: managing them, querying their attempts, and incoming webhooks."""
