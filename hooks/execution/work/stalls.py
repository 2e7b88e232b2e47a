"""Detect that snoozed events keep a handler from reading others. This module does no I/O.

A handler *snoozes* an event to run it again later. The event stays in memory, so enough of them
fill the handler's buffer. That is a *stall* if nothing in the buffer can run before a timer
expires. The service reports it as a problem of the handler.
"""

from typing import Final

from hooks.execution.events.partition import PartitionWork
from hooks.execution.events.states import KeyState
from hooks.execution.work.folding import to_fold
from hooks.execution.work.handler_work import HandlerWork

STALLED: Final = (
    "snoozed events have filled its buffer, so other keys wait too: for long delays, return a"
    " delayed event or job instead"
)


def is_stalled(work: HandlerWork, partition: PartitionWork) -> bool:
    """Return whether a partition is not read until a snooze ends."""
    if partition.is_quiet or not work.scheduler.waiting.get(KeyState.SNOOZE):
        return False
    full = [partition]
    if partition.reading:
        full = [each for each in work.partitions.values() if each.reading]
        if not work.buffer.is_out_of_bytes():
            return False
    elif work.buffer.can_resume(partition) or partition in to_fold(work):
        return False
    states = {key.state for each in full for key in each.queues.values()}
    return states - {KeyState.RETRY} == {KeyState.SNOOZE}


def has_stall(work: HandlerWork) -> bool:
    """Return whether any partition is stalled."""
    has_snoozed = bool(work.scheduler.waiting.get(KeyState.SNOOZE))
    return has_snoozed and any(is_stalled(work, each) for each in work.partitions.values())
