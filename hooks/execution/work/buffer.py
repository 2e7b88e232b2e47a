"""The limits on the events that one handler holds on one member. This module does no I/O.

- When the handler has enough events to start, or too many bytes, all partitions stop reading.
- When one partition reaches a limit, only that partition stops reading: it is *parked*. One such
  limit counts the finished events above its *floor*, the revision up to which all are completed.
- A payload that does not fit is *unloaded*: it stays in the log, and is read again at its turn.
  Events up to `SNOOZED_EVENT_BYTES` count only by their number.

`scheduling/README.md` says which events count. Reading resumes at half of a limit.
"""

from collections.abc import Mapping, Sequence
from itertools import chain, islice, repeat
from operator import attrgetter
from typing import Final

from hooks.configuration.terms import OrderBy
from hooks.execution.events.partition import Item, PartitionWork, Reload
from hooks.execution.events.states import KeyState
from hooks.execution.scheduling.scheduler import Scheduler
from hooks.execution.transactions.conflicts import Transactions
from hooks.limits import SNOOZED_EVENT_BYTES, SNOOZED_EVENTS_MAX, HookLimits
from tremula.limits.events import INTEGER_MAX

_unfinished_of: Final = attrgetter("unfinished")
_events_of: Final = attrgetter("events")
_bytes_of: Final = attrgetter("bytes")
_completions_of: Final = attrgetter("completed_above")


class Buffer:
    """Decides when a handler, or one of its partitions, stops and resumes reading."""

    def __init__(
        self,
        partitions: Mapping[int, PartitionWork],
        scheduler: Scheduler,
        transactions: Transactions,
        limits: HookLimits,
        bytes_max: int,
    ) -> None:
        self.limits = limits
        self.events_left = 0  # how many more events the current read of the log may add
        self.bytes_left = 0
        self.waiting_max = min(SNOOZED_EVENTS_MAX, bytes_max // SNOOZED_EVENT_BYTES)
        self.reload: Reload | None = None  # None for a hook on keys
        self._partitions = partitions
        self._scheduler = scheduler
        self._transactions = transactions
        self._bytes_max = bytes_max
        self._partition_bytes_max = max(1, bytes_max // 4)
        self._partition_events_max = 0  # during the current read
        self._has_large_events = False
        scheduler.batch_bytes_max = self._partition_bytes_max

    @property
    def can_fold(self) -> bool:
        """Whether it may read past waiting keys. With one order, there is only one key."""
        return self._scheduler.definition.order_by is not OrderBy.HANDLER

    def measure(self, reading: Sequence[PartitionWork], turn_events: int) -> bool:
        """Compute `events_left` and `bytes_left`. Return whether there is enough space to read.

        `turn_events` is the number of events that one turn of a key can run.
        """
        events_max = self._events_max()
        count = sum(map(_unfinished_of, reading))
        if 2 * count > events_max and self._reads_ahead():
            # Each checkpoint makes these keys ready again, so there must not be many.
            committing = len(self._scheduler.waiting.get(KeyState.COMMIT, ()))
            count = min(count, self._count_ready(turn_events) + committing)
        self.events_left = events_max - count
        self.bytes_left = self._bytes_max - sum(map(self._pinned_bytes, reading))
        if self._has_large_events and self.reload is not None:
            self.bytes_left -= self._count_ready_bytes(turn_events)
        self._partition_events_max = self._partition_limit(0)
        # Wait until half of the buffer is free: an event that does not fit must be reread.
        return 2 * self.events_left >= events_max and 2 * self.bytes_left >= self._bytes_max

    def add_large(self, item: Item) -> None:
        """Count the payload of a new event, and unload it if it does not fit."""
        self._has_large_events = True
        self.bytes_left -= item.size_bytes
        if self.reload and sum(map(_bytes_of, self._partitions.values())) > self._bytes_max:
            item.partition.unload(item, self.reload)

    def must_park(self, partition: PartitionWork) -> bool:
        """Return whether a partition has reached one of its limits. Hot path."""
        return (
            partition.unfinished >= self._partition_events_max
            or (partition.unsettled >= self.limits.completed_ahead_max and self.waits(partition))
            or (partition.bytes > 0 and self._pinned_bytes(partition) >= self._partition_bytes_max)
        )

    def can_resume(self, partition: PartitionWork) -> bool:
        """Return whether a parked partition is below half of its limits."""
        if not self.waits(partition):
            return True  # the next event may be the one that keeps the floor from advancing
        events_max = self._partition_limit(self.limits.handler_events_max)
        return (
            partition.unfinished < max(1, events_max // 2)
            and partition.unsettled < max(1, self.limits.completed_ahead_max // 2)
            and self._pinned_bytes(partition) < max(1, self._partition_bytes_max // 2)
        )

    def waits(self, partition: PartitionWork) -> bool:
        """Return whether a partition has an event that is unfinished, or may have to run again."""
        has_events = partition.unfinished > 0 or bool(partition.shelf.keys)
        return has_events or self._transactions.may_reopen(partition)

    def has_room_for_retry(self) -> bool:
        """Return whether the retry of a failed key fits, even if it has to wait (`key_hooks`)."""
        if not any(self._scheduler.waiting.values()):
            return True
        used = sum(map(_bytes_of, self._partitions.values()))
        return used < self._bytes_max and self._count_unfinished() < self.waiting_max

    def _is_out_of_bytes(self) -> bool:
        """Return whether the size of the events keeps all partitions from being read."""
        reading = (each for each in self._partitions.values() if each.reading)
        return 2 * sum(map(self._pinned_bytes, reading)) > self._bytes_max

    def _pinned_bytes(self, partition: PartitionWork) -> int:
        """Return the size of what could not be read again."""
        return partition.bytes if self.reload is None else partition.held_bytes

    def reached_limit(self, partition: PartitionWork) -> str | None:
        """Name the limit that stops the reader, other than having enough events to start."""
        if partition.reading:
            if self._is_out_of_bytes():
                return "buffered_bytes_max"
            count = sum(each.unfinished for each in self._partitions.values() if each.reading)
            is_full = 2 * count > self._events_max() and not self._reads_ahead()
            return "handler_events_max" if is_full else None
        if self.can_resume(partition):
            return None
        if self._pinned_bytes(partition) >= self._partition_bytes_max // 2:
            return "buffered_bytes_max"
        if partition.unsettled >= self.limits.completed_ahead_max // 2:
            return "completed_ahead_max"
        return "waiting_events_max" if self._reads_ahead() else "partition_events_max"

    def count_completions(self) -> int:
        """Return the most completions that any partition has above its floor. Hot path."""
        return max(map(len, map(_completions_of, self._partitions.values())), default=0)

    def _count_ready(self, turn_events: int) -> int:
        """Return how many events the next turns will run, without calls and repeating keys."""
        turns = self._scheduler.turns
        if turn_events <= 1:
            return turns.following + len(turns.events.keys)
        lengths = map(len, map(_events_of, turns.events.keys))
        return turns.following + sum(map(min, lengths, repeat(turn_events)))

    def _count_ready_bytes(self, turn_events: int) -> int:
        """Return the size of the events that `_count_ready` counts, and of incomplete batches."""
        scheduler = self._scheduler
        keys = chain(scheduler.turns.events.keys, scheduler.waiting.get(KeyState.BATCH, ()))
        return sum(item.size_bytes for key in keys for item in islice(key.events, turn_events))

    def _events_max(self) -> int:
        events_max, batch_max = self.limits.handler_events_max, self._scheduler.definition.batch_max
        if batch_max > 1:  # the batches of all partitions fill at the same time
            return max(events_max, 2 * len(self._partitions) * batch_max)
        return events_max

    def _reads_ahead(self) -> bool:
        shaping = self._scheduler.shaping
        return self.can_fold and not (shaping and shaping.is_tripped)

    def _count_unfinished(self) -> int:
        return int(sum(map(_unfinished_of, self._partitions.values())))

    def _partition_limit(self, added: int) -> int:
        """Return how many events a partition may have, if the handler gets so many more."""
        if not self._reads_ahead() or not self._partitions:
            return self.limits.partition_events_max
        if self._count_unfinished() + added < self.waiting_max:
            return INTEGER_MAX
        return max(self.limits.partition_events_max, self.waiting_max // len(self._partitions))
