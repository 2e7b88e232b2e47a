"""Requests for jobs and queues.

Each empty function declares one request's arguments and result. `@Request` gives its name, how a
node serves it, its implementation, the grant that it needs (`"name()"` is a function that computes
it), and whether nearly full disks refuse it (GROWS) or not (BOUNDED).

row.py explains all keywords. The main ones here are:

- `since`: the version of the log format that introduced the operation.
- `effect`: a handler may return the request, to be committed with its event.
- `vetoed`: the kinds of veto rules that may refuse the request.
- `wakes_fetches`: the operation may give waiting consumers something to fetch.
- `also`: a rule for further grants, such as reading the events that the request affects.
- `redact`: a rule that hides what the caller may not read; `[name]` applies to each row.
"""

# mypy: disable-error-code="empty-body, untyped-decorator"
from __future__ import annotations

from typing import TYPE_CHECKING

from tremula.requests.row import (
    BOUNDED,
    GROWS,
    INTERNAL,
    MUTATION,
    PAGE,
    QUERY,
    READ,
    SEARCH,
    Request,
)

if TYPE_CHECKING:
    from tremula.requests.types import jobs as t
    from tremula.requests.types.base import (
        AfterId,
        AfterName,
        Count,
        Done,
        Headers,
        Level,
        Limit,
        Search,
    )


@Request(
    "job.submit",
    MUTATION,
    "cluster.features.jobs.operations:submit",
    "jobs.submit queue",
    GROWS,
    since=7,
    effect=True,
    vetoed="job",
)
def job_submit(
    queue: str,
    name: str,
    payload: bytes,
    content_type: str | None = None,
    headers: Headers | None = None,
    options: t.JobOptions | None = None,
) -> tuple[int, bool]:
    """Submit a job. Return its id, and whether it is new. For `unique` without a key, clients
    derive `unique_key` from the name, a colon and the first 32 hex digits of the payload's SHA-256.
    A JSON object or array is hashed as UTF-8 without whitespace or optional escapes, with names
    sorted by code point, and numbers without exponents or trailing fractional zeros. A key from the
    exact bytes also matches. The job gets the other options of its definition, except those that
    are null or would conflict with the given ones. With `no_defaults`, it gets none."""


@Request(
    "job.define",
    MUTATION,
    "cluster.features.jobs.definitions:define",
    "jobs.work queue",
    GROWS,
    since=13,
    wakes_fetches=True,
    vetoed="job",
    also="job schedules",
    arguments_since=(16,),
)
def job_define(
    queue: str,
    member: str,
    functions: list[t.JobFunction],
    program: str | None = None,
    queues: list[str] | None = None,
    renames: dict[str, tuple[str, str] | None] | None = None,
) -> dict[str, str]:
    """Register all functions of a member of the queue's group, until it leaves. Return the names
    that another owner has defined differently, each with that owner. Schedules also need
    `jobs.submit`. `program` names the worker across deploys, and `queues` are all that it serves:
    its schedules in other queues end once no worker of the caller runs there. `renames` has the
    former queue and name of each function, or nil to keep its link, and needs `jobs.work` for
    those queues."""


@Request(
    "job.heartbeat",
    MUTATION,
    "pubsub.jobs.lost_workers:heartbeat",
    "jobs.work queue",
    BOUNDED,
    since=16,
    is_urgent=True,
)
def job_heartbeat(
    queue: str, member: str, functions: dict[str, bool] | None = None
) -> list[tuple[int, int]]:
    """Show that a worker is alive. `functions` says which of its job names or patterns have
    `overlap`, for its later fetches. Those jobs go to other workers 1.5 s after its last heartbeat
    or fetch. Return the id and the token of each job that it has lost in that way."""


@Request(
    "job.suspect",
    INTERNAL,
    "pubsub.jobs.lost_workers:suspect",
    "",
    BOUNDED,
    since=16,
    wakes_fetches=True,
)
def job_suspect(up_to_elapsed_ms: Count) -> int:
    """Release the jobs with `overlap` of a silent worker, and return their number."""


@Request(
    "job.worker_ended",
    MUTATION,
    "pubsub.jobs.lost_workers:end_worker",
    "jobs.work queue",
    BOUNDED,
    since=16,
    wakes_fetches=True,
    is_urgent=True,
)
def job_worker_ended(queue: str, member: str) -> bool:
    """Remove a worker whose code has certainly ended, and return whether the queue had it. Its jobs
    count a loss. After their first, those with the default backoff are ready immediately."""


@Request(
    "job.give_back",
    MUTATION,
    "pubsub.jobs.lost_workers:give_back",
    "jobs.work queue",
    BOUNDED,
    since=16,
    wakes_fetches=True,
)
def job_give_back(queue: str, member: str, token: Count, ids: list[Count], delay_ms: Count) -> int:
    """Postpone up to 50 leased jobs that have not started, and return how many were still leased.
    Unlike the verdict `later`, this also returns their share of each `rate`."""


@Request("job.set_budget", MUTATION, "pubsub.jobs.trimming:set_budget", "admin", BOUNDED, since=16)
def job_set_budget(bytes_max: Count | None) -> Done:
    """Set the budget for the finished jobs and runs that their functions `keep`. Nil restores the
    default."""


@Request("job.budget", READ, "cluster.features.jobs.queries:budget", "observe")
def job_budget() -> t.JobBudget:
    """Return the budget for finished jobs and runs, and how much of it is used."""


@Request(
    "job.schedule_problems",
    READ,
    "cluster.features.jobs.queries:schedule_problems",
    "job.schedule_problems()",
    gets_caller=True,
)
def job_schedule_problems(queue: str | None = None) -> dict[str, str] | None:
    """Return why schedules of a queue's functions were refused, by name. The result is null until
    the leader has checked them all. Without a queue, return the refusals so far in all queues
    that the caller may work on."""


@Request(
    "job.withdraw", INTERNAL, "cluster.features.jobs.definitions:withdraw", "", BOUNDED, since=13
)
def job_withdraw(queues: list[str]) -> int:
    """End the schedules that a node's functions have declared outside of these queues."""


@Request(
    "job.cancel",
    MUTATION,
    "pubsub.jobs.changes:cancel",
    "jobs.manage queue",
    BOUNDED,
    since=7,
    arguments_since=(16,),
    effect=True,
    wakes_fetches=True,
    also="moved jobs",
)
def job_cancel(
    queue: str, ids: list[Count], grace_ms: Count | None = None, children: bool | None = None
) -> int:
    """Cancel jobs, and return how many were unfinished. `grace_ms` defaults to 30000. `children`
    also cancels the children and calls of the dead runs among them, and below them."""


@Request(
    "job.preview",
    PAGE,
    "cluster.features.workflows.previews:preview",
    "jobs.manage queue",
    BOUNDED,
    also="moved jobs",
    redact="preview",
)
def job_preview(queue: str, ids: list[Count]) -> t.JobPreview:
    """Describe what a cancellation, a retry or a deletion of up to 1,000 jobs would find."""


@Request(
    "job.retry",
    MUTATION,
    "pubsub.jobs.changes:retry",
    "jobs.manage queue",
    BOUNDED,
    since=7,
    arguments_since=(12,),
    wakes_fetches=True,
    also="moved jobs",
)
def job_retry(queue: str, ids: list[Count], force: bool | None = None) -> int:
    """Make dead or scheduled jobs ready now, and return their number. With `force`, a workflow run
    repeats its failed step even if it has compensated for the failure."""


@Request(
    "job.change",
    MUTATION,
    "pubsub.jobs.changes:change",
    "jobs.manage queue",
    BOUNDED,
    since=7,
    wakes_fetches=True,
    also="moved jobs",
)
def job_change(queue: str, ids: list[Count], options: t.JobChanges) -> int:
    """Change waiting jobs, and return their number."""


@Request(
    "job.move",
    MUTATION,
    "pubsub.jobs.moving:move",
    "job.move()",
    GROWS,
    since=7,
    revocable=True,
    wakes_fetches=True,
    also="moved jobs",
)
def job_move(queue: str, ids: list[Count], to: str) -> int:
    """Move waiting or dead jobs to another queue atomically, and return their number."""


@Request(
    "job.note",
    MUTATION,
    "pubsub.jobs.changes:report_progress",
    "jobs.work queue",
    GROWS,
    since=7,
    is_urgent=True,
)
def job_note(
    queue: str, member: str, id: Count, token: Count, progress: Count | None, text: str
) -> bool:
    """Report a job's progress in percent and append to its log. Return false if it was
    cancelled."""


@Request(
    "job.due", INTERNAL, "pubsub.jobs.changes:process_due", "", BOUNDED, since=7, wakes_fetches=True
)
def job_due(steady_ms: Count) -> int:
    """Start or delete the jobs that are due, and return their number."""


@Request(
    "job.show",
    PAGE,
    "cluster.features.jobs.queries:job",
    "jobs.read queue",
    BOUNDED,
    also="moved job",
    redact="job",
)
def job_show(queue: str, id: Count) -> t.JobDetails:
    """Describe a job. A moved job is found through every queue that it has been in."""


@Request(
    "job.list",
    SEARCH,
    "cluster.features.jobs.queries:jobs",
    "job.list()",
    BOUNDED,
    also="job filter",
    redact="[listed_job]",
    gets_caller=True,
)
def job_list(
    queue: str | None,
    filter: t.JobFilter | None = None,
    after: AfterId | None = None,
    limit: Limit | None = None,
) -> list[t.Job]:
    """List the matching jobs of a queue, or with null of all queues that the caller may read."""


@Request(
    "job.count",
    SEARCH,
    "cluster.features.jobs.queries:job_counts",
    "job.list()",
    BOUNDED,
    also="job filter",
    gets_caller=True,
)
def job_count(queue: str | None, filter: t.JobFilter | None = None) -> list[t.JobCount]:
    """Count the jobs that `job.list` would return, by queue and state."""


@Request(
    "job.find",
    SEARCH,
    "cluster.features.jobs.queries:job_ids",
    "jobs.read queue",
    BOUNDED,
    also="job filter",
    gets_caller=True,
)
def job_find(
    queue: str, filter: t.JobFilter | None = None, after: AfterId | None = None
) -> list[int]:
    """Return the ids of up to 100,000 matching jobs."""


@Request(
    "job.wait",
    QUERY,
    "cluster.features.jobs.waiting:wait",
    "jobs.read queue",
    BOUNDED,
    also="moved job",
    redact="job",
)
def job_wait(queue: str, id: Count, timeout_ms: Count | None = None) -> t.JobOutcome | None:
    """Wait up to 10 seconds for a job to finish. Return null if it has not."""


@Request(
    "queue.define",
    MUTATION,
    "pubsub.jobs.queues:define",
    "queue.define()",
    BOUNDED,
    since=7,
    wakes_fetches=True,
)
def queue_define(queue: str, options: t.QueueOptions | None = None) -> Done:
    """Create a queue, or change the given options."""


@Request(
    "queue.remove", MUTATION, "pubsub.jobs.removing:remove", "jobs.manage queue", BOUNDED, since=7
)
def queue_remove(queue: str) -> int:
    """Delete up to 1,000 jobs or 16 MiB of a queue, and the queue once it is empty. Return the
    number of jobs left."""


@Request("queue.show", READ, "cluster.features.jobs.queries:queue", "jobs.read queue", BOUNDED)
def queue_show(queue: str) -> t.Queue:
    """Describe a queue."""


@Request(
    "queue.definitions",
    PAGE,
    "cluster.features.jobs.queries:definitions",
    "jobs.read queue",
    BOUNDED,
)
def queue_definitions(queue: str) -> list[t.JobDefinition]:
    """List the definitions that a queue's workers have registered."""


@Request(
    "queue.prune",
    MUTATION,
    "cluster.features.jobs.definitions:prune",
    "jobs.manage queue",
    BOUNDED,
    since=13,
)
def queue_prune(queue: str) -> int:
    """Delete the definitions whose owner has no running worker, with their schedules, and return
    their number."""


@Request("queue.history", PAGE, "cluster.features.jobs.queries:history", "jobs.read queue", BOUNDED)
def queue_history(queue: str) -> t.QueueHistory:
    """Count a queue's attempts in the last six hours, or since the node started."""


@Request(
    "queue.list", PAGE, "cluster.features.jobs.queries:queues", "observe", BOUNDED, paged_by="queue"
)
def queue_list(
    after: AfterName | None = None,
    level: Level | None = None,
    limit: Limit | None = None,
    search: Search | None = None,
) -> list[t.Queue]:
    """List the queues."""
