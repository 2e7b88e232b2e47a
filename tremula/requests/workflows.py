"""Requests for workflows. A run is started, awaited, cancelled and retried as a job."""

# mypy: disable-error-code="empty-body, untyped-decorator"

from __future__ import annotations

from typing import TYPE_CHECKING

from tremula.requests.row import ALL_EFFECTS, BOUNDED, GROWS, INTERNAL, MUTATION, PAGE, Request

if TYPE_CHECKING:
    from tremula.requests.types import workflows as t
    from tremula.requests.types.base import AfterId, Count, Done, Headers, Limit


@Request(
    "workflow.show",
    PAGE,
    "cluster.features.workflows.queries:timeline",
    "jobs.read queue",
    BOUNDED,
    also="moved job",
    redact="timeline",
)
def workflow_show(
    queue: str, run: t.RunId, after: AfterId | None = None, limit: Limit | None = None
) -> t.Timeline:
    """Describe a run, with the journal entries whose number is greater than `after`."""


@Request(
    "workflow.children",
    PAGE,
    "cluster.features.workflows.queries:children",
    "jobs.read queue",
    BOUNDED,
    also="moved job",
    redact="[child]",
)
def workflow_children(
    queue: str,
    run: t.RunId,
    number: Count,
    after: AfterId | None = None,
    limit: Limit | None = None,
) -> list[t.Child]:
    """List the children of a journal entry in order. Only an empty page is the last."""


@Request(
    "workflow.signal",
    MUTATION,
    "cluster.features.workflows.waits:signal",
    "jobs.submit queue",
    GROWS,
    since=11,
    effect=True,
    vetoed="job",
    wakes_fetches=True,
)
def workflow_signal(
    queue: str,
    name: str,
    payload: bytes,
    content_type: str | None,
    headers: Headers | None,
    run: t.RunId,
) -> int:
    """Send a signal, which is buffered until the run waits for it. Return the id of its job."""


@Request(
    "workflow.begin",
    MUTATION,
    "cluster.features.workflows.operations:begin",
    "group.work()",
    BOUNDED,
    since=11,
)
def workflow_begin(group: str, run: Count, token: Count) -> t.Begun:
    """Begin an attempt of a leased job as a run. Settling it as `later` with the longest delay
    then suspends it until one of its entries stops waiting."""


@Request(
    "workflow.step",
    MUTATION,
    "cluster.features.workflows.operations:step",
    "complete()",
    GROWS,
    since=11,
    nests="effects",
    vetoed=ALL_EFFECTS,
)
def workflow_step(
    group: str,
    run: Count,
    token: Count,
    effects: t.Units,
    name: str,
    is_cleanup: bool,
    took_ms: Count,
    result: str | None = None,
    error: str | None = None,
    retry_ms: Count | None = None,
) -> t.Recorded:
    """Record an attempt of a step with its effects. An error without `retry_ms` is final. A
    cancellation interrupts the step and discards its effects, unless `is_cleanup` is set."""


@Request(
    "workflow.wait",
    MUTATION,
    "cluster.features.workflows.waits:wait",
    "group.work()",
    GROWS,
    since=11,
    also="sources",
)
def workflow_wait(
    group: str,
    run: Count,
    token: Count,
    name: str,
    sources: list[t.Source],
    timeout_ms: Count | None = None,
) -> t.Recorded:
    """Record a wait for the first of some events and signals, or a sleep if there are none."""


@Request(
    "workflow.spawn",
    MUTATION,
    "cluster.features.workflows.operations:spawn",
    "complete()",
    GROWS,
    since=11,
    nests="effects",
    vetoed="job",
    also="children",
)
def workflow_spawn(
    group: str, run: Count, token: Count, effects: t.Units, name: str, first: Count, total: Count
) -> t.Recorded:
    """Start the next page of an entry's children, given as `job.submit` effects."""


@Request(
    "workflow.restart",
    MUTATION,
    "cluster.features.workflows.operations:restart",
    "complete()",
    GROWS,
    since=11,
    nests="effects",
    vetoed="job",
)
def workflow_restart(
    group: str, run: Count, token: Count, effects: t.Units, sources: list[t.Source]
) -> t.Recorded:
    """Replace a run's input with the payload of one `job.submit` effect, and its journal with an
    entry that says how far it has consumed `sources`."""


@Request(
    "workflow.abort",
    MUTATION,
    "cluster.features.workflows.operations:abort",
    "group.work()",
    BOUNDED,
    since=11,
)
def workflow_abort(group: str, run: Count, token: Count, names: list[str]) -> Done:
    """Name the failed entries that end a run, which `job.retry` repeats. Without any, a cancelled
    run has cleaned up. The worker then settles the job."""


@Request(
    "workflow.due",
    INTERNAL,
    "cluster.features.workflows.background:process_due",
    "",
    BOUNDED,
    since=11,
    wakes_fetches=True,
)
def workflow_due(steady_ms: Count) -> int:
    """Apply a slice of the wake-ups, timeouts, cancellations and deletions that are due."""
