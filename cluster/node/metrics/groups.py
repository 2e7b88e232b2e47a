"""Metrics of the consumer groups, from this node's applied state.

One pass over all groups serves all metrics of a scrape. To bound the labels, groups after the first
`GROUPS_SHOWN_MAX` by name are combined into one series, `(others)`.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final

import apsw

from cluster.storage.backlogs import CountBacklog, group_backlog
from pubsub import groups
from pubsub.consumer_groups import sleeping
from pubsub.consumer_groups.group_settings import is_stopped_sql
from pubsub.consumer_groups.group_tables import ASLEEP
from pubsub.jobs import tables
from pubsub.jobs.options import QUEUE_PREFIX

GROUPS_SHOWN_MAX: Final = 200
OTHERS: Final = "(others)"
NAMES: Final = (
    "tremula_group_members",
    "tremula_group_partitions_owned",
    "tremula_group_lag_events",
    "tremula_group_dead_letters",
    "tremula_group_in_flight",
    "tremula_group_waiting",
    "tremula_group_oldest_seconds",
    "tremula_group_completed_total",
    "tremula_group_lost_total",
    "tremula_group_paused",
)
# Combined groups show the maximum of these metrics, and the sum of all others.
_LARGEST: Final = (
    "tremula_group_lag_events",
    "tremula_group_oldest_seconds",
    "tremula_group_paused",
)

Values = dict[tuple[str, ...], float]


def collect(
    connection: apsw.Connection, node_name: str, count_backlog: CountBacklog, now_ms: int
) -> dict[str, Values]:
    """Return every metric of every group."""
    found: dict[str, Values] = {metric: {} for metric in NAMES}
    owned = _count_owned(connection, node_name)
    shown = groups.names(connection, limit=GROUPS_SHOWN_MAX)
    others = {*groups.patterns(connection), *sleeping.awake(connection)}.difference(shown)
    if len(shown) == GROUPS_SHOWN_MAX and (totals := _sleeping_totals(connection, shown[-1])):
        for metric in NAMES:
            found[metric][OTHERS,] = totals.get(metric, 0)
    for position, name in enumerate((*shown, *sorted(others))):
        described = groups.describe(connection, name, slowest_only=True)
        assert described is not None, "the connection reads one snapshot"
        label = (name if position < GROUPS_SHOWN_MAX else OTHERS,)
        lag, oldest_s = _backlog(connection, described, count_backlog, now_ms)
        measured = _group_values(described, owned.get(name, 0), lag, oldest_s)
        for metric, value in measured.items():
            known = found[metric].get(label, 0)
            found[metric][label] = max(known, value) if metric in _LARGEST else known + value
    return found


def _sleeping_totals(connection: apsw.Connection, after: str) -> dict[str, float]:
    """Return the combined metrics of the sleeping groups after a name, or {} if there are none."""
    count, *totals = connection.execute(
        f"SELECT count(*), sum(dead_held), sum(completed), total(events),"
        f" max({is_stopped_sql('id')})"
        " FROM group_sleepers CROSS JOIN consumer_groups ON id = group_id"
        f" LEFT JOIN group_losses USING(group_id) WHERE state = {ASLEEP} AND name > ?",
        (after,),
    ).get
    metrics = ("dead_letters", "completed_total", "lost_total", "paused")
    return (
        dict(zip((f"tremula_group_{each}" for each in metrics), totals, strict=True))
        if count
        else {}
    )


def _backlog(
    connection: apsw.Connection, described: dict[str, Any], count_backlog: CountBacklog, now_ms: int
) -> tuple[int, float]:
    """Return a group's lag and the age of its oldest event. A queue's events are its due jobs."""
    if tables.is_queue(connection, described["name"]):
        jobs = tables.backlog_of(connection, described["name"].removeprefix(QUEUE_PREFIX), now_ms)
        return jobs.ready + jobs.held, jobs.oldest_ms / 1000
    waiting = group_backlog(count_backlog, described)
    return waiting.events, age_s(connection, waiting.oldest, now_ms)


def _count_owned(connection: apsw.Connection, node_name: str) -> dict[str, int]:
    """Count the partitions that the node's members own, by group."""
    rows: Iterable[Any] = connection.execute(
        "SELECT name, count(*) FROM group_partitions JOIN consumer_groups ON id = group_id"
        " WHERE substr(owner, 1, length(?1)) = ?1 GROUP BY group_id",
        (f"{node_name}/",),
    )
    return dict(rows)


def _group_values(
    described: dict[str, Any], owned: int, lag: int, oldest_s: float
) -> dict[str, float]:
    competing = described.get("competing") or {}
    return {
        "tremula_group_members": len(described["members"]),
        "tremula_group_partitions_owned": owned,
        "tremula_group_lag_events": lag,
        "tremula_group_dead_letters": described["dead_held"],
        "tremula_group_in_flight": competing.get("in_flight", 0),
        "tremula_group_waiting": competing.get("waiting", 0),
        "tremula_group_oldest_seconds": oldest_s,
        "tremula_group_completed_total": described["completed"],
        "tremula_group_lost_total": described["lost"],
        "tremula_group_paused": int(described["paused"] or described["held"]),
    }


def age_s(connection: apsw.Connection, revision: int | None, now_ms: int) -> float:
    """Return how long ago the event of a revision was applied, by the cluster's clock."""
    if revision is None:
        return 0.0
    wall_ms = connection.execute(
        "SELECT wall_ms FROM event_batches WHERE first_revision <= ?"
        " ORDER BY first_revision DESC LIMIT 1",
        (revision,),
    ).get
    return 0.0 if wall_ms is None else max(0, now_ms - int(wall_ms)) / 1000
