"""A test harness in which the test controls a cluster's nodes, links and clocks.

A schedule (`schedules.py`) is written against `Laboratory` and does not depend on the Raft
implementation, which a subclass supplies. Links are FIFO sessions: a message waits until it is
delivered, and cutting a link drops the messages in flight. Each node has its own clock, which
advances only when the schedule says so (or by a stated cost per read). There are no threads,
sockets or real time.
"""

from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass
from enum import Enum
from itertools import permutations
from typing import Any

MESSAGES_MAX = 20_000
"""More messages than this in one exchange mean that a node never stops sending."""
CAMPAIGN_TRIES = 4
"""A scripted election has no rivals, so one try is enough; pre-vote may need another."""


@dataclass(frozen=True, slots=True)
class Entry:
    """A log entry as a schedule sees it, with the labels of the client writes in it."""

    index: int
    term: int
    labels: tuple[str, ...]


class Outcome(Enum):
    """The response that a client received."""

    NOTHING = "nothing"
    ACKNOWLEDGED = "acknowledged"
    REFUSED = "refused"
    UNKNOWN = "unknown"


@dataclass(slots=True, eq=False)
class Request:
    """A write or a membership change, and its outcome."""

    label: str
    node: str
    outcome: Outcome = Outcome.NOTHING


class Crashed(Exception):
    """The implementation raised an exception that would crash its process in production."""

    def __init__(self, node: str, error: Exception) -> None:
        super().__init__(f"node {node} raised {type(error).__name__}: {error}")
        self.node = node
        self.error = error


class Laboratory(ABC):
    """The base harness. Subclasses define how a node is built, driven and inspected."""

    heartbeat_s: float
    election_min_s: float
    election_max_s: float

    def __init__(self, names: Iterable[str]) -> None:
        self.names = tuple(names)
        self.requests: list[Request] = []
        self.changes: list[Request] = []
        self.sent = 0
        self._clocks = dict.fromkeys(self.names, 1000.0)
        self._links: dict[tuple[str, str], deque[Any]] = {
            pair: deque() for pair in permutations(self.names, 2)
        }
        self._joined: set[tuple[str, str]] = set()
        self._cut_pairs: set[tuple[str, str]] = set()  # pairs that the schedule has cut
        self._running: set[str] = set()

    def power_on(self) -> None:
        """Start every node and connect every pair."""
        for name in self.names:
            self.restart(name)

    # implemented by subclasses

    @abstractmethod
    def start(self, name: str) -> None:
        """Build the node from the contents of its disk."""

    @abstractmethod
    def stop(self, name: str) -> None:
        """Kill the node, keeping only its durable state."""

    @abstractmethod
    def drive(self, name: str) -> None:
        """Run one tick at the node's current time, sending messages and applying entries."""

    @abstractmethod
    def receive(self, source: str, target: str, message: Any) -> None:
        """Pass a message to the target, and queue its responses on its links."""

    @abstractmethod
    def link_changed(self, name: str, peer: str, up: bool) -> None:
        """Notify a node that a session to a peer started or ended."""

    @abstractmethod
    def submit(self, request: Request, size: int) -> None:
        """Submit a client write of about `size` bytes, or only its label if `size` is 0."""

    @abstractmethod
    def submit_removal(self, request: Request, member: str) -> None:
        """Ask the node to remove a member."""

    @abstractmethod
    def compact(self, name: str) -> None:
        """Compact the node's log up to its applied index, leaving a snapshot."""

    @abstractmethod
    def begin_compaction(self, name: str) -> None:
        """Start a compaction whose snapshot is still being built at the node's next tick."""

    @abstractmethod
    def is_leader(self, name: str) -> bool: ...

    @abstractmethod
    def log(self, name: str) -> list[Entry]: ...

    @abstractmethod
    def commit_index(self, name: str) -> int: ...

    @abstractmethod
    def voters(self, name: str) -> list[str]:
        """Return the voters in the node's current configuration, possibly including itself."""

    @abstractmethod
    def applied(self, name: str) -> list[str]:
        """Return the labels in the node's state machine, in order."""

    # clocks and ticks

    def clock(self, name: str) -> float:
        return self._clocks[name]

    def pass_time(self, seconds: float, *names: str) -> None:
        """Advance the clocks of these nodes only."""
        for name in names:
            self._clocks[name] += seconds

    def tick(self, *names: str) -> None:
        """Advance each of these nodes in turn by one heartbeat period, and tick it."""
        for name in names:
            self.pass_time(self.heartbeat_s * 1.01, name)  # deadlines are compared strictly
            self.drive(name)

    # links

    def post(self, source: str, target: str, message: Any) -> None:
        """Queue a message, or drop it if there is no session."""
        self.sent += 1
        if (source, target) in self._joined:
            self._links[source, target].append(message)

    def is_connected(self, source: str, target: str) -> bool:
        return (source, target) in self._joined

    def queued_count(self, source: str, target: str) -> int:
        return len(self._links[source, target])

    def deliver(self, source: str, target: str, count: int | None = None) -> int:
        """Deliver the oldest `count` messages (default: all queued), and return how many."""
        link = self._links[source, target]
        count = len(link) if count is None else min(count, len(link))
        for _ in range(count):
            self.receive(source, target, link.popleft())
        return count

    def exchange(self, *names: str) -> None:
        """Deliver messages between these nodes until none are queued."""
        delivered = 0
        while moved := sum(self.deliver(*pair) for pair in permutations(names, 2)):
            delivered += moved
            if delivered > MESSAGES_MAX:
                raise AssertionError(f"no silence after {delivered} messages")

    def join(self, one: str, other: str) -> None:
        for source, target in ((one, other), (other, one)):
            self._cut_pairs.discard((source, target))
            if not self.is_connected(source, target) and {one, other} <= self._running:
                self._joined.add((source, target))
                self.link_changed(source, target, True)

    def cut(self, one: str, other: str) -> None:
        """Disconnect two nodes until `join`, dropping the messages in flight."""
        self._cut_pairs |= {(one, other), (other, one)}
        self._end_session(one, other)

    def isolate(self, name: str) -> None:
        for peer in self._peers(name):
            self.cut(name, peer)

    def reconnect(self, name: str) -> None:
        for peer in self._peers(name):
            self.join(name, peer)

    def _end_session(self, one: str, other: str) -> None:
        for source, target in ((one, other), (other, one)):
            self._links[source, target].clear()
            if self.is_connected(source, target):
                self._joined.discard((source, target))
                if source in self._running:
                    self.link_changed(source, target, False)

    def _peers(self, name: str) -> list[str]:
        return [peer for peer in self.names if peer != name]

    # processes

    def crash(self, name: str) -> None:
        """Crash the node, ending its sessions and losing anything that is not on its disk."""
        self._running.discard(name)
        for peer in self._peers(name):
            self._end_session(name, peer)
        self.stop(name)

    def restart(self, name: str) -> None:
        """Start the node from its disk, and connect it to the peers that are not cut off."""
        self.start(name)
        self._running.add(name)
        for peer in self._peers(name):
            if (name, peer) not in self._cut_pairs:
                self.join(name, peer)

    # clients

    def write(self, node: str, *labels: str, size: int = 0) -> list[Request]:
        """Submit one write per label to the node, each as a separate entry."""
        requests = [Request(label, node) for label in labels]
        self.requests += requests
        for request in requests:
            self.submit(request, size)
        return requests

    def remove(self, node: str, member: str) -> Request:
        request = Request(f"remove {member}", node)
        self.changes.append(request)
        self.submit_removal(request, member)
        return request

    # compound steps

    def run(self, *names: str, rounds: int = 8) -> None:
        """Run heartbeat periods in which these nodes tick and exchange messages immediately."""
        for _ in range(rounds):
            for name in names:
                self.tick(name)
                self.exchange(*names)

    def elect(self, name: str, *voters: str) -> None:
        """Elect `name` with these voters. Its first messages as leader stay queued."""
        for _ in range(CAMPAIGN_TRIES):
            # a voter may refuse if it heard from a leader within the shortest timeout
            self.pass_time(self.election_min_s * 1.01, *voters)
            self.pass_time(self.election_max_s * 1.01, name)
            self.drive(name)
            for _ in range(2):  # pre-vote and vote
                for voter in voters:
                    self.deliver(name, voter)
                    self.deliver(voter, name)
                    if self.is_leader(name):
                        return
        raise AssertionError(f"{name} was not elected by {voters}")

    # checks

    def acknowledged(self) -> list[str]:
        return [item.label for item in self.requests if item.outcome is Outcome.ACKNOWLEDGED]

    def lost(self, *names: str) -> list[str]:
        """Return the acknowledged writes that none of these nodes has applied."""
        kept = {label for name in names for label in self.applied(name)}
        return [label for label in self.acknowledged() if label not in kept]

    def holders(self, label: str) -> list[str]:
        """Return the running nodes whose log contains the write."""
        return [
            name
            for name in self.names
            if name in self._running and any(label in entry.labels for entry in self.log(name))
        ]
