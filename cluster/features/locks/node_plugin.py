"""Locks on a node: their permissions, and the clients that wait for them."""

from typing import Final

from cluster.core.node.plugin import NodePlugin
from cluster.core.server import Server
from cluster.features.locks.permissions import RULES
from cluster.features.locks.waiting import LockWaiters


def _extend_server(server: Server) -> None:
    waiters = LockWaiters(server.node, server.start_task, server.callers.flush)
    server.dispatcher.waiters["lock.wait"] = waiters
    server.on_applied.insert(0, waiters.applied)


PLUGIN: Final = NodePlugin(access=RULES, extend_server=_extend_server)
