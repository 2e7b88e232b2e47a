"""The simulated time, network and Raft processes of a core-level run, without clients or faults.

A *core-level* run has the production Raft core with a toy state machine. Time is a heap of
callbacks, which `run_until` calls in order. Processes and the network call back into `Hosts` to
deliver messages and to check the invariants. `World` (world.py) adds the clients and the faults.
"""

import heapq
from collections.abc import Callable
from random import Random
from typing import Any

from cluster.core.raft import peers
from cluster.core.raft.clock import ClusterClock
from cluster.core.raft.consensus import CLOCK_NOTE, RaftTiming
from cluster.core.raft.core import Core
from cluster.core.raft.driver import RaftDriver
from cluster.core.raft.membership import Member, Membership
from simulation.core.checkers import Checker
from simulation.core.disk import DurableLog, SimulatedLog
from simulation.core.network import Network
from simulation.core.process import Process
from simulation.faults import Faults
from simulation.history import History
from simulation.invariants import Invariants
from simulation.options import Options
from simulation.responses import Responses
from simulation.trace import Trace, kind_of
from simulation.true_time import EPOCH_MS, TrueTime
from simulation.violation import Violation

REDIAL_S = 0.05


class Hosts:
    """The nodes of one run. A subclass sets the four attributes before it starts a process."""

    faults: Faults
    core_class: type[Core]
    driver_class: type[RaftDriver]
    is_fsync_reliable: bool

    def __init__(self, random: Random, options: Options, nodes: int, trace: Trace | None) -> None:
        self.random = random
        self.options = options
        self.timing = RaftTiming()
        self.now = 0.0
        self.checker = Checker()
        self.history = History()
        self.trace = trace or Trace()
        self.durable_logs: dict[str, DurableLog] = {}  # uid -> disk, of wiped directories as well
        self.true_time = TrueTime()
        names = [f"n{i}" for i in range(1, nodes + 1)]
        uids = {name: f"uid-{name}" for name in names}
        self.invariants = Invariants(
            self.durable_logs, uids, lambda: self.now, EPOCH_MS, self.record, self.true_time
        )
        self.responses = Responses(self.invariants)
        self._heap: list[tuple[float, int, Callable[[], None]]] = []
        self._sequence = 0
        self._members: dict[str, Membership] = {}  # each node's last observed membership
        self.network = Network(self)
        if self.trace.keeps_messages:
            self.network.on_message = self._record_message
        self.initial_members = Membership(Member(n, uids[n], f"{n}:1", "voter") for n in names)
        self.processes = {n: Process(self, n, uids[n], self.initial_members) for n in names}
        self.processes[names[0]].skew_ms = self.options.clock_skew_ms
        self.preferred_node: str | None = None  # most clients use this node while it is alive

    # --- time ---

    def at(self, time: float, action: Callable[[], None]) -> None:
        self._sequence += 1
        heapq.heappush(self._heap, (time, self._sequence, action))

    def after(self, delay: float, action: Callable[[], None]) -> None:
        self.at(self.now + delay, action)

    def run_until(self, time: float, done: Callable[[], bool] = lambda: False) -> None:
        while self._heap and self._heap[0][0] <= time and not done():
            self.now, _, action = heapq.heappop(self._heap)
            action()
        if not done():
            self.now = max(self.now, time)

    def record(self, who: str, what: str) -> None:
        self.trace.add(self.now, who, kind_of(who, what, who in self.processes), what)

    def _record_message(self, sender: str, to: str, message: Any, arrival: float) -> None:
        self.trace.add(self.now, sender, "message", message["type"], to, arrival)

    # --- nodes ---

    def make_log(self, process: Process) -> SimulatedLog:
        return SimulatedLog(
            process.durable_log,
            process.on_commit,
            lambda removed: self.invariants.check_truncation(process, removed),
            lambda entry: self.invariants.check_before_append(process, entry),
        )

    def make_clock(self, process: Process) -> ClusterClock:
        noted = process.durable_log.notes.get(CLOCK_NOTE)
        remembered_ms = noted if isinstance(noted, int) else None
        return ClusterClock(
            process.name, process.wall_ms, remembered_ms, lambda: self.true_time.slept_ms
        )

    def leader(self) -> Process | None:
        """The living leader of the newest term."""
        leaders = [p for p in self.processes.values() if p.is_leader]
        return max(leaders, key=lambda p: p.core.term if p.core else 0, default=None)

    def start(self, name: str) -> None:
        self.record(name, "start")
        self.processes[name].start()
        for other in self.processes:
            if other != name:
                self.connect(name, other)

    def crash(self, name: str, power: bool) -> None:
        process = self.processes[name]
        process.finish_crash()
        if process.alive:
            self.record(name, "power loss" if power else "kill -9")
            process.stop(power)
            self.drop_connections(name)

    def drop_connections(self, name: str) -> None:
        for other in self.processes:
            if other != name:
                self.network.close_from_dead(name, other)

    def connect(self, one: str, other: str) -> None:
        """Connect two live nodes. If either rejects the other's handshake, try again later."""
        first, second = self.processes[one], self.processes[other]
        if not (first.alive and second.alive) or self.network.is_up(one, other):
            return
        if self.rejects_peer(first, second) or self.rejects_peer(second, first):
            self.after(REDIAL_S * 5, lambda: self.connect(one, other))
        else:
            self.network.connect(one, other)

    def rejects_peer(self, process: Process, other: Process) -> bool:
        core = process.core
        assert core is not None, "only live nodes connect"
        return peers.check_peer(process.hello(), core.members, other.hello(), None) is not None

    def after_step(self, process: Process) -> None:
        """Check the invariants after a node's step, and compact its log if it is too long."""
        core = process.core
        if core is None:
            return
        if core.is_leader:
            self.invariants.check_leader(process)
            for name, peer in core.progress().items():
                if peer.match == core.log.last.index and peer.in_flight_bytes:
                    raise Violation(f"{name} has all entries, but its window is not empty")
        self.invariants.check_append(process)
        self.invariants.check_clocks(process, *process.state.stamps()[:2])
        if core.members is not self._members.get(process.name):
            self._members[process.name] = core.members
            self.disconnect_impostors(process, core.members)
        if len(core.log) > self.options.compact_entries:
            durable = process.state.checkpoint()
            keep = max(durable - self.options.compact_entries // 4, core.log.first.index)
            keep = min(keep, durable, core.log.persisted_index)
            if keep > core.log.first.index:
                core.log.compact(keep)

    def disconnect_impostors(self, process: Process, members: Membership) -> None:
        """Disconnect a node that uses the name of a different member."""
        for member in members.members:
            if self.processes[member.name].uid != member.uid:
                self.network.disconnect(process.name, member.name)

    def deliver(self, to: str, sender: str, message: Any) -> None:
        process = self.processes[to]
        if process.alive:
            process.inbox.append((sender, message))
            process.wake(0.0)

    def on_connected(self, one: str, other: str) -> None:
        self._notify_both(one, other, lambda core, peer: core.peer_connected(self.now, peer))

    def _notify_both(self, one: str, other: str, tell: Callable[[Core, str], None]) -> None:
        for name, peer in ((one, other), (other, one)):
            core = self.processes[name].core
            if core is not None:
                tell(core, peer)
                self.processes[name].wake(0.0)

    def on_disconnected(self, one: str, other: str) -> None:
        self._notify_both(one, other, lambda core, peer: core.peer_disconnected(self.now, peer))
        self.after(REDIAL_S, lambda: self.connect(one, other))
