"""Workflow programs that are generated from a seed, and a model of what they may do.

These modules use only the public API, so they also run on real nodes and with release 0.4.
"""
