"""Handlers on a node: the sessions of workers, their permissions, and the timer for keys."""

from __future__ import annotations

from typing import Final

from cluster.core.node.node import Node
from cluster.core.node.plugin import NodePlugin
from cluster.core.node.timers import Timer
from cluster.features.handlers import key_rounds
from cluster.features.handlers.permissions import RULES
from cluster.features.handlers.workers import WorkerSessions


def _install(node: Node) -> None:
    assert node.server is not None, "the node has a state"
    sessions = WorkerSessions(node, node.server)
    node.server.dispatcher.waiters["hooks.attach"] = sessions
    node.hooks.while_stopping.append(sessions.stop)


_ROUNDS: Final = Timer("hook.feed", key_rounds.next_due, is_steady=False)
PLUGIN: Final = NodePlugin(access=RULES, timers=[_ROUNDS], install=_install)
