"""Recognize a TLS port from a plaintext connection, without importing `ssl`, which is slow."""

from typing import Final

# A TLS port responds to plaintext with an unencrypted alert, which starts with this byte.
ALERT: Final = 0x15  # RFC 8446, section 5.1
SPEAKS_TLS: Final = "this port speaks TLS, but the connection is in plaintext"
