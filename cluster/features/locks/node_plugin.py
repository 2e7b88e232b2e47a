"""Locks on a node: their permissions, and the clients that wait for them."""

from __future__ import annotations

from typing import Final

from cluster.core.node.plugin import NodePlugin
from cluster.core.server import Server
from cluster.core.server.extensions import FlushStep
from cluster.features.locks.permissions import RULES
from cluster.features.locks.waiting import LockWaiters


def _extend_server(server: Server) -> None:
    waiters = LockWaiters(server.node, server.start_task, server.callers.flush)
    server.dispatcher.waiters["lock.wait"] = waiters
    server.flush_steps.append(FlushStep(waiters.has_changes, waiters.wake))


PLUGIN: Final = NodePlugin(access=RULES, extend_server=_extend_server)
