"""Metrics of the consumer groups, from this node's applied state.

One pass over the groups serves all metrics of a scrape. To bound the labels, only the first
`GROUPS_SHOWN_MAX` groups get series of their own, and the rest are combined into `(others)`. So
that alerts can still name them, the handlers with the most dead letters or the oldest events keep
their own series of those two metrics.

There may be thousands of webhooks, whose groups *sleep* while they have no events. They are listed
after all other groups, which are called *resident*. A *floor* is a group's position in the log.
"""

import json
from collections.abc import Iterable
from heapq import nlargest
from typing import Any, Final

import apsw

from cluster.core.metrics.registry import CORE_METRICS
from cluster.core.server.backlogs import CountBacklog, events_of
from hooks.configuration.definition import group_name, handler_of
from pubsub import group_reads
from pubsub.consumer_groups import sleeping
from pubsub.group_state import job_tables as tables
from pubsub.group_state.group_settings import is_stopped_sql
from pubsub.group_state.group_tables import ASLEEP, load_group
from tremula.jobs.validation import QUEUE_PREFIX
from tremula.requests.features import load_plugins

GROUPS_SHOWN_MAX: Final = 200
WORST_SHOWN_MAX: Final = 100
OTHERS: Final = "(others)"
NAMES: Final = tuple(name for name in CORE_METRICS if name.startswith("tremula_group_"))
_DEAD_LETTERS: Final = "tremula_group_dead_letters"
_OLDEST: Final = "tremula_group_oldest_seconds"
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
    """Return the values of each metric, by label.

    First measure the shown groups, the resident ones, and the webhooks that lag most, one by one.
    Then add the remaining webhooks with two queries. Finally, give the worst handlers their own
    series, and combine the rest into `(others)`.
    """
    found: dict[str, Values] = {metric: {} for metric in NAMES}
    owned = _count_owned(connection, node_name)
    resident = [*group_reads.patterns(connection)]
    shown = _shown(connection, resident)
    active = {*resident, *sleeping.awake(connection)}
    described_names = dict.fromkeys((*shown, *resident, *furthest_behind(connection)))
    # By metric and then by name, the values of the groups that have no series of their own.
    others: dict[str, dict[str, float]] = {metric: {} for metric in NAMES}
    for name in described_names:
        described = group_reads.describe(connection, name, slowest_only=True)
        assert described is not None, "the connection reads one snapshot"
        lag, oldest_s = _backlog(connection, described, count_backlog, now_ms)
        measured = _group_values(described, owned.get(name, 0), lag, oldest_s)
        measured["tremula_group_asleep"] = int(name not in active)
        for metric, value in measured.items():
            if name in shown:
                found[metric][name,] = value
            else:
                others[metric][name] = value
    _add_webhooks(connection, described_names, others)
    for name in owned.keys() - described_names:
        others["tremula_group_partitions_owned"][name] = owned[name]
    if any(others.values()):
        for metric in (_DEAD_LETTERS, _OLDEST):
            values = others[metric]
            of_handlers = (name for name in values if values[name] and handler_of(name))
            for name in nlargest(WORST_SHOWN_MAX, of_handlers, key=values.__getitem__):
                found[metric][name,] = values.pop(name)
        for metric, values in others.items():
            combine = max if metric in _LARGEST else sum
            found[metric][OTHERS,] = combine((0, *values.values()))
    return found


def _shown(connection: apsw.Connection, resident: list[str]) -> dict[str, None]:
    """Return the groups that have series of their own."""
    webhooks = map(group_name, stored_handlers(connection, GROUPS_SHOWN_MAX))
    existing = (name for name in webhooks if load_group(connection, name))
    return dict.fromkeys([*dict.fromkeys((*resident, *existing))][:GROUPS_SHOWN_MAX])


def furthest_behind(connection: apsw.Connection) -> list[str]:
    """Return the awake groups of webhooks with the lowest floors. Thousands may be awake, and
    counting all of their backlogs would take seconds."""
    rows = connection.execute(
        "SELECT name FROM group_sleepers AS s CROSS JOIN consumer_groups ON id = s.group_id"
        f" WHERE state > {ASLEEP} ORDER BY coalesce((SELECT min(floor) FROM group_partitions AS p"
        " WHERE p.group_id = id), s.revision), name LIMIT ?",
        (GROUPS_SHOWN_MAX,),
    )
    return [str(name) for (name,) in rows]


def _add_webhooks(
    connection: apsw.Connection, described: Iterable[str], others: dict[str, dict[str, float]]
) -> None:
    """Add the webhooks that were not described: their dead letters by name, the rest in sum."""
    rest = (
        "FROM group_sleepers CROSS JOIN consumer_groups ON id = group_id"
        " LEFT JOIN group_losses USING(group_id)"
        " WHERE name NOT IN (SELECT value FROM json_each(?))"
    )
    sums = {
        "asleep": f"sum(state = {ASLEEP})",
        "members": "sum((SELECT count(*) FROM group_members AS m WHERE m.group_id = id))",
        "completed_total": "sum(completed)",
        "lost_total": "total(events)",
        "paused": f"max({is_stopped_sql('id')})",
    }
    names = (json.dumps([*described]),)
    query = f"SELECT count(*), {', '.join(sums.values())} {rest}"
    count, *totals = connection.execute(query, names).get
    if count:
        for metric, total in zip(sums, totals, strict=True):
            others[f"tremula_group_{metric}"][OTHERS] = total
        rows: Any = connection.execute(f"SELECT name, dead_held {rest} AND dead_held", names)
        others[_DEAD_LETTERS].update(rows)


def _backlog(
    connection: apsw.Connection, described: dict[str, Any], count_backlog: CountBacklog, now_ms: int
) -> tuple[int, float]:
    """Return a group's lag and the age of its oldest event. A queue's events are its due jobs."""
    if tables.is_queue(connection, described["name"]):
        jobs = tables.backlog_of(connection, described["name"].removeprefix(QUEUE_PREFIX), now_ms)
        return jobs.ready + jobs.held, jobs.oldest_ms / 1000
    lag = events_of(connection, count_backlog, described["name"])
    return lag, age_s(connection, count_backlog(described["name"]).oldest, now_ms)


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


def label_at(position: int, name: str) -> str:
    """Return the label of the object at a position of its list."""
    return name if position < GROUPS_SHOWN_MAX else OTHERS


def stored_handlers(connection: apsw.Connection, limit: int) -> list[str]:
    """Return the first names of the handlers that features define in the state."""
    plugins = load_plugins("node_plugin")
    return [name for plugin in plugins for name in plugin.stored_handlers(connection, limit)]
