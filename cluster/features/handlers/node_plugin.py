"""Connect the parts of the handlers feature to a node when it starts.

- `WorkerSessions` serves the users' processes that run hooks.
- `SlowNodes` detects that this node lags, and `move_work` then sends its hooks and clients away.
- `SilentNodes` lets the leader move the partitions of a node that it does not hear.
- `CallWaiters` responds to the clients that wait for a hook's result.
- `NodeTimerWarnings` logs the timers that lose their function, and cancellations that miss.
- `expedite` asks the node that runs a handler to commit an event's completion without delay,
  because a client waits for it.
- `_TIMERS` are operations that the leader proposes when their function says that they are due.
"""

from functools import partial
from typing import Final

from cluster.core.node.node import Node, Stage
from cluster.core.node.plugin import NodePlugin
from cluster.core.node.timers import LeaderTimer
from cluster.core.raft.messages import Message
from cluster.core.server import Server
from cluster.features.handlers import key_rounds, timers
from cluster.features.handlers.call_requests import CallWaiters, resolve_inner_topic, resolve_topic
from cluster.features.handlers.permissions import RULES
from cluster.features.handlers.slow_nodes import SlowNodes
from cluster.features.handlers.suspicions import SilentNodes, suspect_previous_process
from cluster.features.handlers.timer_warnings import NodeTimerWarnings
from cluster.features.handlers.workers import WorkerSessions
from pubsub.group_state import call_table
from tremula.protocol import CALL


def _install(node: Node) -> None:
    assert node.server is not None, "the node has a state"
    node.hooks.key_reads.server = node.server
    sessions = WorkerSessions(node, node.server)
    node.server.dispatcher.waiters["hooks.attach"] = sessions
    node.hooks.while_stopping.append(sessions.stop)
    timer_warnings = NodeTimerWarnings(node, node.server, sessions.warn_of_miss)
    node.server.on_metadata.append(timer_warnings.applied)
    node.timers.pollers.append(SilentNodes(node))
    node.tasks[Stage.SERVING].append(partial(suspect_previous_process, node))

    def move_work() -> None:
        sessions.redirect_if_slow()
        if (service := node.hooks.runtime.service) is not None:
            service.note_slowness()

    def on_expedite(sender: str, message: Message) -> None:
        if (service := node.hooks.runtime.service) is not None:
            service.expedite(message["handler"], message["revision"])

    def expedite(owner: str, handler: str, revision: int) -> None:
        message = {"type": "expedite", "handler": handler, "revision": revision}
        if owner == node.name:
            on_expedite(owner, message)
        else:
            node.transport.send(owner, message)

    node.hooks.waiters.expedite = expedite
    node.peering.handlers["expedite"] = on_expedite

    slow_nodes = SlowNodes(node, move_work)
    node.hooks.slow_nodes = slow_nodes.names
    node.client.observe_write = slow_nodes.observe_write
    node.peering.handlers |= {"probe": slow_nodes.on_probe, "probe_reply": slow_nodes.on_reply}
    node.checks.append(slow_nodes.findings)
    node.tasks[Stage.SERVING].append(slow_nodes.run)


def _extend_server(server: Server) -> None:
    waiters = CallWaiters(server)
    server.dispatcher.resolvers[CALL] = resolve_topic
    server.dispatcher.resolvers["workflow.call"] = resolve_inner_topic
    server.responders[CALL] = waiters.hold
    server.dispatcher.waiters["call.wait"] = waiters
    server.on_metadata.append(waiters.applied)


_TIMERS: Final = (
    LeaderTimer("hook.feed", key_rounds.next_due, is_steady=False),
    LeaderTimer("call.expire", call_table.next_due, is_steady=True),
    LeaderTimer("timer.purge", timers.next_purge, is_steady=False),
)
PLUGIN: Final = NodePlugin(
    access=RULES, timers=_TIMERS, extend_server=_extend_server, install=_install
)
