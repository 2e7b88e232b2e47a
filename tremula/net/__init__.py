"""Connections: addresses, TCP, TLS, and HTTP for probes and metrics."""
