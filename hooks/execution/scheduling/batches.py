"""Batch several events of one partition into one attempt, preserving the order of each key.

A batch takes the keys whose first event can start, together with the events that follow it. It
never takes a key's second event without the first. An event that has failed before runs alone. A
failed batch does not show which event is at fault, so each of its events is then retried
separately, starting from attempt 1.

The log is read in slices, each with only a few events of a partition. While there is a backlog, an
incomplete batch is therefore *filling*: it waits for the next slices.
"""

from collections.abc import Callable, Iterable
from heapq import merge
from itertools import accumulate, islice, takewhile
from operator import attrgetter
from typing import Final

from hooks.execution.events.partition import Item, KeyQueue, PartitionWork
from hooks.execution.events.states import KeyState

FILL_MS: Final = 1_000
"""The longest that a batch is filling, because a backlog may have no more of its partition."""


class Batches:
    """The incomplete batches of one handler, at most one for each partition."""

    def __init__(self) -> None:
        self.can_grow = True  # False while the buffer is full
        self.backlog_to = 0  # reading continues at once, up to this revision; 0 if it does not
        self._waiting: dict[PartitionWork, list[Item]] = {}
        self._filling: dict[PartitionWork, int] = {}  # until when

    def hold(self, batch: list[Item], wait_ms: int, now_ms: int) -> int | None:
        """Return until when an incomplete batch waits for more events, or None if it starts."""
        partition = batch[0].partition
        if not partition.reading or not self.can_grow:
            return None
        is_filling = partition.scanned < self.backlog_to
        until_ms = due_ms(batch, max(wait_ms, FILL_MS) if is_filling else wait_ms)
        if until_ms is None or until_ms <= now_ms:
            return None
        self._waiting[partition] = batch
        if is_filling:
            self._filling[partition] = until_ms
        return until_ms

    def fill(self, key: KeyQueue, now_ms: int) -> int | None:
        """Add a key to a batch that is filling, and return until when that waits, or None."""
        until_ms = self._filling.get(key.partition, now_ms)
        if until_ms <= now_ms:
            return None
        self._waiting[key.partition].append(key.events[0])
        return until_ms

    def end_filling(self) -> list[PartitionWork]:
        """Return the partitions whose batches wait for a backlog that has ended."""
        return [each for each in self._filling if each.scanned >= self.backlog_to]

    def release(self, partition: PartitionWork) -> Iterable[KeyQueue]:
        """Forget a partition's incomplete batch, and return its keys that still wait."""
        if partition not in self._waiting:
            return ()
        self._filling.pop(partition, None)
        keys = dict.fromkeys(item.queue for item in self._waiting.pop(partition))
        return [key for key in keys if key.state is KeyState.BATCH]


def gather(
    head: KeyQueue, keys: Iterable[KeyQueue], may_start: Callable[[Item], bool], count_max: int
) -> list[Item]:
    """Return the oldest events of `keys` that can form a batch, in log order.

    `may_start` returns False for an event that something else is delaying. It is the turn of
    `head`, which older events may keep out of a batch only once.
    """

    def fits(item: Item) -> bool:
        return is_batchable(item) and may_start(item)

    candidates = merge(*(takewhile(fits, key.events) for key in keys), key=attrgetter("revision"))
    batch = list(islice(candidates, count_max))
    if head.events[0] not in batch:
        if head.was_passed_over:
            batch[-1] = head.events[0]
        head.was_passed_over = True
    return batch


def count_fitting(batch: list[Item], bytes_max: int) -> int:
    """Return the length at which a batch reaches a size."""
    sizes = accumulate(item.size_bytes for item in batch)
    return min(len(batch), 1 + sum(size < bytes_max for size in sizes))


def due_ms(batch: list[Item], wait_ms: int) -> int | None:
    """Return when an incomplete batch stops waiting for more events, or None if it need not
    wait."""
    arrivals = [item.first_ms for item in batch if item.first_ms is not None]
    return min(arrivals) + wait_ms if len(arrivals) == len(batch) else None


def is_batchable(item: Item) -> bool:
    """Return whether an event may share an attempt with others."""
    return not item.alone and item.failure is None and item.attempt == 1
