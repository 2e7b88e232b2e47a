"""Measure how much each voter would delay writes as the leader.

Every write waits for the leader, so under a slow one all nodes time the same latency. The leader
therefore compares *delays*: a node's fsync or the longest stall of its event loop, plus its round
trip to a majority. See ADR 0089.
"""

from collections import deque
from dataclasses import dataclass
from math import inf
from typing import Final

import trio

from cluster.core.node.node import Node
from cluster.core.raft.core import Core
from cluster.core.raft.disk_latency import STALL_REMEMBERED_S
from cluster.core.raft.messages import STALL_MAX_S, Message
from hooks.execution.membership.slowness import SLOW_FROM_S
from tremula.runtime.tasks.callback_result import await_callback

SAMPLE_EVERY_S: Final = SLOW_FROM_S / 2


@dataclass(slots=True)
class _Echo:
    """A follower's round trip to a majority without its leader, for which it times that."""

    leader: str
    id: int
    began_at: float
    missing: int  # replies
    others_s: float = 0.0  # the longest fsync or stall of those that have replied


class Delays:
    """Measures the delays of the voters, without a write."""

    def __init__(self, node: Node, core: Core) -> None:
        self._node = node
        self._core = core
        self._stalls_s = deque([0.0], maxlen=int(STALL_REMEMBERED_S / SAMPLE_EVERY_S))
        self._request_id = 0
        self._replies: dict[str, Message] = {}  # to the current request, by peer
        self._echo: _Echo | None = None
        node.peering.handlers |= {
            "delay": self._on_request,
            "delay_reply": self._on_reply,
            "echo": self._on_echo,
            "echo_reply": self._on_echo_reply,
        }

    def sample(self) -> float:
        """Return the usual fsync or, if that is longer, the longest stall since the last call."""
        assert self._node.engine is not None, "the node is serving"
        self._stalls_s.append(self._node.engine.take_stall_s())
        return max(self._core.fsync_s, self._stalls_s[-1])

    async def measure(self) -> tuple[float, dict[str, float]]:
        """Return the delay of this leader, and those of the voters that keep up with its log.

        For a voter that it cannot reach, it relies on the majority that another one has found.
        """
        core, storage = self._core, self._node.storage
        assert storage is not None, "the node is serving"
        began, stored_index = trio.current_time(), core.log.persisted_index
        appended_index = core.log.last.index
        self._request_id += 1
        self._replies = {}
        self._send_to_voters({"type": "delay", "id": self._request_id})
        await await_callback(self._node.read_index)
        trip_s = trio.current_time() - began
        await trio.sleep(SLOW_FROM_S)  # for the replies
        stall_s = max(self._stalls_s)
        own_fsync_s = max(storage.disk.current_s, storage.disk.last_s)
        if core.log.persisted_index < appended_index and own_fsync_s < SLOW_FROM_S:
            # Finished commits understate a disk that is slowing down, also those of the peers.
            own_fsync_s, stored_index = SLOW_FROM_S, appended_index
        # Without a reply, only a peer's fsync is known. The rest counts as no better than here.
        # This node's own fsync may have caused its stall.
        unknown = {"stall": max(0.0, stall_s - own_fsync_s), "trip": trip_s}
        peers_s = {}
        for name, peer in core.progress().items():
            keeps_up = peer.match >= stored_index and peer.connected and core.is_responsive(name)
            if keeps_up and name in core.members.voters:
                reply = self._replies.get(name, unknown)
                fsync_s = max(peer.fsync_s, peer.stall_s)
                if fsync_s >= STALL_MAX_S:  # reports end there
                    fsync_s = inf
                peers_s[name] = max(fsync_s, reply["stall"]) + reply["trip"]
        replies = [reply for name, reply in self._replies.items() if name in peers_s]
        through_peer_s = min((each["others"] + each["trip"] for each in replies), default=inf)
        for name in core.progress():
            if name in core.members.voters and not core.is_responsive(name):
                peers_s[name] = through_peer_s
        return max(own_fsync_s, stall_s) + trip_s, peers_s

    def _send_to_voters(self, message: Message) -> None:
        for name in filter(self._core.is_connected, self._core.members.voters):
            self._node.transport.send(name, message)

    def _on_request(self, sender: str, message: Message) -> None:
        missing = self._core.members.quorum - 1
        self._echo = _Echo(sender, message["id"], trio.current_time(), missing)
        self._send_to_voters({"type": "echo", "id": message["id"]})

    def _on_echo(self, sender: str, message: Message) -> None:
        delay_s = max(self._core.fsync_s, *self._stalls_s)
        reply = {"type": "echo_reply", "id": message["id"], "delay": delay_s}
        self._node.transport.send(sender, reply)

    def _on_echo_reply(self, sender: str, message: Message) -> None:
        echo = self._echo
        if echo is None or echo.id != message["id"] or sender == echo.leader:
            return
        echo.missing -= 1
        echo.others_s = max(echo.others_s, message["delay"])
        if not echo.missing:
            times = {"stall": max(self._stalls_s), "trip": trio.current_time() - echo.began_at}
            times["others"] = echo.others_s
            self._node.transport.send(echo.leader, {"type": "delay_reply", "id": echo.id, **times})

    def _on_reply(self, sender: str, message: Message) -> None:
        if message["id"] == self._request_id:
            self._replies[sender] = message
