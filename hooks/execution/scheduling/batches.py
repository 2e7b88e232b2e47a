"""Batch several events of one partition into one attempt, preserving the order of each key.

A batch takes the keys whose first event can start, together with the events that follow it. It
never takes a key's second event without the first. An event that has failed before runs alone. A
failed batch does not show which event is at fault, so each of its events is then retried
separately, starting from attempt 1.

The log is read in slices, each with only a few events of a partition. While there is a backlog, an
incomplete batch is therefore *filling*: it waits for the next slices.
"""

from collections.abc import Callable
from typing import Final

from hooks.execution.events.partition import HoldReason, Item, ItemState, PartitionWork

FILL_MS: Final = 1_000
"""The longest that a batch is filling, because a backlog may have no more of its partition."""


def gather(partition: PartitionWork, may_start: Callable[[Item], bool]) -> list[Item]:
    """Return the candidates for the next batch in log order.

    Every prefix of the result preserves the order of each key. `may_start` returns False for an
    event that something else is delaying.
    """
    found: list[Item] = []
    for queue in partition.queues.values():
        if queue[0].state is not ItemState.READY and not is_waiting_for_batch(queue[0]):
            continue
        for item in queue:
            if not is_batchable(item) or not may_start(item):
                break
            found.append(item)
    found.sort(key=lambda item: item.revision)
    return found


def is_waiting_for_batch(item: Item) -> bool:
    """Return whether an event is held until its batch is full."""
    return item.state is ItemState.HELD and item.held is HoldReason.BATCH


def due_ms(batch: list[Item], wait_ms: int) -> int | None:
    """Return when an incomplete batch stops waiting for more events, or None if it need not
    wait."""
    arrivals = [item.first_ms for item in batch if item.first_ms is not None]
    return min(arrivals) + wait_ms if len(arrivals) == len(batch) else None


def is_batchable(item: Item) -> bool:
    """Return whether an event may share an attempt with others."""
    return not item.alone and item.failure is None and item.attempt == 1
