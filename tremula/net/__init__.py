"""Outgoing connections: addresses, TCP and TLS."""
