"""Find out whether this node lags behind its peers, so that they should take over its work.

1. A write that is slow on this node makes it send a *probe* message to each peer.
2. This node and each peer time an empty write, from its proposal until they have applied it.
3. The peers' times give a limit. `Slowness` compares this node's time with that limit.

A slow node keeps probing until it has recovered. Each probe says whether its sender is slow, which
is how the peers learn it. Fast nodes send no probes. A slow leader delays all nodes alike, so it
gets its limit from delays.py. See ADR 0089.
"""

from collections import deque
from collections.abc import Callable, Iterator
from math import inf
from typing import Final

import trio

from cluster.core.machine import operations
from cluster.core.node.node import Node
from cluster.core.raft.core import Core
from cluster.core.raft.messages import Message
from cluster.core.system.findings import Finding
from cluster.features.handlers.delays import SAMPLE_EVERY_S, Delays
from hooks.execution.membership.lane import SLOW_NODE
from hooks.execution.membership.slowness import (
    SLOW_FROM_S,
    Absences,
    Slowness,
    latency_limit_s,
    leader_limit_s,
)
from tremula.errors import TremulaError
from tremula.runtime.tasks.callback_result import await_callback

PROBE_PAUSE_S: Final = 0.5
ALL_SLOW_PAUSE_S: Final = 10.0  # probes must not add to the load of a slow cluster
PROBE_TIMEOUT_S: Final = 10.0
HANDOVER_MEASUREMENTS: Final = 3  # of about a second each, so that a hiccup moves nothing
RETRY_PAUSE_S: Final = SLOW_FROM_S / 10
REPORT_VALID_S: Final = 3 * PROBE_TIMEOUT_S  # a slow peer may have restarted
# The write that is timed: a keepalive for no member, without a session. It changes nothing.
_WRITE: Final = operations.pack(client_id=0, request_seq=0, name="group.keepalive", args=[""])


class SlowNodes:
    """Calls `on_probed` after each probe while this node is slow, and when it has recovered."""

    def __init__(self, node: Node, on_probed: Callable[[], None]) -> None:
        self._node = node
        self._on_probed = on_probed
        self._slowness = Slowness()
        self._slow_until: dict[str, float] = {}  # by peer
        self._probe_id = 0
        self._latencies_s: dict[str, float] = {}  # of the current probe, by node
        self._suspected = trio.Event()
        self._suspected_as_leader = trio.Event()
        self._has_slow_writes = False  # of its own, such as keepalives, which make no revision
        self._measured = trio.Event()

    def names(self) -> set[str]:
        """Return the nodes that consider themselves slow."""
        peers = {name for name, until in self._slow_until.items() if trio.current_time() < until}
        return peers | {self._node.name} if self._slowness.is_slow else peers

    def observe_write(self, seconds: float) -> None:
        if seconds >= SLOW_FROM_S:
            self._has_slow_writes = True
            self._suspect()

    def on_probe(self, sender: str, message: Message) -> None:
        def respond(seconds: float) -> None:
            reply = {"type": "probe_reply", "id": message["id"], "seconds": seconds}
            self._node.transport.send(sender, reply)

        self._slow_until[sender] = trio.current_time() + REPORT_VALID_S if message["slow"] else 0
        self._time_write(respond)

    def on_reply(self, sender: str, message: Message) -> None:
        self._record(message["id"], sender, message["seconds"])

    def findings(self) -> Iterator[Finding]:
        if self._slowness.is_slow:
            yield Finding("latency", "warning", SLOW_NODE, "Check its disk, CPU and network.")

    async def run(self) -> None:
        """Watch this node until cancelled."""
        core = self._node.core
        assert core is not None, "the node is serving"
        delays = Delays(self._node, core)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._watch_log, core, delays)
            nursery.start_soon(self._watch_leadership, core, delays)
            await self._run_probes(core)

    def _suspect(self) -> None:
        self._suspected.set()
        self._suspected_as_leader.set()

    async def _watch_log(self, core: Core, delays: Delays) -> None:
        """Suspect this node if it is late with the writes of others, or keeps missing them.

        Each probe needs a new revision, or the nodes' probes would cause each other for ever.
        """
        node = self._node
        last_indexes = deque([0], maxlen=round(SLOW_FROM_S / SAMPLE_EVERY_S))
        revision = node.machine.revision
        was_late = False
        absences = Absences(election_s=2 * core.timing.election_max)
        while True:
            await trio.sleep(SAMPLE_EVERY_S)
            self._check_absences(core, absences)
            lags = core.applied_index < last_indexes[0]
            if lags:
                self._suspected_as_leader.set()
            if delays.sample() >= SLOW_FROM_S or lags:
                was_late = node.has_caught_up()
            last_indexes.append(core.log.last.index)
            if was_late and revision != node.machine.revision:
                revision = node.machine.revision
                was_late = False
                self._suspect()

    def _check_absences(self, core: Core, absences: Absences) -> None:
        now = trio.current_time()
        if core.leader is not None:
            absences.record_leader(core.clock.elapsed_ms, now)
        absences.record_running(core.clock.elapsed_ms, now)
        if absences.is_paused_again or absences.is_absent_again(now):
            self._update_verdict(inf, SLOW_FROM_S)
            self._suspect()

    async def _watch_leadership(self, core: Core, delays: Delays) -> None:
        while True:
            await self._suspected_as_leader.wait()
            await trio.sleep(max(0.0, self._slowness.next_handover_at - trio.current_time()))
            self._suspected_as_leader = trio.Event()
            if core.is_leader:
                await self._hand_over_if_slow(core, delays)

    async def _hand_over_if_slow(self, core: Core, delays: Delays) -> None:
        """Transfer the leadership if this node is too slow in several measurements in a row."""
        term = core.term
        for _ in range(HANDOVER_MEASUREMENTS):
            own_s, peers_s = await delays.measure()
            limit_s = leader_limit_s(peers_s.values(), core.members.quorum, core.fsync_s)
            if limit_s > PROBE_TIMEOUT_S or (own_s < limit_s and not self._slowness.is_slow):
                return
            with trio.move_on_after(limit_s):
                await await_callback(self._time_write)
                return  # The delay is over.
        if core.term != term or not core.is_leader:
            return
        slow = self.names()
        connected = filter(core.is_connected, core.progress())
        reachable = set(filter(core.is_responsive, connected))
        target = min(peers_s, key=lambda name: (name not in reachable, name in slow, peers_s[name]))
        self._node.log.warning("this leader is much slower than its peers", successor=target)
        core.transfer_leadership(trio.current_time(), target, lambda outcome: None)
        self._slowness.record_handover(trio.current_time())
        self._update_verdict(inf, limit_s)
        self._suspect()

    async def _run_probes(self, core: Core) -> None:
        """Probe for as long as this node is or may be slow."""
        slowness = self._slowness
        revision = 0
        is_reported_slow = False
        while True:
            await self._suspected.wait()
            is_idle = revision == self._node.machine.revision and not self._has_slow_writes
            is_current = core.applied_index == core.log.last.index
            if is_idle and is_current and slowness.is_slow and is_reported_slow:
                own_s, limit_s = 0.0, inf  # It delays nothing, so it adds nothing to the log.
            else:
                revision, term = self._node.machine.revision, core.term
                is_reported_slow = slowness.is_slow
                own_s, limit_s = await self._probe(election_s=2 * core.timing.election_max)
                if core.term != term:
                    continue  # An election delays the nodes' writes unequally.
            self._update_verdict(own_s, limit_s)
            if is_reported_slow != slowness.is_slow:
                continue  # The next probe reports the change.
            are_all_slow = own_s >= SLOW_FROM_S and not slowness.is_slow
            await trio.sleep(ALL_SLOW_PAUSE_S if are_all_slow else PROBE_PAUSE_S)
            if not slowness.is_slow:
                self._suspected = trio.Event()
                self._has_slow_writes = False

    def _update_verdict(self, own_s: float, limit_s: float) -> None:
        slowness = self._slowness
        was_slow = slowness.is_slow
        slowness.record(own_s, limit_s, trio.current_time())
        if slowness.is_slow and not was_slow:
            self._node.log.warning(SLOW_NODE, limit_ms=round(limit_s * 1000))
        elif was_slow and not slowness.is_slow:
            self._node.log.info("this node keeps up again, and takes its share of the hooks")
        if was_slow or slowness.is_slow:
            self._on_probed()

    async def _probe(self, election_s: float) -> tuple[float, float]:
        """Return this node's write latency, and the latency from which it counts as slow.

        The first is infinite if the write took too long, and the second if the peers gave no usable
        times.
        """
        node, began = self._node, trio.current_time()
        members = (name for name, _ in node.hooks.members() if name != node.name)
        peers = list(filter(node.hooks.is_connected, members))
        self._probe_id = probe_id = self._probe_id + 1
        self._latencies_s = {}
        for peer in peers:
            message = {"type": "probe", "id": probe_id, "slow": self._slowness.is_slow}
            node.transport.send(peer, message)
        deadline = began + PROBE_TIMEOUT_S
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._time_own_write, began)
            limit_s = latency_limit_s([await self._latency_of(peer, deadline) for peer in peers])
            if limit_s > PROBE_TIMEOUT_S:
                limit_s = inf
            # If the leader failed after the peers' writes, its successor needs time to be elected.
            wait_s = limit_s + election_s if limit_s < inf else SLOW_FROM_S
            own_s = await self._latency_of(node.name, began + wait_s)
            nursery.cancel_scope.cancel()
        return own_s, limit_s

    async def _time_own_write(self, began: float) -> None:
        """Retry until it succeeds: an election can fail this write and only delay a peer's."""
        while True:
            if await await_callback(self._time_write) != inf:
                self._record(self._probe_id, self._node.name, trio.current_time() - began)
                return
            await trio.sleep(RETRY_PAUSE_S)

    async def _latency_of(self, name: str, deadline: float) -> float:
        with trio.move_on_at(deadline):
            while name not in self._latencies_s:
                self._measured = trio.Event()
                await self._measured.wait()
        return self._latencies_s.get(name, inf)

    def _record(self, probe_id: int, name: str, seconds: float) -> None:
        if probe_id == self._probe_id:
            self._latencies_s[name] = seconds
            self._measured.set()

    def _time_write(self, on_done: Callable[[float], None]) -> None:
        began = trio.current_time()

        def finish(result: object) -> None:
            on_done(inf if isinstance(result, TremulaError) else trio.current_time() - began)

        self._node.submit(_WRITE, finish, is_own=True)
