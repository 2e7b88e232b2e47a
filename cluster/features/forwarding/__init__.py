"""Forwarding events and keys to another cluster."""
