"""Find events on which a handler on this node keeps failing.

This module does no I/O.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final, NamedTuple

from hooks.execution.service import HookService

FAILURES_MIN: Final = 5
"""With the default of three retries, an ordinary failure takes fewer attempts than this."""


class FailingEvent(NamedTuple):
    """A handler and the event on which it has failed most often."""

    handler: str
    revision: int
    failures: int
    error: str | None


def failing_events(service: HookService) -> Iterator[FailingEvent]:
    """Yield an entry for each handler with an in-flight event that keeps failing."""
    for work in (work for each in (service, *service.worker_services) for work in each.works):
        items = [item for partition in work.partitions.values() for item in partition.open.values()]
        worst = max(items, key=lambda item: item.attempt, default=None)
        if worst is None or worst.attempt <= FAILURES_MIN:
            continue
        name, revision = work.definition.name, worst.revision
        errors = (past.error for past in service.history.of(name) if revision in past.revisions)
        yield FailingEvent(name, revision, worst.attempt - 1, next(filter(None, errors), None))
