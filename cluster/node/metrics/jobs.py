"""Metrics of queues, schedules and webhooks, from this node's applied state."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from heapq import nlargest
from operator import itemgetter
from typing import Any, Final

import apsw

from cluster.node.metrics.groups import GROUPS_SHOWN_MAX, OTHERS, WORST_SHOWN_MAX, Values
from hooks.configuration.definition import group_name
from pubsub.group_state import job_tables as tables
from pubsub.jobs import queues

NAMES: Final = (
    "tremula_queue_jobs",
    "tremula_queue_oldest_seconds",
    "tremula_queue_workers",
    "tremula_queue_paused",
    "tremula_schedule_fired_total",
    "tremula_schedule_skipped_total",
    "tremula_schedule_failures",
    "tremula_schedule_paused",
    "tremula_schedule_overdue_seconds",
    "tremula_webhook_disabled",
    "tremula_webhook_failing_seconds",
)
# `(others)` shows the sum of these metrics, and the maximum of the rest.
_SUMMED: Final = (
    "tremula_queue_jobs",
    "tremula_queue_workers",
    "tremula_schedule_fired_total",
    "tremula_schedule_skipped_total",
)

Sample = tuple[str, tuple[str, ...], float]
"""A metric, its labels and its value."""


def collect(connection: apsw.Connection, wall_ms: int, elapsed_ms: int) -> dict[str, Values]:
    """Return every metric."""
    found: dict[str, Values] = {metric: {} for metric in NAMES}
    for metric, labels, value in (
        *_queues(connection, wall_ms),
        *_schedules(connection, wall_ms),
        *_webhooks(connection, elapsed_ms),
    ):
        known = found[metric].get(labels, 0)
        found[metric][labels] = known + value if metric in _SUMMED else max(known, value)
    return found


def _label(position: int, name: str) -> str:
    return name if position < GROUPS_SHOWN_MAX else OTHERS


def _queues(connection: apsw.Connection, wall_ms: int) -> Iterator[Sample]:
    found: list[dict[str, Any]] = []
    while page := queues.listing(connection, found[-1]["queue"] if found else ""):
        found += page
    for position, queue in enumerate(found):
        label = _label(position, queue["queue"])
        backlog = tables.backlog_of(connection, queue["queue"], wall_ms)
        counts = {
            "scheduled": queue["waiting"] - backlog.ready - backlog.held,
            "ready": backlog.ready, "held": backlog.held,
            "running": queue["running"], "dead": queue["dead"],
        }  # fmt: skip
        for state, count in counts.items():
            yield "tremula_queue_jobs", (label, state), count
        yield "tremula_queue_oldest_seconds", (label,), backlog.oldest_ms / 1000
        yield "tremula_queue_workers", (label,), queue["workers"]
        yield "tremula_queue_paused", (label,), int(queue["paused"])


def _schedules(connection: apsw.Connection, wall_ms: int) -> Iterator[Sample]:
    rows: Iterable[Any] = connection.execute(
        "SELECT name, fired, skipped, failures, is_paused, coalesce(due_ms, ?) FROM schedules"
        " ORDER BY name",
        (wall_ms,),
    )
    for position, (name, fired, skipped, failures, is_paused, due_ms) in enumerate(rows):
        labels = (_label(position, name),)
        yield "tremula_schedule_fired_total", labels, fired
        yield "tremula_schedule_skipped_total", labels, skipped
        yield "tremula_schedule_failures", labels, failures
        yield "tremula_schedule_paused", labels, is_paused
        yield "tremula_schedule_overdue_seconds", labels, max(0, wall_ms - due_ms) / 1000


def _webhooks(connection: apsw.Connection, elapsed_ms: int) -> Iterator[Sample]:
    """Beyond the first ones, those that are disabled or have failed longest keep their series.

    A webhook from a file is not registered as one, so it is known by its delivery attempts.
    """
    rows: list[Any] = connection.execute(
        "SELECT h.name, NOT enabled, max(0, ?1 - coalesce(since_ms, ?1)) / 1000.0 FROM hooks AS h"
        " LEFT JOIN failing_handlers USING(name) WHERE NOT removed"
        " AND (h.name IN (SELECT id FROM endpoints)"
        " OR EXISTS(SELECT 1 FROM deliveries WHERE handler = h.name)) ORDER BY 1",
        (elapsed_ms,),
    ).fetchall()
    first, rest = rows[:GROUPS_SHOWN_MAX], rows[GROUPS_SHOWN_MAX:]
    for at, metric in enumerate(("tremula_webhook_disabled", "tremula_webhook_failing_seconds"), 1):
        worst = nlargest(WORST_SHOWN_MAX + 1, filter(itemgetter(at), rest), key=itemgetter(at))
        for row in (*first, *worst[:WORST_SHOWN_MAX]):
            yield metric, (row[0], group_name(row[0])), row[at]
        if rest:
            yield metric, (OTHERS, OTHERS), worst[-1][at] if len(worst) > WORST_SHOWN_MAX else 0
