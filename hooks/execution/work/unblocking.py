"""Carry out `cluster hook retry` and `cluster hook give-up` on one member. This does no I/O."""

from collections.abc import Collection

from hooks.execution.events.partition import Item
from hooks.execution.events.states import KeyState
from hooks.execution.scheduling import suspects
from hooks.execution.work.handler_work import HandlerWork
from tremula.runtime.calls.outcomes import Failed, FailureKind


def retry_now(work: HandlerWork) -> None:
    """End the backoff of all failed events, and the pause of the breaker."""
    for partition in work.partitions.values():
        partition.shelf.end_waits()
        for item in partition.open.values():
            suspects.resume(item)
    if work.shelving.due_ms is not None:
        work.shelving.due_ms = 0
    work.scheduler.end_pause()


def resume_suspects(work: HandlerWork, losses: dict[int, int]) -> None:
    """Switch to the cluster's count of lost workers, which a deploy has perhaps lowered."""
    forgiven = [each for each, count in losses.items() if count < work.suspects.get(each, 0)]
    work.suspects = losses
    for item in _waiting(work, forgiven):
        suspects.resume(item)
        work.scheduler.update(item.queue)


def give_up(work: HandlerWork, revisions: Collection[int]) -> None:
    """Let these events become dead letters: now if they have failed, or else when they do."""
    work.outcomes.given_up = revisions
    for partition in work.partitions.values():
        if shelved := partition.shelf.slots.keys() & revisions:
            keys = partition.shelf.keys.values()
            for name in [each.name for each in keys if each.revisions[0] in shelved]:
                work.shelving.restore(partition, name)
    for item in _waiting(work, revisions):
        cause = f": {item.failures[-1].error.partition('\n')[0]}" if item.failures else ""
        error = f"an operator has given it up{cause}"
        item.failure = Failed(error, kind=FailureKind.FILTER, final=True, never_blocks=True)
        work.scheduler.update(item.queue)


def _waiting(work: HandlerWork, revisions: Collection[int]) -> list[Item]:
    """Return those of the events that have failed, and do not run."""
    partitions = work.partitions.values()
    items = (each.open.get(revision) for revision in revisions for each in partitions)
    waits = (KeyState.RETRY, KeyState.OUTAGE, KeyState.READY)
    return [
        item
        for item in items
        if item and item.attempt > 1 and item.queue.state in waits and item is item.queue.events[0]
    ]
