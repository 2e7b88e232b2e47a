"""Find events on which a handler on this node keeps failing.

This module does no I/O.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final, NamedTuple

from hooks.execution.events.partition import Item
from hooks.execution.service import HookService

FAILURES_MIN: Final = 5
"""With the default of three retries, an ordinary failure takes fewer attempts than this."""


class FailingEvent(NamedTuple):
    """A handler and the event on which it has failed most often."""

    handler: str
    revision: int
    failures: int
    error: str | None
    remedy: str


def failing_events(service: HookService) -> Iterator[FailingEvent]:
    """Yield an entry for each handler with an in-flight event that keeps failing."""
    for work in (work for each in (service, *service.worker_services) for work in each.works):
        items = [item for partition in work.partitions.values() for item in partition.open.values()]
        worst = max(items, key=_count_failures, default=None)
        if worst is None or _count_failures(worst) < FAILURES_MIN:
            continue
        name, revision = work.definition.name, worst.revision
        errors = (past.error for past in service.history.of(name) if revision in past.revisions)
        error = next(filter(None, errors), None)
        remedy = f"cluster hook history {name}"
        if worst.failed_probes:
            # If every waiting key begins with a bad event, that looks exactly like an outage.
            group = work.definition.group_of(service.port.node)
            remedy += (
                "; while the breaker is open, the event is retried without limit. If the event"
                f" itself is at fault: cluster group skip {group} {revision}"
            )
        yield FailingEvent(name, revision, _count_failures(worst), error, remedy)


def _count_failures(item: Item) -> int:
    return item.attempt - 1 + item.failed_probes
