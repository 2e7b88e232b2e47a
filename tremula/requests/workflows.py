"""Requests for workflows. A run is started, awaited, cancelled and retried as a job."""

# mypy: disable-error-code="empty-body, untyped-decorator"

from __future__ import annotations

from typing import TYPE_CHECKING

from tremula.requests.row import ALL_EFFECTS, BOUNDED, GROWS, INTERNAL, MUTATION, PAGE, Request

if TYPE_CHECKING:
    from tremula.requests.row import Growth
    from tremula.requests.types import workflows as t
    from tremula.requests.types.base import AfterId, Count, Done, Headers, Limit


def _from_worker(
    name: str, function: str, growth: Growth, vetoed: str = "", also: str = ""
) -> Request:
    """Return the row of an operation under a lease. Those that veto rules see carry effects."""
    permission, nests = ("complete()", "effects") if vetoed else ("group.work()", "")
    columns = (name, MUTATION, f"cluster.features.workflows.{function}", permission, growth)
    return Request(*columns, since=11, nests=nests, vetoed=vetoed, also=also)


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


@_from_worker("workflow.begin", "operations:begin", BOUNDED)
def workflow_begin(group: str, run: Count, token: Count) -> t.Begun:
    """Begin an attempt of a leased job as a run. Settling it as `later` with the longest delay
    then suspends it until one of its entries stops waiting."""


@_from_worker("workflow.step", "operations:step", GROWS, vetoed=ALL_EFFECTS)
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


@_from_worker("workflow.wait", "waits:wait", GROWS, also="sources")
def workflow_wait(
    group: str,
    run: Count,
    token: Count,
    name: str,
    sources: list[t.Source],
    timeout_ms: Count | None = None,
) -> t.Recorded:
    """Record a wait for the first of some events and signals, or a sleep if there are none."""


@_from_worker("workflow.spawn", "operations:spawn", GROWS, vetoed="job", also="children")
def workflow_spawn(
    group: str, run: Count, token: Count, effects: t.Units, name: str, first: Count, total: Count
) -> t.Recorded:
    """Start the next page of an entry's children, given as `job.submit` effects."""


@_from_worker("workflow.restart", "operations:restart", GROWS, vetoed="job")
def workflow_restart(
    group: str, run: Count, token: Count, effects: t.Units, sources: list[t.Source]
) -> t.Recorded:
    """Replace a run's input with the payload of one `job.submit` effect, and its journal with an
    entry that says how far it has consumed `sources`."""


@_from_worker("workflow.abort", "operations:abort", BOUNDED)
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
