"""Wake tasks that are waiting for a group to finish an event.

A request calls `Waiters.wait` with a consumer group, a partition and a revision, and sleeps in that
partition's queue. After the node has applied log entries, `Waiters.run` reads the progress of each
such partition once, and wakes only the tasks whose events are finished. When handlers or partition
owners change, it wakes all tasks, which then check again what they are waiting for.

An event is finished if it is at or below its partition's *floor*, or is listed as completed above
it.
"""

from collections.abc import Callable, Iterable
from heapq import heappop, heappush
from typing import Final

import trio

from hooks.ports import ClusterPort
from hooks.replicated import registrations
from pubsub import group_reads
from pubsub.group_state import group_tables, inheritance

QUEUES_PER_PAUSE_MS: Final = 8  # a long check is followed by a pause, so that entries share one
PAUSE_MS_MAX: Final = 5
WOKEN_MAX: Final = 16  # per step: each woken task has work to do, and Raft must run in between
LOG: Final = "@log"  # a pseudo-group whose floor is this node's applied revision


class _WaitQueue:
    """The waiters for one partition."""

    def __init__(self) -> None:
        self.waiting: dict[int, dict[trio.Event, None]] = {}  # by revision
        self._revisions: list[int] = []  # a heap; may include revisions without waiters

    def join(self, revision: int, event: trio.Event) -> None:
        if revision not in self.waiting:
            heappush(self._revisions, revision)
        self.waiting.setdefault(revision, {})[event] = None

    def leave(self, revision: int, event: trio.Event) -> None:
        if (others := self.waiting.get(revision)) is not None:
            others.pop(event, None)
            if not others:
                del self.waiting[revision]

    def pop_done(self, floor: int, completed: list[int]) -> list[trio.Event]:
        """Remove and return the waiters whose event is done."""
        while self._revisions and self._revisions[0] <= floor:
            completed.append(heappop(self._revisions))
        return [event for each in completed for event in self.waiting.pop(each, ())]


class Waiters:
    """The waiters of one node."""

    def __init__(self, port: ClusterPort) -> None:
        # Requests an immediate checkpoint of a handler's event. The node's timer is the fallback.
        self.expedite: Callable[[str, str, int], None] = lambda node, handler, revision: None
        self._port = port
        self._queues: dict[tuple[str, int], _WaitQueue] = {}
        self._version = (0, 0)  # at the last check
        self._applied = trio.Event()

    def version(self) -> tuple[int, int]:
        """Return a pair that changes whenever handlers, settings, groups or owners change."""
        connection = self._port.connection
        return registrations.change_count(connection), group_reads.assignments_version(connection)

    async def wait(self, group: str, partition: int, revision: int) -> None:
        """Wait until the group is done with the event, or until `version` changes."""
        if not self._queues:
            self._version = self.version()
        event = trio.Event()
        queue = self._queues.setdefault((group, partition), _WaitQueue())
        queue.join(revision, event)
        try:
            await event.wait()
        finally:
            queue.leave(revision, event)
            if not queue.waiting:
                self._queues.pop((group, partition), None)

    async def run(self) -> None:
        """Wake waiters as entries are applied, until cancelled."""
        unwatch = self._port.watch_applied(self._on_applied)
        try:
            while True:
                await self._applied.wait()
                self._applied = trio.Event()
                for number, event in enumerate(self._collect_done(), 1):
                    event.set()
                    if number % WOKEN_MAX == 0:
                        await trio.lowlevel.checkpoint()
                pause_ms = min(len(self._queues) // QUEUES_PER_PAUSE_MS, PAUSE_MS_MAX)
                await trio.sleep(pause_ms / 1000)
        finally:
            unwatch()

    def _on_applied(self) -> None:
        if self._queues:
            self._applied.set()

    def _collect_done(self) -> list[trio.Event]:
        """Return the events to set after entries were applied."""
        version = self.version()
        if version != self._version:
            self._version = version
            waiting = [each for queue in self._queues.values() for each in queue.waiting.values()]
            return [event for events in waiting for event in events]
        found: list[trio.Event] = []
        for (group, partition), queue in self._queues.items():
            floor, completed = self._port.revision, list[int]()
            if group != LOG:
                floor, completed = group_reads.progress(self._port.connection, group, partition)
                completed += self._folded(group, partition, floor, queue.waiting)
            found += queue.pop_done(floor, completed)
        return found

    def _folded(self, name: str, partition: int, floor: int, awaited: Iterable[int]) -> list[int]:
        """Return the awaited events whose completions a fold has replaced."""
        connection = self._port.connection
        inherited = inheritance.inherited(connection, name, floor)
        group = group_tables.load_group(connection, name) if inherited.last_revision else None
        if group is None:
            return []
        mark = inherited.floor_of(partition, group.partitions)
        return [each for each in awaited if each <= mark and each not in inherited.waiting]
