"""Types of the requests for jobs and queues.

A job's options are declared once, in tremula/jobs/declaration.py. `@with_fields` adds them to the
classes here, some of which therefore look empty. `@closed` refuses unknown keys.
"""

from collections.abc import Iterable
from typing import Annotated, Any, Final, Literal, NotRequired, TypedDict

from tremula.jobs.declaration import DECLARED, request_fields, type_of
from tremula.jobs.validation import POLICY
from tremula.requests.types.base import Count, Doc, Headers, Time, closed, with_fields
from tremula.requests.types.groups import FailedAttempt
from tremula.requests.types.schedules import Timing

Priority = Literal["critical", "high", "normal", "low"] | int
State = Literal["scheduled", "ready", "held", "running", "completed", "dead", "cancelled"]
Result = Annotated[str | bytes | None, Doc("The job's result. A string contains JSON.")]
Backoff = Annotated[list[Count], Doc("The delays between attempts. The last one repeats.")]
BackoffMax = Annotated[Count, Doc("Double the first delay up to this one, with jitter.")]

# The Python types of options that have another type in a request.
_WIRE_TYPES: Final[dict[object, Any]] = {
    int | None: Count,
    Iterable[int] | None: list[Count],
    Iterable[str]: list[str],
}
# The type and description of each request field. One option may need several fields.
_OPTION_FIELDS: Final = {
    field: Annotated[
        _WIRE_TYPES.get(type_of(field), type_of(field)) | None,
        Doc(option.field_description or option.description),
    ]
    for name, option in DECLARED.items()
    for field in request_fields(name)
}


@with_fields({name: _OPTION_FIELDS[name] for name in POLICY})
class JobPolicy(TypedDict, total=False):
    """The time limits, the retry options and the rate of a job."""


@closed
@with_fields({name: _OPTION_FIELDS[name] for name in ("priority", "delay_ms")})
class JobChanges(TypedDict, total=False):
    """The options that can be changed while a job waits."""


@with_fields({name: hint for name, hint in _OPTION_FIELDS.items() if name != "tags"})
class UntaggedJobOptions(JobChanges, JobPolicy, total=False):
    """The options of a job that are the same in the native protocol and over HTTP."""


@closed
@with_fields(_OPTION_FIELDS)
class JobOptions(UntaggedJobOptions, total=False):
    """Options of a job."""


@closed
class JobDefaults(UntaggedJobOptions, total=False):
    """The options that a job gets from its definition."""

    tags: list[str]
    unique: Annotated[bool, Doc("Derive `unique_key` from the name and the payload.")]
    keep_ms: Annotated[Count, Doc("How long it is kept, unless its queue has another `keep_ms`.")]


@closed
class JobFunction(TypedDict):
    """A function that a worker runs."""

    name: Annotated[
        str, Doc("A job name or a pattern. A name precedes the first matching pattern.")
    ]
    options: JobDefaults
    concurrency: NotRequired[Annotated[Count, Doc("How many of its jobs this worker may lease.")]]
    schedules: NotRequired[
        Annotated[
            list[tuple[str, Timing, bytes, Literal["latest", "all", "none"]]] | None,
            Doc("Each is `[name or empty, timing, JSON payload, missed]`. Null changes none."),
        ]
    ]


class JobDefinition(TypedDict):
    """The registered options for the jobs with a name."""

    name: Annotated[str, Doc("A job name or a pattern.")]
    owner: Annotated[str, Doc("The principal that registered it, or `hooks@` for the nodes.")]
    is_running: Annotated[bool, Doc("Whether a worker has it at the moment.")]
    options: JobDefaults


@closed
class JobFilter(TypedDict, total=False):
    """Conditions that a job must all meet, and the order of the results."""

    state: Annotated[str, Doc("A job state, or `waiting` for the scheduled runs that wait.")]
    name: str
    key: str
    concurrency_key: str
    unique_key: str
    tenant: str
    tag: str
    error: Annotated[str, Doc("A substring of an error.")]
    search: Annotated[
        str, Doc("An id, or part of a name, key, tenant, tag or error. ASCII case is ignored.")
    ]
    text: Annotated[str, Doc("Like `search`, but it also matches a part of the payload.")]
    from_ms: Annotated[Count, Doc("The earliest time of submission, in milliseconds since 1970.")]
    to_ms: Annotated[Count, Doc("The latest time of submission.")]
    runs: Annotated[bool, Doc("Only workflow runs, or with false only other jobs.")]
    order: Annotated[str, Doc("`oldest` (default) or `newest` first. `after` follows this order.")]


class Job(TypedDict):
    """A job, without its content."""

    queue: str
    id: int
    name: str
    state: State
    priority: Priority
    size_bytes: int
    attempt: int
    losses: Annotated[int, Doc("How many workers were lost while they ran it.")]
    is_cancelling: bool
    tenant: str | None
    order_key: Annotated[str | None, Doc("The option `key`.")]
    limit_key: Annotated[str | None, Doc("The option `concurrency_key`.")]
    limit_jobs: Annotated[int | None, Doc("The option `concurrency`.")]
    held_by: Annotated[str | None, Doc("The key, rate or function that keeps it from starting.")]
    waits_for: NotRequired[
        Annotated[str, Doc("`conflict` if it stays scheduled past `due_ms`, until its turn.")]
    ]
    unique_key: str | None
    submitted_ms: Time
    started_ms: Time | None
    ended_ms: Time | None
    due_ms: Time | None
    forgotten_ms: Annotated[int | None, Doc("When the finished job will be deleted.")]
    is_trimmed: NotRequired[
        Annotated[bool, Doc("True if it has lost its payload, result, errors and log to a limit.")]
    ]
    is_run: NotRequired[Annotated[bool, Doc("Whether it is a workflow run.")]]
    payload_preview: NotRequired[
        Annotated[
            str | None,
            Doc("In a list: the first 200 characters. Null if binary, an event, or from 16 KiB."),
        ]
    ]


class JobBudget(TypedDict):
    """The estimated size of the finished jobs and runs that their functions `keep`."""

    bytes_max: int
    id_bytes: Annotated[int, Doc("Of the ids, outcomes and times, which trimming leaves.")]
    details_bytes: int
    trimmed: Annotated[int, Doc("How many of them have lost their details.")]


class JobCount(TypedDict):
    """The number of matching jobs with one queue and state."""

    queue: str
    state: State
    jobs: int


class StuckReport(TypedDict):
    """Why nothing will continue some work, as `cluster doctor` reports it."""

    kind: Annotated[str, Doc("Of what causes that: `queue` or `handler`.")]
    name: str
    reason: Annotated[str, Doc("As in the metric `tremula_stuck_work`.")]
    detail: str
    remedy: str


class JobDetails(Job):
    """A job with its content, progress and result."""

    tags: list[str]
    payload: bytes
    content_type: str | None
    headers: Headers | None
    policy: JobPolicy
    progress: Annotated[int | None, Doc("In percent.")]
    log: str
    result: Result
    failures: list[FailedAttempt]
    stuck: NotRequired[Annotated[StuckReport, Doc("Also if a call or a child of a run is stuck.")]]


class Orphan(TypedDict):
    """An unfinished job whose parent is dead."""

    id: int
    queue: str
    name: str
    parent: int


class Orphans(TypedDict):
    """The work that continues below dead runs."""

    jobs: list[Orphan]
    calls_of: Annotated[list[int], Doc("The dead runs whose calls to hooks may still commit.")]
    more: Annotated[bool, Doc("Whether a list was cut at 1,000 items.")]


IdsByState = Annotated[
    dict[str, list[int]], Doc("Job ids by their state, or by `cancelling` or `unknown`.")
]
NeedsForce = Annotated[list[int], Doc("The dead runs that continue only after a forced retry.")]


class JobPreview(TypedDict):
    """The state of some jobs, as far as it decides what a command does."""

    states: IdsByState
    runs: Annotated[list[int], Doc("The jobs that have begun as workflow runs.")]
    needs_force: NeedsForce
    paused_queues: list[str]
    continuing: Orphans


class JobOutcome(TypedDict):
    """The outcome of a finished job."""

    state: State
    result: Result
    error: Annotated[str | None, Doc("The last error, or why its result was not stored.")]


class QueueLimits(TypedDict, total=False):
    """The options of a queue that are the same in the native protocol and over HTTP."""

    lease_ms: Annotated[Count | None, Doc("A silent worker loses its job after this time.")]
    max_attempts: Annotated[Count | None, Doc("The default for its jobs.")]
    backoff_ms: Backoff | None
    backoff_max_ms: BackoffMax | None
    concurrency: Annotated[Count | None, Doc("The maximum number of running jobs.")]
    keep_ms: Annotated[Count | None, Doc("How long finished jobs are kept.")]
    losses_max: Annotated[Count | None, Doc("How many workers a job may lose.")]


@closed
class QueueOptions(QueueLimits, total=False):
    """Options of a queue. Null restores the default."""

    rate_jobs: Annotated[Count | None, Doc("How many jobs may start in `rate_ms`.")]
    rate_ms: Annotated[Count | None, Doc("The period of the rate limit, or 0 for no limit.")]


class Queue(TypedDict):
    """A queue, with the number of its jobs in each state."""

    queue: str
    paused: bool
    workers: int
    waiting: int
    running: int
    dead: int
    ended: int
    claimed: Annotated[int, Doc("How many times a job was leased to a worker.")]
    bytes: int
    options: QueueOptions


class QueueInterval(TypedDict):
    """The attempts of a queue in one interval."""

    start_ms: Time
    completed: int
    failed: int
    longest_wait_ms: Annotated[int, Doc("Among the attempts that started in the interval.")]


class QueueHistory(TypedDict):
    """The recent activity of a queue."""

    interval_ms: int
    intervals: Annotated[list[QueueInterval], Doc("Oldest first. The last one has not ended.")]
