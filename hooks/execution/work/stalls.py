"""Detect that snoozed events keep a handler from reading others. This module does no I/O.

A handler *snoozes* an event to run it again later. The event stays in memory, so enough of them
fill the handler's buffer. That is a *stall* if nothing in the buffer can run before a timer
expires. The service reports it as a problem of the handler.
"""

from typing import Final

from hooks.execution.events.partition import ItemState, PartitionWork
from hooks.execution.work.folding import must_fold
from hooks.execution.work.handler_work import HandlerWork

STALLED: Final = (
    "snoozed events have filled its buffer, so other keys wait too: for long delays, return a"
    " delayed event or job instead"
)


def is_stalled(work: HandlerWork, partition: PartitionWork) -> bool:
    """Return whether a partition is not read until a snooze ends."""
    if not work.has_snoozed or partition.is_quiet or must_fold(work, partition):
        return False
    full = [partition]
    if partition.reading:
        full = [each for each in work.partitions.values() if each.reading]
        if not work.is_full or work.buffer.measure(full, work.definition.batch_max):
            return False
    elif work.buffer.can_resume(partition):
        return False
    heads = [queue[0] for each in full for queue in each.queues.values()]
    is_idle = all(head.state is ItemState.WAITING for head in heads)
    return is_idle and any(head.was_snoozed for head in heads)


def has_stall(work: HandlerWork) -> bool:
    """Return whether any partition is stalled."""
    return work.has_snoozed and any(is_stalled(work, each) for each in work.partitions.values())
