"""Locks on a node: their permissions, and the clients that wait for them."""

from __future__ import annotations

from typing import Final

from cluster.locks.permissions import RULES
from cluster.locks.waiting import LockWaiters
from cluster.node.plugin import NodePlugin
from cluster.server import Server
from cluster.server.extensions import FlushStep


def _extend_server(server: Server) -> None:
    waiters = LockWaiters(server.node, server.start_task, server.callers.flush)
    server.dispatcher.waiters["lock.wait"] = waiters
    server.flush_steps.append(FlushStep(waiters.has_changes, waiters.wake))


PLUGIN: Final = NodePlugin(access=RULES, extend_server=_extend_server)
