"""Metrics of the consumer groups, from this node's applied state.

One pass over all groups serves all metrics of a scrape. To bound the labels, groups after the first
`GROUPS_SHOWN_MAX` by name are combined into one series, `(others)`.
"""

from __future__ import annotations

from functools import partial
from typing import Any, Final

from cluster.node.metrics.registry import NodeMetrics
from cluster.node.replica import Replica
from cluster.storage.backlogs import Ask, OpenIndex, counting, of_group
from pubsub import groups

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


def publish_group_metrics(metrics: NodeMetrics, replica: Replica) -> None:
    """Register the source of each group metric."""
    seen: list[tuple[int, dict[str, Values]]] = []

    def values(metric: str) -> Values:
        applied = replica.machine.applied_index
        if not seen or seen[0][0] != applied or metric == NAMES[0]:
            seen[:] = [(applied, collect(replica.machine, replica.name, replica.open_index))]
        return seen[0][1][metric]

    for metric in NAMES:
        metrics.sample(metric, partial(values, metric))


def collect(machine: Any, node_name: str, open_index: OpenIndex) -> dict[str, Values]:
    """Return every metric of every group. `machine` is the applied state."""
    with counting(machine.connection, open_index) as ask:
        return _collect(machine, node_name, ask)


def _collect(machine: Any, node_name: str, ask: Ask) -> dict[str, Values]:
    found: dict[str, Values] = {metric: {} for metric in NAMES}
    connection = machine.connection
    for position, name in enumerate(groups.names(connection)):
        described = groups.describe(connection, name)
        if described is None:
            continue
        label = (name if position < GROUPS_SHOWN_MAX else OTHERS,)
        for metric, value in _measured(described, machine, node_name, ask).items():
            known = found[metric].get(label, 0)
            found[metric][label] = max(known, value) if metric in _LARGEST else known + value
    return found


def _measured(
    described: dict[str, Any], machine: Any, node_name: str, ask: Ask
) -> dict[str, float]:
    waiting = of_group(ask, described)
    competing = described.get("competing") or {}
    owners = [partition["owner"] or "" for partition in described["partitions"]]
    return {
        "tremula_group_members": len(described["members"]),
        "tremula_group_partitions_owned": sum(
            owner.startswith(f"{node_name}/") for owner in owners
        ),
        "tremula_group_lag_events": waiting.events,
        "tremula_group_dead_letters": described["dead_held"],
        "tremula_group_in_flight": competing.get("in_flight", 0),
        "tremula_group_waiting": competing.get("waiting", 0),
        "tremula_group_oldest_seconds": age_s(machine, waiting.oldest, machine.wall_ms),
        "tremula_group_completed_total": described["completed"],
        "tremula_group_lost_total": described["lost"],
        "tremula_group_paused": int(described["paused"] or described["held"]),
    }


def age_s(machine: Any, revision: int | None, now_ms: int) -> float:
    """Return how long ago the event of a revision was applied, by the cluster's clock."""
    if revision is None:
        return 0.0
    wall_ms = machine.connection.execute(
        "SELECT wall_ms FROM event_batches WHERE first_revision <= ?"
        " ORDER BY first_revision DESC LIMIT 1",
        (revision,),
    ).get
    return 0.0 if wall_ms is None else max(0, now_ms - int(wall_ms)) / 1000
