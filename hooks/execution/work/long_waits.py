"""Find out why a handler's keys wait long, by inspecting its work. This module does no I/O.

Nothing is recorded for each event: `membership/wait_reports.py` calls `summarize` periodically.

If snoozed events have filled the buffer, nothing can run before a timer expires. That *stall* is
also a problem of the handler, because only a change of its code helps.
"""

from collections import defaultdict
from typing import Final

from hooks.execution.events.partition import KeyQueue, PartitionWork
from hooks.execution.events.states import KeyState
from hooks.execution.scheduling import retry
from hooks.execution.work.folding import to_fold
from hooks.execution.work.handler_work import HandlerWork
from hooks.replicated.long_waits import Wait
from tremula.jobs.backoff import STUCK

LONG_MS: Final = 10_000
STALLED: Final = (
    "snoozed events have filled its buffer, so other keys wait too: for long delays, return a"
    " delayed event or job instead"
)


def summarize(
    work: HandlerWork, now_ms: int, old_revision: int, *, awaits_shutdown: bool
) -> list[Wait]:
    """Count the keys that have waited long, by reason, and add the limits that stop the reader.

    The events up to `old_revision` were written at least `LONG_MS` ago.
    """
    found: defaultdict[str, list[int]] = defaultdict(list)
    of_ready = _reason_of_ready(work, now_ms)
    limits: set[str] = set()
    for partition in work.partitions.values():
        for key in partition.queues.values():
            hold = work.outcomes.held.by_key.get(key)
            first = key.events[0] if hold is None else hold.cause
            # The retry of a hook on keys has the revision of its failed event.
            is_old = first.revision <= old_revision and (not first.retry or _is_long(key, now_ms))
            if awaits_shutdown and key.running:
                found["shutdown"].append(first.revision)
            elif hold is None and retry.is_stuck(first, work.definition):
                found[STUCK].append(first.revision)
            elif hold is None and first.is_call and work.scheduler.overload.affects(first):
                found["overload"].append(first.revision)
            elif is_old:
                found[_reason_of(key, now_ms) or of_ready].append(first.revision)
        if shelf := partition.shelf.keys:
            # It counts its keys, because there may be too many to visit.
            stuck = partition.shelf.stuck
            found[STUCK] += [partition.shelf.oldest()] * stuck
            found[KeyState.RETRY] += [partition.shelf.oldest()] * (len(shelf) - stuck)
        if limit := reading_limit(work, partition):
            limits.add(limit)
    if work.finished and work.finished[0].revision <= old_revision and not found:
        found[KeyState.COMMIT] += {i.key: i.revision for i in reversed(work.finished)}.values()
    waits = [
        Wait(str(reason), len(each), min(each)) for reason, each in sorted(found.items()) if each
    ]
    return waits and waits + [Wait(limit, 0, None) for limit in sorted(limits)]


def _is_long(key: KeyQueue, now_ms: int) -> bool:
    return key.state is not KeyState.READY and now_ms - key.since_ms >= LONG_MS


def _reason_of(key: KeyQueue, now_ms: int) -> str | None:
    """Return a key's own reason. One that is repeating keeps it during its further attempts."""
    if key.held_for is not None or key.state not in (KeyState.READY, KeyState.ACTIVE):
        return key.held_for or key.state
    first = key.events[0]
    if first.attempt > max(1, first.retry) or first.failed_probes:
        return KeyState.RETRY
    if first.conflict is not None:
        return KeyState.CONFLICT
    if key.state is KeyState.READY:
        return None
    if not key.is_repeating and _is_long(key, now_ms):
        return "attempt"
    return "backlog" if len(key.events) > 1 else None


def _reason_of_ready(work: HandlerWork, now_ms: int) -> str:
    if (hold := work.handler_hold(now_ms)) is not None:
        return hold
    if work.awaits_checkpoint:
        return KeyState.COMMIT
    return "concurrency" if work.running >= work.definition.concurrency else "turn"


def reading_limit(work: HandlerWork, partition: PartitionWork) -> str | None:
    """Return the limit that keeps a partition from being read, if there is one."""
    return (
        None if partition.is_quiet or partition.is_former else work.buffer.reached_limit(partition)
    )


def is_stalled(work: HandlerWork, partition: PartitionWork) -> bool:
    """Return whether a partition is not read until a snooze ends."""
    if not work.scheduler.waiting.get(KeyState.SNOOZE) or not reading_limit(work, partition):
        return False
    full = [partition]
    if partition.reading:
        full = [each for each in work.partitions.values() if each.reading]
    elif partition in to_fold(work):
        return False
    states = {key.state for each in full for key in each.queues.values()}
    return states - {KeyState.RETRY} == {KeyState.SNOOZE}


def has_stall(work: HandlerWork) -> bool:
    """Return whether any partition is stalled."""
    has_snoozed = bool(work.scheduler.waiting.get(KeyState.SNOOZE))
    return has_snoozed and any(is_stalled(work, each) for each in work.partitions.values())
