"""Connect job queues to a node when it starts.

`PLUGIN` registers their permissions, and the leader's timer for jobs that become due. `_collect`
reads the metrics of queues from the state, and `_publish_statistics` adds those of attempts.
`_install` adds `open_jobs`, with which the node's own handlers work on a queue like any other
worker.
"""

from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, Final

import apsw
import trio

from cluster.core.metrics.registry import Counts, Sampled, Samples
from cluster.core.node.metrics.backlogs import Sample
from cluster.core.node.metrics.groups import label_at
from cluster.core.node.node import Node
from cluster.core.node.plugin import NodePlugin
from cluster.core.node.timers import LeaderTimer
from cluster.core.system.findings import Finding
from cluster.features.jobs.node_worker import LocalRequests
from cluster.features.jobs.permissions import RULES
from pubsub.group_state import job_retention
from pubsub.group_state import job_tables as tables
from pubsub.job_statistics import BOUNDS_MS, AttemptStatistics, Durations
from pubsub.jobs import changes, lost_workers, queues
from tremula.client.api.jobs.consumer import Jobs
from tremula.values.units import format_size

_ID_SHARE_MAX: Final = 0.8  # of the budget
_METRICS: Final = {
    "tremula_queue_jobs": Sampled(
        "Jobs by state: scheduled, ready, held, running or dead.",
        ("queue", "state"),
        is_summed=True,
    ),
    "tremula_queue_oldest_seconds": Sampled(
        "Longest wait of a ready or held job, without its delay or backoff; 0 if there is none.",
        ("queue",),
    ),
    "tremula_queue_workers": Sampled("Workers of the queue.", ("queue",), is_summed=True),
    "tremula_queue_paused": Sampled("1 while the queue is paused.", ("queue",)),
    "tremula_job_wait_seconds": Sampled(
        "Time from when a job was due until a worker leased it.",
        ("queue", "name"),
        is_histogram=True,
    ),
    "tremula_job_run_seconds": Sampled(
        "Time from the lease of a job until it completed or failed.",
        ("queue", "name"),
        is_histogram=True,
    ),
    "tremula_job_failures_total": Sampled(
        "Attempts that failed or lost their worker.", ("queue", "name")
    ),
    "tremula_job_dead_total": Sampled("Jobs that became dead letters.", ("queue", "name")),
    "tremula_run_ignored_starts_total": Sampled(
        "Starts that were dropped, because a run has their id.", ("queue", "name")
    ),
}


def _collect(connection: apsw.Connection, wall_ms: int, elapsed_ms: int) -> Iterator[Sample]:
    found: list[dict[str, Any]] = []
    while page := queues.listing(connection, found[-1]["queue"] if found else ""):
        found += page
    for position, queue in enumerate(found):
        label = label_at(position, queue["queue"])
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


def _publish_statistics(node: Node) -> None:
    def sample(metric: str, value_of: Callable[[AttemptStatistics], float | Counts]) -> None:
        def values() -> Samples:
            series = node.machine.job_statistics.series
            return {labels: value_of(each) for labels, each in series.items()}

        node.metrics.sample(metric, values)

    sample("tremula_job_wait_seconds", lambda series: _in_seconds(series.waits))
    sample("tremula_job_run_seconds", lambda series: _in_seconds(series.runs))
    sample("tremula_job_failures_total", lambda series: series.failures)
    sample("tremula_job_dead_total", lambda series: series.dead)
    sample("tremula_run_ignored_starts_total", lambda series: series.ignored_starts)


def _in_seconds(durations: Durations) -> Counts:
    bounds = [bound_ms / 1000 for bound_ms in BOUNDS_MS]
    return Counts(bounds, durations.counts, durations.total_ms / 1000)


def _budget_findings(node: Node) -> Iterator[Finding]:
    """Warn before the ids leave no room for details, and outgrow the budget."""
    budget = job_retention.load_budget(node.machine.connection)
    if budget.id_bytes > budget.bytes_max * _ID_SHARE_MAX:
        text = (
            f"the ids of finished jobs and runs take {format_size(budget.id_bytes)} of a budget of"
            f" {format_size(budget.bytes_max)}. Little is left for their details, and reserved ids"
            " are kept even beyond it"
        )
        remedy = "cluster retention jobs --max-bytes SIZE, or shorten the `keep` of busy functions"
        yield Finding("retention", "warning", text, remedy)


def _install(node: Node) -> None:
    def open_jobs(queue: str, concurrency: int, nursery: trio.Nursery) -> Jobs:
        assert node.server is not None, "the node has a state"
        fetches = node.server.fetches
        requests = LocalRequests(node.replica, node.client, fetches, node.random, nursery)
        worker = f"{node.name}/{node.random.getrandbits(48):012x}"
        return Jobs(requests, queue, worker, concurrency=concurrency)

    _publish_statistics(node)
    node.checks.append(partial(_budget_findings, node))
    node.hooks.open_jobs = open_jobs


PLUGIN: Final = NodePlugin(
    access=RULES,
    timers=[
        LeaderTimer("job.due", changes.next_due, True),
        LeaderTimer("job.suspect", lost_workers.next_due, False),
    ],
    metrics=_METRICS,
    collect=_collect,
    install=_install,
)
