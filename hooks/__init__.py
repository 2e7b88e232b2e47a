"""Hooks: code that runs in reaction to the cluster's committed changes.

This package imports `pubsub`. It declares its own protocols for what it needs from a node.
"""
