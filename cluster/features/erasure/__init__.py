"""Erasure: remove past values from the replicated state, and then from every node's files."""
