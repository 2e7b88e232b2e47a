"""Handlers on a node: the sessions of workers, and the permissions of those who deploy them."""

from __future__ import annotations

from typing import Final

from cluster.core.node.node import Node
from cluster.core.node.plugin import NodePlugin
from cluster.features.handlers.permissions import RULES
from cluster.features.handlers.workers import WorkerSessions


def _install(node: Node) -> None:
    assert node.server is not None, "the node has a state"
    sessions = WorkerSessions(node, node.server)
    node.server.dispatcher.waiters["hooks.attach"] = sessions
    node.hooks.while_stopping.append(sessions.stop)


PLUGIN: Final = NodePlugin(access=RULES, install=_install)
