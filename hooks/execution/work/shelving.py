"""Keep thousands of blocked keys from filling a handler's buffer. This module does no I/O.

A blocked key may wait for days. Beyond an eighth of the buffer, those that have waited longest are
*shelved*: their events are dropped, except for the revisions. The events are read again when the
key's next attempt is due, or when it gets a further event.
"""

from collections.abc import Iterator, Mapping
from itertools import chain, islice
from typing import Final

from hooks.execution.events.partition import KeyQueue, PartitionWork
from hooks.execution.events.shelf import ShelvedKey
from hooks.execution.events.states import KeyState
from hooks.execution.scheduling import retry
from hooks.execution.scheduling.outage import PROBE_INTERVAL_MS
from hooks.execution.scheduling.scheduler import Scheduler
from hooks.execution.work.buffer import Buffer
from tremula.events.addressing import ADDRESSED
from tremula.limits.events import LEFT_WAITING_MAX

_KEY_EVENTS_MAX: Final = 16  # a key returns at once with all of its events
_KEYS_PER_TURN: Final = 256  # that move in each direction
_TURN_MS: Final = 5
_WAITS: Final = (KeyState.OUTAGE, KeyState.RETRY)


class Shelving:
    """Moves the keys of one handler between its scheduler and the shelves of its partitions."""

    def __init__(
        self, partitions: Mapping[int, PartitionWork], scheduler: Scheduler, buffer: Buffer
    ) -> None:
        self.due_ms: int | None = None  # when to call `update` again
        self._partitions = partitions
        self._scheduler = scheduler
        self._buffer = buffer
        self._kept_max = buffer.waiting_max // 8
        self._probe_ms = 0

    def update(self, now_ms: int) -> None:
        """Shelve the excess keys, and bring back those that are due and may run."""
        waiting = [self._scheduler.waiting.get(reason, ()) for reason in _WAITS]
        excess = sum(map(len, waiting)) - self._kept_max
        if excess <= 0 and self.due_ms is None:
            return
        if excess > 0 and self._buffer.reload is not None:
            self._shelve_some([*islice(chain(*waiting), min(excess, _KEYS_PER_TURN))])
        for partition, name in islice(self._due_keys(now_ms), self._room(now_ms)):
            self.restore(partition, name)
        firsts = filter(None, (each.shelf.next_due() for each in self._partitions.values()))
        due_ms = min((each.due_ms for each in firsts), default=None)
        pause_ms = PROBE_INTERVAL_MS if self._scheduler.outage.is_on else _TURN_MS
        self.due_ms = None if due_ms is None else max(due_ms, now_ms + pause_ms)

    def restore(self, partition: PartitionWork, name: str) -> None:
        """Give a shelved key its queue again, without the events that retention has removed."""
        scheduler, shelved = self._scheduler, partition.shelf.remove(name)
        assert self._buffer.reload is not None, "or it would not be shelved"
        for revision in shelved.revisions:
            if (delivery := self._buffer.reload(revision, None)) is None:
                continue
            item = partition.add(delivery, name)
            if revision == shelved.revisions[0] and shelved.attempt > 1:
                item.attempt = shelved.attempt
                item.alone = item.queue.is_repeating = True
            if item.buffered_bytes:
                self._buffer.add_large(item)
            if scheduler.shaping is not None:
                scheduler.note_arrival(item)
        if (key := partition.queues.get(name)) is not None:
            scheduler.update(key)
            if key.state is KeyState.READY and shelved.due_ms > scheduler.now_ms:
                scheduler.delay(key, KeyState.RETRY, shelved.due_ms)

    def _shelve_some(self, keys: list[KeyQueue]) -> None:
        shelved = sum(len(each.shelf.slots) for each in self._partitions.values())
        for key in keys:
            shelved += len(key.events)
            has_space = shelved <= LEFT_WAITING_MAX - self._buffer.waiting_max
            if not (has_space and self._can_return(key)):
                self._scheduler.waiting[key.state].move_to_end(key)
                continue
            due_ms = key.due_ms if key.state is KeyState.RETRY else self._scheduler.now_ms
            revisions = tuple(item.revision for item in key.events)
            key.partition.shelf.add(ShelvedKey(due_ms, key.name, key.events[0].attempt, revisions))
            for item in list(key.events):
                key.partition.discard(item)
            self._scheduler.update(key)

    def _can_return(self, key: KeyQueue) -> bool:
        """Return whether the log and a `ShelvedKey` have all that is known about a key."""
        partition, shaping = key.partition, self._scheduler.shaping
        is_shared = partition.is_former or partition.others or key.name in self._scheduler.survivors
        if is_shared or key.held_for or (shaping and shaping.coalesces):
            return False
        return len(key.events) <= _KEY_EVENTS_MAX and all(
            retry.may_block(item, self._scheduler.definition)
            and not (item.guard or item.failure or item.conflict or item.is_suspect or item.crashes)
            and item.delivery is not None
            and item.delivery.event.topic not in ADDRESSED
            for item in key.events
        )

    def _room(self, now_ms: int) -> int:
        """Return how many keys may return now. In an outage that is one for each probe."""
        if self._scheduler.outage.is_on:
            if now_ms < self._probe_ms:
                return 0
            self._probe_ms = now_ms + PROBE_INTERVAL_MS
            return 1
        turns = self._scheduler.turns
        return max(0, _KEYS_PER_TURN - len(turns.others) - len(turns.events.keys) // 4)

    def _due_keys(self, now_ms: int) -> Iterator[tuple[PartitionWork, str]]:
        """Yield keys from the partitions in turn. The caller restores each."""
        partitions = list(self._partitions.values())
        while due := [
            (first.due_ms, each.number, first.name)
            for each in partitions
            if (first := each.shelf.next_due()) and first.due_ms <= now_ms
        ]:
            for _, number, name in sorted(due):
                yield self._partitions[number], name
