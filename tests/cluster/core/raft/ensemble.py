"""A small test cluster: the production `Core` and `RaftDriver` with simulated disks and a manual
clock.

Links are FIFO sessions. A message is sent when its node steps, and arrives when the test calls
`settle` or `deliver`. Every message passes through msgpack and `messages.check`.
"""

from collections import deque
from collections.abc import Callable
from random import Random
from typing import Any, NamedTuple

import msgpack

from cluster.core.machine import operations
from cluster.core.raft import messages
from cluster.core.raft.clock import ClusterClock
from cluster.core.raft.consensus import RaftTiming
from cluster.core.raft.core import Bounds, Core
from cluster.core.raft.driver import RaftDriver
from cluster.core.raft.membership import Member, Membership
from cluster.core.raft.messages import Message
from cluster.core.raft.peers import GROUP
from simulation.core.disk import DurableLog, SimulatedLog
from simulation.core.toy import ToyState

EPOCH_MS = 1_700_000_000_000
STEP_S = 0.01
TIMING = RaftTiming()
UNTIL_TIMEOUT_S = 5.0
"""The timeout of `until`, which is far longer than an election."""


class Sent(NamedTuple):
    """One message on a link."""

    source: str
    target: str
    message: Message


class Timeouts(Random):
    """Scripted election timeouts: the shortest for the chosen candidate, the longest for others."""

    eager = False

    def uniform(self, a: float, b: float) -> float:
        return a if self.eager else b


class Ensemble:
    """A fully connected cluster. Each letter of `voters`, `learners` and `outsiders` is a node."""

    def __init__(
        self,
        voters: str = "abc",
        learners: str = "",
        outsiders: str = "",
        *,
        bounds: Bounds | None = None,
    ) -> None:
        self.now = 1000.0
        self.names = voters + learners + outsiders
        self.initial_members = Membership(
            [
                *(member(name) for name in voters),
                *(member(name, "learner") for name in learners),
            ]
        )
        self.bounds = bounds
        self.durable_logs = {name: DurableLog() for name in self.names}
        self.states = {name: ToyState(self.initial_members) for name in self.names}
        self.drivers: dict[str, RaftDriver] = {}
        self.traffic: list[Sent] = []
        self.with_waiters: set[str] = set()  # the nodes that have subscribers or the like
        self.held: set[tuple[str, str]] = set()
        self.alter: Callable[[Sent], Message | None] = lambda sent: sent.message
        self._links: dict[tuple[str, str], deque[bytes]] = {}
        self._random: dict[str, Timeouts] = {}
        self._eager = voters[0]
        self._processes = 0
        for name in self.names:
            self.start(name)
        for name in self.names:
            for other in self.names:
                if name < other:
                    self.join(name, other)

    # --- nodes ---

    def start(self, name: str, is_copy: bool = False) -> None:
        """Start a new process from the node's disk."""
        self._processes += 1
        self._random[name] = Timeouts(self._processes)
        self._random[name].eager = name == self._eager
        core = Core(
            bounds=self.bounds,
            name=name,
            uid=f"uid-{name}",
            log=SimulatedLog(self.durable_logs[name]),
            applied_index=self.states[name].rows.index,
            members=self.states[name].rows.members,
            clock=ClusterClock(name, lambda: EPOCH_MS + int(self.now * 1000)),
            random=self._random[name],
            timing=TIMING,
            now=self.now,
            is_copy=is_copy,
        )
        self.drivers[name] = RaftDriver(
            core,
            self.states[name],
            lambda peer, message: self._post(name, peer, message),
            lambda: self.now,
            has_waiters=lambda: name in self.with_waiters,
        )

    def crash(self, name: str) -> None:
        """Kill the node's process and drop all messages in flight to and from it."""
        del self.drivers[name]
        for other in self.names:
            if (name, other) in self._links:
                self.cut(name, other)

    def core(self, name: str) -> Core:
        return self.drivers[name].core

    def values(self, name: str) -> dict[str, tuple[int, str]]:
        """Return the log index and value of each key in the node's state."""
        return self.states[name].rows.values

    # --- links ---

    def join(self, one: str, other: str) -> None:
        for name, peer in ((one, other), (other, one)):
            self._links[name, peer] = deque()
            self.core(name).peer_connected(self.now, peer)
        for name in (one, other):
            self.step(name)

    def cut(self, one: str, other: str) -> None:
        for name, peer in ((one, other), (other, one)):
            del self._links[name, peer]
            if name in self.drivers:
                self.core(name).peer_disconnected(self.now, peer)

    def isolate(self, name: str) -> None:
        for other in self.names:
            if (name, other) in self._links:
                self.cut(name, other)

    def _post(self, source: str, target: str, message: Message) -> None:
        sent = Sent(source, target, message)
        self.traffic.append(sent)
        altered = self.alter(sent)
        if altered is not None and (source, target) in self._links:
            self._links[source, target].append(msgpack.packb([GROUP, altered]))

    # --- steps ---

    def step(self, name: str, *arrived: tuple[str, Message]) -> None:
        """Run one iteration of the node's loop, plus any further work that is ready."""
        more = self.drivers[name].step(self.now, arrived)
        while more:
            more = self.drivers[name].step(self.now, ())

    def deliver(self, count: int) -> int:
        """Deliver up to `count` messages without advancing time, and return how many."""
        delivered = 0
        while delivered < count:
            ready = [link for link, queue in self._links.items() if queue and link not in self.held]
            if not ready:
                break
            for source, target in ready[: count - delivered]:
                queue = self._links[source, target]
                message = messages.check(msgpack.unpackb(queue.popleft()))
                assert message is not None, "a node's own messages pass the check"
                self.step(target, (source, message))
                delivered += 1
        return delivered

    def settle(self) -> None:
        """Deliver messages until none are in flight, without advancing time."""
        assert self.deliver(10_000) < 10_000, "the nodes never fall silent"

    def advance(self, seconds: float) -> None:
        """Advance the clock in one jump, step every live node, and deliver all messages."""
        self.now += seconds
        for name in list(self.drivers):
            self.step(name)
        self.settle()

    def pass_time(self, seconds: float) -> None:
        for _ in range(round(seconds / STEP_S)):
            self.advance(STEP_S)

    def until(self, condition: Callable[[], bool]) -> None:
        """Advance time until `condition()` is true."""
        end = self.now + UNTIL_TIMEOUT_S
        while not condition():
            assert self.now < end, "it does not come true"
            self.advance(STEP_S)

    def elect(self, name: str) -> Core:
        """Advance time until `name` is the leader and ready to serve."""
        self._make_eager(name)
        self.until(lambda: self.core(name).ready_to_lead)
        return self.core(name)

    def prefer_candidate(self, name: str) -> None:
        """Make `name` the first node to start an election if the leader goes silent."""
        self._make_eager(name)
        self.pass_time(3 * TIMING.heartbeat)  # timeouts are picked when a heartbeat arrives

    def _make_eager(self, name: str) -> None:
        self._eager = name
        for other, random in self._random.items():
            random.eager = other == name

    # --- requests ---

    def propose(self, name: str, key: str, value: str = "v") -> list[object]:
        """Propose an operation at a node, and return a list that collects its results."""
        results: list[object] = []
        self.core(name).proposals.add(operations.pack(0, 0, "set", [key, value]), results.append)
        self.step(name)
        return results

    def read(self, name: str) -> list[object]:
        """Request a linearizable read from a node."""
        results: list[object] = []
        self.core(name).read(results.append)
        self.step(name)
        return results

    def change(self, leader: str, change: Any, name: str) -> list[object]:
        """Request a membership change from a node."""
        results: list[object] = []
        self.core(leader).change_members(change, name, f"uid-{name}", f"{name}:1", results.append)
        self.step(leader)
        return results

    def sent(self, source: str, kind: str) -> list[Sent]:
        """Return the messages of one type that `source` sent since `traffic` was cleared."""
        return [s for s in self.traffic if s.source == source and s.message["type"] == kind]


def member(name: str, role: Any = "voter") -> Member:
    return Member(name, f"uid-{name}", f"{name}:1", role)


def hold(nodes: Ensemble, kind: str) -> Callable[[Sent], Message]:
    """Return an `alter` function that pauses any link on which a `kind` message is sent."""

    def held(sent: Sent) -> Message:
        if sent.message["type"] == kind:
            nodes.held.add((sent.source, sent.target))
        return sent.message

    return held


def ensemble_with_leader(
    voters: str = "abc", learners: str = "", bounds: Bounds | None = None, outsiders: str = ""
) -> Ensemble:
    """Return an idle cluster in which `a` is the leader and all followers are up to date."""
    nodes = Ensemble(voters, learners, outsiders, bounds=bounds)
    nodes.elect("a")
    nodes.advance(TIMING.heartbeat)
    nodes.traffic.clear()
    return nodes
