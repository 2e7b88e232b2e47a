"""Workflow programs that are generated from a seed, and a model of what they may do.

These modules use the public API, except to kill an attempt. So they also run on real nodes, and
with release 0.4.
"""
