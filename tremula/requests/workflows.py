"""Requests for workflows. A run is started, awaited, cancelled and retried as a job.

A run's *journal* has an entry for each step, wait or set of child runs. The worker that has leased
the run's job writes the journal with the `@_from_worker` requests. Each of them names the queue's
consumer `group`, the `run`, and the fencing `token` of that lease.

Each empty function declares one request's arguments and result. `@Request` gives its name, how a
node serves it, its implementation, the grant that it needs (`"name()"` is a function that computes
it), and whether nearly full disks refuse it (GROWS) or not (BOUNDED). row.py explains the keywords.
"""

# mypy: disable-error-code="empty-body, untyped-decorator"

from __future__ import annotations

from typing import TYPE_CHECKING

from tremula.requests.row import (
    ALL_EFFECTS,
    BOUNDED,
    GROWS,
    INTERNAL,
    MUTATION,
    PAGE,
    QUERY,
    Request,
)

if TYPE_CHECKING:
    from tremula.requests.row import Growth
    from tremula.requests.types import workflows as t
    from tremula.requests.types.base import AfterId, Count, Done, Headers, Limit


def _from_worker(
    name: str,
    function: str,
    growth: Growth,
    *,
    vetoed: str = "",
    permission: str = "",
    also: str = "",
    since: int = 11,
    arguments_since: tuple[int, ...] = (),
    is_sent_once: bool = False,
) -> Request:
    """Return the row of an operation under a lease. Those that veto rules see carry effects."""
    return Request(
        name,
        MUTATION,
        f"cluster.features.workflows.{function}",
        permission or ("complete()" if vetoed else "group.work()"),
        growth,
        since=since,
        arguments_since=arguments_since,
        nests="effects" if vetoed else "",
        vetoed=vetoed,
        also=also,
        handles="run",
        is_sent_once=is_sent_once,
        is_urgent=True,
    )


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
    redact="children",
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
    "workflow.watch",
    QUERY,
    "cluster.features.workflows.watching:watch",
    "jobs.read queue",
    BOUNDED,
    also="moved job",
    gets_caller=True,
)
def workflow_watch(
    queue: str,
    run: Count,
    waiting: list[Count],
    is_cancelling: bool,
    timeout_ms: Count | None = None,
) -> bool:
    """Wait up to 2 seconds until a leased run is cancelled, or an entry stops waiting. `waiting`
    and `is_cancelling` are as `workflow.show` last had them. Return whether that may have news."""


@Request(
    "workflow.signal",
    MUTATION,
    "cluster.features.workflows.signals:signal",
    "jobs.submit queue",
    GROWS,
    since=11,
    effect=True,
    vetoed="job",
    wakes_fetches=True,
    arguments_since=(15,),
)
def workflow_signal(
    queue: str,
    name: str,
    payload: bytes,
    content_type: str | None,
    headers: Headers | None,
    run: t.RunId,
    optional: bool | None = None,
) -> int:
    """Send a signal, which is buffered until the run waits for it. Return the id of its job.
    With `optional`, return 0 instead of a rejection if the run has ended or does not exist."""


@_from_worker("workflow.begin", "operations:begin", BOUNDED)
def workflow_begin(group: str, run: Count, token: Count) -> t.Begun:
    """Begin an attempt of a leased job as a run. Settling it as `later` with the longest delay
    then suspends it until one of its entries stops waiting."""


@_from_worker(
    "workflow.step", "operations:step", GROWS, vetoed=ALL_EFFECTS, arguments_since=(12, 16)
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
    call: t.CallDetails | None = None,
    start: Count | None = None,
) -> t.Recorded:
    """Record an attempt of a step with its effects. An error without `retry_ms` is final. A
    cancellation interrupts the step and discards its effects, unless `is_cleanup` is set. A success
    keeps the live output of `start`, and all other output of the step is dropped."""


@_from_worker("workflow.wait", "waits:wait", GROWS, also="sources", arguments_since=(12, 12))
def workflow_wait(
    group: str,
    run: Count,
    token: Count,
    name: str,
    sources: list[t.Source],
    timeout_ms: Count | None = None,
    call: t.CallDetails | None = None,
    until_ms: Count | None = None,
) -> t.Recorded:
    """Record a wait for the first of some events and signals, or a sleep if there are none.
    `until_ms`, in milliseconds since 1970, replaces `timeout_ms`."""


@_from_worker(
    "workflow.spawn",
    "operations:spawn",
    GROWS,
    vetoed="job",
    also="children",
    is_sent_once=True,
    arguments_since=(12,),
)
def workflow_spawn(
    group: str,
    run: Count,
    token: Count,
    effects: t.Units,
    name: str,
    first: Count,
    total: Count,
    call: t.CallDetails | None = None,
) -> t.Recorded:
    """Start the next page of an entry's children, given as `job.submit` effects."""


@_from_worker(
    "workflow.call",
    "hook_calls:call",
    GROWS,
    vetoed="publish",
    permission="run.call()",
    since=15,
    is_sent_once=True,
)
def workflow_call(
    group: str, run: Count, token: Count, effects: t.Units, name: str, call: t.CallDetails
) -> t.Recorded:
    """Call a hook, given as one `hook.call` in `effects`. The entry gets the call's outcome, and
    the call can commit only while the entry waits. Without effects, an open entry fails."""


@_from_worker("workflow.restart", "operations:restart", GROWS, vetoed="job", is_sent_once=True)
def workflow_restart(
    group: str, run: Count, token: Count, effects: t.Units, sources: list[t.Source]
) -> t.Recorded:
    """Replace a run's input with the payload of one `job.submit` effect, and its journal with an
    entry that says how far it has consumed `sources`."""


@_from_worker("workflow.abort", "retries:abort", BOUNDED, arguments_since=(12, 16))
def workflow_abort(
    group: str,
    run: Count,
    token: Count,
    names: list[str],
    is_compensated: bool | None = None,
    needs_force: bool | None = None,
) -> Done:
    """Name the failed entries that end a run, which `job.retry` repeats unless they were
    compensated. With `needs_force`, only a forced retry continues the run. With neither, a
    cancelled run has cleaned up. The worker then settles the job."""


@_from_worker("workflow.cleanup", "operations:cleanup", GROWS, since=16)
def workflow_cleanup(
    group: str, run: Count, token: Count, name: str, kind: str, call: t.CallDetails
) -> t.Recorded:
    """Record that a step, a call or children are about to start under an exception that the
    journal does not explain. A new entry is `ready`."""


@_from_worker("workflow.interrupt", "withdrawal:interrupt", GROWS, since=12, is_sent_once=True)
def workflow_interrupt(
    group: str,
    run: Count,
    token: Count,
    name: str,
    kind: str,
    took_ms: Count | None,
    after_ms: Count,
    call: t.CallDetails,
) -> t.Recorded:
    """Record that a call's task was cancelled `after_ms` into the job's attempt. `took_ms` is null
    unless a step was running. Children are cancelled, and a signal goes to the next wait."""


@_from_worker("workflow.withdraw", "withdrawal:withdraw", BOUNDED, since=12)
def workflow_withdraw(group: str, run: Count, token: Count, name: str) -> bool:
    """Stop a wait or a call until it is recorded again. A signal that it has taken goes to the next
    wait. Return False unless it was waiting, or is a completed wait."""


@_from_worker("workflow.rename", "withdrawal:rename", BOUNDED, since=12)
def workflow_rename(group: str, run: Count, token: Count, name: str, new_name: str) -> bool:
    """Pass the entry of a wait that a deploy has removed to the wait that replaces it.
    Return False if there is no such wait, or the new name is taken."""


@_from_worker("workflow.note", "operations:note", GROWS, since=12, arguments_since=(16,))
def workflow_note(
    group: str,
    run: Count,
    token: Count,
    receipts: t.Receipts,
    warnings: list[tuple[str, str]],
    status: str | None = None,
    deadline_ms: Count | None = None,
    swallowed: list[tuple[Count, Count]] | None = None,
) -> Done:
    """Record received outcomes and warnings by the name of their entry, the run's status as JSON,
    a deadline for a run that was started without one, and `swallowed_at` by an entry's number."""


@_from_worker("workflow.tag", "tags:add", GROWS, since=16)
def workflow_tag(group: str, run: Count, token: Count, tags: list[str]) -> Done:
    """Add tags to a run's job: all of them, or none if it would have too many."""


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
