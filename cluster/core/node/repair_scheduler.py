"""Decide when damaged nodes are repaired (docs/adr/0086-comparing-and-repairing-states.md).

A node with a damaged state is repaired by a restart, after which the leader sends it a snapshot. If
it can still serve, it keeps reporting the damage and waits for its *turn*, so that the restart does
not cost the quorum. The leader gives a turn to one node at a time, when the others are a quorum
without it. Enough intact voters must also be there to *confirm* the snapshot, by comparing it with
their own states.
"""

from math import inf
from typing import Final, NamedTuple

import trio

from cluster.core.raft.engine import Engine
from cluster.core.raft.messages import Message
from cluster.core.raft.transport import Transport
from cluster.core.storage.comparison import Comparisons
from cluster.core.storage.damaged_peers import REPORT_EVERY_S, DamagedPeers, DamageReport

RETRY_S_FIRST, RETRY_S_MAX = 2.0, 300.0  # between two snapshots for one node; each reads everything
TURN_EVERY_S: Final = 3.0  # by then the leader has noticed that the previous node is restarting


class _Retry(NamedTuple):
    at: float = -inf
    delay_s: float = RETRY_S_FIRST


class RepairScheduler:
    """Schedule repairs on a node whose state is open. `handlers` receives its peers' messages."""

    def __init__(
        self, engine: Engine, comparisons: Comparisons, peers: DamagedPeers, transport: Transport
    ) -> None:
        self.handlers = {"repair": self._receive_report, "repair_turn": self._receive_turn}
        self._engine = engine
        self._core = engine.core
        self._comparisons = comparisons
        self._peers = peers
        self._transport = transport
        self._retries: dict[str, _Retry] = {}
        self._next_turn_at = -inf
        self._has_turn = trio.Event()

    # --- a damaged node ---

    async def run(self) -> None:
        """Raise the damage that a check has found, once it is this node's turn."""
        damage = await self._comparisons.wait_for_damage()
        self._has_turn = trio.Event()  # an earlier turn was meant for the previous process
        report = DamageReport(f"the state is damaged ({damage.detail})", is_serving=True)
        while not self._has_turn.is_set():
            self._peers.hand_over(self._core, is_serving=True)
            self._engine.wake()
            self._transport.broadcast(report.encode())
            with trio.move_on_after(REPORT_EVERY_S):
                await self._has_turn.wait()
        raise damage

    def _receive_turn(self, sender: str, message: Message) -> None:
        if sender == self._core.leader:
            self._has_turn.set()

    # --- the leader ---

    def link_down(self, name: str) -> None:
        """Any restart may end the dispute that has made snapshots fail."""
        self._peers.link_down(name)
        self._retries.clear()

    def _receive_report(self, sender: str, message: Message) -> None:
        self._peers.receive(sender, message)
        if sender not in self._core.progress() or not self._comparisons.can_confirm_snapshot():
            return
        report = DamageReport.decode(message)
        if report.is_serving:
            self._offer_turn(sender)
        elif report.index_min is not None and self._core.applied_index >= report.index_min:
            self._send_snapshot(sender)

    def _offer_turn(self, name: str) -> None:
        core, now = self._core, trio.current_time()
        is_repairing = any(each.index_min is not None for each in self._peers.reports().values())
        if is_repairing or now < self._next_turn_at:
            return
        remaining = [
            peer
            for peer in self._comparisons.witnesses()
            if peer == core.name or (peer != name and core.has_caught_up(peer))
        ]
        if core.members.is_quorum(remaining):
            self._next_turn_at = now + TURN_EVERY_S
            self._transport.send(name, {"type": "repair_turn"})

    def _send_snapshot(self, name: str) -> None:
        now, snapshots = trio.current_time(), self._engine.snapshots
        retry = self._retries.get(name, _Retry())
        if now >= retry.at and not snapshots.is_repairing(name):
            self._retries[name] = _Retry(now + retry.delay_s, min(2 * retry.delay_s, RETRY_S_MAX))
            snapshots.repair(name)
