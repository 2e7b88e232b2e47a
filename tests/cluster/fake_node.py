"""A single node for client port tests, with the real state machine and no Raft.

As in the real engine, all operations submitted since the last tick become one entry, and callbacks
run in the same order: results, `on_applied`, `on_flush`. Set attributes to inject faults.
"""

import time
from collections.abc import Callable
from typing import Any

import apsw
import msgpack
import trio

from cluster.core.machine.machine import Machine
from cluster.core.machine.operations import EACH, REGULAR, seal
from cluster.core.machine.state import open_state
from cluster.core.server.extensions import WriteGate
from cluster.core.storage.indexing import FIND_EVENTS_MAX, IndexView
from pubsub import retention
from pubsub.index import event_query
from pubsub.index.event_query import Filter
from pubsub.log import Compacted, Tail, read_events
from tremula.errors import LeaderChanged, NoLeader, TremulaError
from tremula.events.event import Event
from tremula.events.topics import Pattern

Done = Callable[[object], None]


def requests_of(operation: bytes) -> list[tuple[int, str, list[Any]]]:
    """Return the sequence number, name and arguments of each request in a packed operation."""
    _, seq, name, args, _, _ = msgpack.unpackb(operation)
    if name != EACH:
        return [(seq, name, args)]
    return [(number, args[0], call) for number, call in enumerate(args[1], seq)]


class FakeNode:
    """Implements the interface that the client port needs from a node."""

    def __init__(self, name: str = "a", machine: Machine | None = None) -> None:
        self.name = name
        self.cluster_id: str | None = "test-cluster"
        self.leader: str | None = name
        self.machine = machine or Machine(open_state(":memory:"))
        self.gate = WriteGate()
        self.on_metadata: list[Callable[[], None]] = []
        self.on_applied: list[Callable[[], None]] = []
        self.on_flush: list[Callable[[], None]] = []
        self.tail = Tail()
        self.held = False  # Simulates a lost quorum: no responses while set.
        self.calls: list[tuple[Any, ...]] = []  # administrative requests
        self.reported: list[
            tuple[str, str, str | None]
        ] = []  # reported changes, refusals and faults
        self.clock_ms = 1  # both of the leader's clocks
        self.operations = 0
        self.barriers = 0
        self.request_count = 0  # operations and barriers, including refused ones
        self.ticks = 0
        self._submitted: list[tuple[bytes, Done]] = []
        self._reads: list[Callable[[TremulaError | None], None]] = []
        self._work = trio.Event()

    @property
    def waiting(self) -> int:
        """The number of submitted requests that have not been applied yet."""
        return sum(len(requests_of(operation)) for operation, _ in self._submitted)

    async def blocking(self, function: Callable[..., Any], *arguments: Any) -> Any:
        """Run on the event loop: another thread could not copy the database during an entry."""
        return function(*arguments)

    def open_reader(self) -> apsw.Connection:
        """Return a copy of the state, because an in-memory database has only one connection."""
        reader = apsw.Connection(":memory:")
        with reader.backup("main", self.machine.connection, "main") as copy:
            copy.step(-1)
        return reader

    def open_index(self) -> IndexView:
        """Return an empty index, so that every query scans the events."""
        return IndexView([], None)

    def submit(self, operation: bytes, done: Done, is_own: bool = False) -> None:
        """See `ServedNode`."""
        self.request_count += 1
        if self.leader is None:
            done(NoLeader())
            return
        self._submitted.append((operation, done))
        self._work.set()

    def disk_refusal(self) -> None:
        """Never refuse a write for lack of disk space."""

    def read_index(self, done: Callable[[TremulaError | None], None]) -> None:
        """See `ServedNode`."""
        self.request_count += 1
        self.barriers += 1
        if self.leader is None:
            done(NoLeader())
            return
        self._reads.append(done)
        self._work.set()

    def begin_requests(self) -> None:
        """Do nothing, like `start_requests`."""

    def start_requests(self, is_alone: bool) -> None:
        """Do nothing, because tests control when work is done."""

    def readiness_problem(self) -> str | None:
        """See `ServedNode`."""
        return None

    def commit_fsync_s(self) -> float:
        """See `ServedNode`."""
        return 0.0

    def was_paused(self) -> bool:
        """See `ServedNode`."""
        return False

    def read_events(self, from_revision: int, events_max: int, bytes_max: int) -> list[Event]:
        """See `ServedNode`."""
        return read_events(
            self.tail, lambda: self.machine.connection, from_revision, events_max, bytes_max
        )

    def read_key(
        self, pattern: Pattern, key: str, from_revision: int, events_max: int, bytes_max: int
    ) -> tuple[list[Event], int]:
        """Search without an index."""
        page = event_query.query(
            self.machine.connection, [], Filter(pattern, key), from_revision, self.machine.revision,
            limit=events_max, bytes_max=bytes_max, examined_max=FIND_EVENTS_MAX,
        )  # fmt: skip
        return page.events, page.next_revision or self.machine.revision + 1

    def compacted(self, pattern: str, from_revision: int) -> Compacted | None:
        """See `ServedNode`."""
        return retention.compacted(self.machine.connection, pattern, from_revision)

    def elapsed_ms(self) -> int:
        """See `ServedNode`."""
        return self.machine.elapsed_ms

    def wall_ms(self) -> int:
        """See `ServedNode`."""
        return time.time_ns() // 1_000_000

    def status(self) -> dict[str, Any]:
        """See `ServedNode`."""
        return {"node": self.name, "leader": self.leader, "revision": self.machine.revision}

    def report_change(
        self, principal: str, request: str, name: str | None, override: str | None = None
    ) -> None:
        """See `ServedNode`."""
        self.reported.append(
            (principal, request, name if override is None else f"{name}: {override}")
        )

    def report_refusal(self, principal: str, grant: str | None) -> None:
        """See `ServedNode`."""
        self.reported.append((principal, "refused", grant))

    def survive_damage(self, error: BaseException) -> bool:
        return False

    def report_fault(self, request: str, error: Exception) -> None:
        """See `ServedNode`."""
        self.reported.append(("fault", request, str(error)))

    async def administer(
        self, request: str, name: str | None, address: str = "", seen: list[str] | None = None
    ) -> object:
        """See `ServedNode`."""
        self.calls.append((request, name, address, seen))
        return None

    async def run(self) -> None:
        """Tick whenever there is work."""
        while True:
            await self._work.wait()
            self._work = trio.Event()
            if not self.held:
                self.tick()

    def release(self) -> None:
        """Resume responding."""
        self.held = False
        self.wake()

    def wake(self) -> None:
        """Wake `run` to check for work."""
        self._work.set()

    def drop_waiting(self) -> None:
        """Drop submitted operations silently, like a leader that dies before replicating them."""
        self._submitted.clear()

    def lose_waiting(self) -> None:
        """Fail submitted operations with `LeaderChanged`, like a leader that steps down."""
        submitted, self._submitted = self._submitted, []
        for _, done in submitted:
            done(LeaderChanged())
        for call in self.on_flush:
            call()

    def tick(self) -> None:
        """Apply all waiting operations as one entry, and run the callbacks."""
        self.ticks += 1
        submitted, self._submitted = self._submitted, []
        reads, self._reads = self._reads, []
        if submitted:
            self.apply([operation for operation, _ in submitted], submitted)
        for read in reads:
            read(None)
        if submitted:
            for call in self.on_metadata if self.machine.changed_metadata else ():
                call()
            for call in self.on_applied:
                call()
            self.machine.changed_metadata = False
        for call in self.on_flush:
            call()

    def apply(self, operations: list[bytes], submitted: list[tuple[bytes, Done]]) -> None:
        """Apply one entry and pass each result to its callback."""
        machine = self.machine
        self.operations += len(operations)
        self.clock_ms += 1
        command = bytes((REGULAR,)) + seal(operations, self.clock_ms, self.clock_ms)
        applied = machine.apply(max(machine.applied_index, 1) + 1, 1, command)
        self.tail.forget(applied.trimmed_to)
        if applied.batch is not None:
            self.tail.append(applied.batch)
        for (_, done), result in zip(submitted, applied.results, strict=True):
            done(result)
