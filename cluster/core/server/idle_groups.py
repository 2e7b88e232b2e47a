"""Wait on behalf of the idle readers of consumer groups, so that each costs nothing.

A reader is a member's stream, or the waiting fetches of a group. Once it has read the whole log, it
registers a callback here. Each new event is matched once against the patterns of all such readers.
A reader is woken by an event for its group, or by a change of the group.

A group's *floors* are its stored positions in the log, and retention may wait for them. So one
operation regularly advances those of all idle readers (pubsub/consumer_groups/idle_floors.py).
"""

from collections.abc import Callable, Iterable, Sequence
from typing import Final

import trio

from cluster.core.machine import operations
from cluster.core.server.node import ServedNode
from pubsub import group_reads
from pubsub.consumer_groups import idle_floors
from pubsub.consumer_groups.idle_floors import Idle
from pubsub.pattern_index import PatternIndex
from tremula.events.addressing import ADDRESSED, recipient
from tremula.limits.events import ADVANCED_GROUPS_MAX, READ_BYTES_MAX

ADVANCE_INTERVAL_S: Final = 5.0
CHECKED_EVENTS_MAX: Final = 16_384
"""How many new events one step checks. Above that, all readers are woken to read the log."""

Wake = Callable[[], None]
"""Wakes a reader, which must then call `IdleGroups.remove`. It also identifies the reader."""


class IdleGroups:
    """The idle readers of a node's client port."""

    def __init__(self, node: ServedNode) -> None:
        self._node = node
        self._by_group: dict[str, dict[Wake, None]] = {}
        self._following: dict[Wake, Idle] = {}  # those that an event can wake
        self._index: PatternIndex[Wake] = PatternIndex()
        self._scanned_to = 0  # no event up to here is for a following reader
        self._version = 0  # of the assignments

    def add(self, group: str, wake: Wake, following: Idle | None) -> None:
        """Wait for a change of a group. With `following`, the reader has read the whole log, and
        also waits for events."""
        machine = self._node.machine
        self.remove(group, wake)
        if not self._by_group:
            self._version = group_reads.assignments_version(machine.connection)
        self._by_group.setdefault(group, {})[wake] = None
        if following is not None:
            if not self._following:
                self._scanned_to = machine.revision
            self._following[wake] = following
            self._index.add(following.pattern, wake)

    def remove(self, group: str, wake: Wake) -> int:
        """Stop waiting. Return the revision up to which the reader need not read, or 0."""
        readers = self._by_group.get(group, {})
        readers.pop(wake, None)
        if not readers:
            self._by_group.pop(group, None)
        if (following := self._following.pop(wake, None)) is None:
            return 0
        self._index.discard(following.pattern, wake)
        return self._scanned_to

    def applied(self) -> None:
        """Wake the readers that the applied entries concern. Hot path."""
        if not self._by_group:
            return
        machine = self._node.machine
        before, self._version = self._version, group_reads.assignments_version(machine.connection)
        if before != self._version:
            changed = group_reads.changed_between(machine.connection, before, self._version)
            self._wake_groups(list(self._by_group) if changed is None else changed)
        if self._following and machine.revision > self._scanned_to:
            self._wake_matching(machine.revision)

    def advance(self, to: int, readers: Sequence[Idle]) -> None:
        """Propose `group.advance`. If it is lost, the next round proposes it again."""
        operation = operations.pack(
            client_id=0, request_seq=0, name=idle_floors.OPERATION, args=[to, readers]
        )
        self._node.submit(operation, lambda result: None)

    async def run(self) -> None:
        """Advance the floors of the following readers until cancelled."""
        while True:
            await trio.sleep(ADVANCE_INTERVAL_S)
            to, readers = self._scanned_to, list(self._following.values())
            for first in range(0, len(readers), ADVANCED_GROUPS_MAX):
                some = readers[first : first + ADVANCED_GROUPS_MAX]
                if some := idle_floors.behind(self._node.machine.connection, to, some):
                    self.advance(to, some)
                await trio.sleep(ADVANCE_INTERVAL_S / 100)  # so that each gets its own log entry

    def _wake_matching(self, newest: int) -> None:
        position = self._scanned_to
        topics: dict[str, None] = {}
        while position < newest and newest - position <= CHECKED_EVENTS_MAX:
            events = self._node.read_events(position + 1, newest - position, READ_BYTES_MAX)
            if not events:
                break
            position = events[-1].revision
            topics |= {event.topic: None for event in events}
            if not ADDRESSED.isdisjoint(topics):
                self._wake_groups(filter(None, map(recipient, events)))
        if position < newest:
            self._wake_groups(list(self._by_group))
        for topic in topics:
            for wake in self._index.matching(topic):
                wake()
        self._scanned_to = newest

    def _wake_groups(self, names: Iterable[str]) -> None:
        for name in names:
            for wake in list(self._by_group.get(name, ())):
                wake()
