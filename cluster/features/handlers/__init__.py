"""Handlers: the hook service as a part of the node."""
