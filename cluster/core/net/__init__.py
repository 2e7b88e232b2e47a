"""Networking: connecting, listening, TLS, and detecting unresponsive hosts."""
