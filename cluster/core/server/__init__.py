"""The client port of a node."""

from cluster.core.config.server_limits import ServerLimits
from cluster.core.server.node import ServedNode
from cluster.core.server.server import Server

__all__ = ["ServedNode", "Server", "ServerLimits"]
