"""The version of both distributions, and the oldest one that they work with."""

from typing import Final

VERSION: Final = "0.10.0"
OLDEST_PEER: Final = "0.9"
"""The oldest release whose nodes, gateways, workers and clients work with this one."""
