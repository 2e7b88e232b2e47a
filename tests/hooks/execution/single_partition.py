"""Step through the work of a handler that has one partition."""

from collections.abc import Sequence
from dataclasses import replace

from hooks.execution.events.partition import Item
from hooks.execution.work.handler_work import HandlerWork
from pubsub.group_reads import Assignment
from tests.hooks.workbench import TIGHT_LIMITS, definition, write_event
from tremula.runtime.api.delivery import to_delivery
from tremula.runtime.calls.outcomes import Failed, Succeeded

GROUP = "hook.h"
LIMITS = replace(TIGHT_LIMITS, unsettled_events_max=12)
FAILURE = Failed("planned")
MINE = Assignment(GROUP, 0, 1, 0, False)


def one_partition(**keys: object) -> HandlerWork:
    """Return the work of a handler that owns its only partition from the start of the log."""
    work = HandlerWork(definition(**{"partitions": 1, "concurrency": 9, **keys}), LIMITS, 1 << 20)
    work.assign([MINE], lambda _: ())
    return work


def read(work: HandlerWork, *events: tuple[int, str], now_ms: int = 0) -> None:
    """Offer events, given as (revision, key) pairs, and wake the handler at `now_ms`."""
    assert work.can_read(events[-1][0])
    for revision, key in events:
        work.offer(to_delivery(write_event(revision, key)))
    work.advance(events[-1][0])
    work.wake(now_ms)


def take(work: HandlerWork, now_ms: int = 0) -> list[int]:
    """Run everything that can start now, and return the revisions.

    Each attempt succeeds unless its item already has a failure.
    """
    revisions: list[int] = []
    for items in take_all(work, now_ms):
        revisions += [item.revision for item in items]
        work.end(items, items[0].failure or Succeeded(), now_ms, 0.0)
    return revisions


def take_all(work: HandlerWork, now_ms: int = 0) -> list[Sequence[Item]]:
    work.wake(now_ms)
    taken: list[Sequence[Item]] = []
    while items := work.take(now_ms):
        taken.append(items)
    return taken
