"""Workflows on a node: permissions, the timer and metrics."""

from collections.abc import Iterator
from typing import Final

import apsw

from cluster.core.metrics.registry import Sampled
from cluster.core.node.metrics.backlogs import Sample
from cluster.core.node.metrics.groups import label_at
from cluster.core.node.plugin import NodePlugin
from cluster.core.node.timers import LeaderTimer
from cluster.features.workflows import background
from cluster.features.workflows.permissions import RULES
from pubsub.group_state.job_tables import IS_SUSPENDED
from tremula.jobs.validation import QUEUE_PREFIX

_METRICS: Final = {
    name: Sampled(description, ("queue",), is_summed=True)
    for name, description in (
        ("tremula_workflow_waiting_runs", "Suspended runs. Their jobs count as scheduled."),
        ("tremula_workflow_journal_entries", "Journal entries of the runs that are kept."),
        ("tremula_workflow_journal_bytes", "The size of those entries."),
        ("tremula_workflow_buffered_signals", "Signals that those runs have not received."),
    )
}


def _collect(connection: apsw.Connection, wall_ms: int, elapsed_ms: int) -> Iterator[Sample]:
    rows = connection.execute(
        f"SELECT g.name, sum({IS_SUSPENDED}), sum(next_number - first_number),"
        " sum(r.size_bytes), sum((SELECT count(*) FROM workflow_signals WHERE run = r.id))"
        " FROM workflow_runs AS r CROSS JOIN jobs USING(id)"
        " CROSS JOIN consumer_groups AS g ON g.id = group_id GROUP BY 1 ORDER BY 1"
    )
    for position, (group, *values) in enumerate(rows):
        for name, value in zip(_METRICS, values, strict=True):
            yield name, (label_at(position, group.removeprefix(QUEUE_PREFIX)),), value


PLUGIN: Final = NodePlugin(
    access=RULES,
    timers=[LeaderTimer("workflow.due", background.next_due, True)],
    metrics=_METRICS,
    collect=_collect,
)
