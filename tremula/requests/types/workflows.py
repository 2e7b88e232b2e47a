"""Types of the requests for workflows.

A run is one execution of a workflow function, and is stored as a job. Its journal has an entry for
each step, sleep, wait or set of child runs. A worker resumes a run by calling the function again
with the recorded outcomes, in the order in which it first received them. A branch is a concurrent
task that the function has started.

A TypedDict is a map on the wire, and a NamedTuple is an array.
"""

from typing import Annotated, Literal, NamedTuple, NotRequired, TypedDict

from tremula.requests.types.base import Count, Doc, Effects, EventRecord, Time
from tremula.requests.types.jobs import Result, State

RunId = Annotated[Count | str, Doc("The id of a run's job, or `NAME/ID`.")]
Units = Annotated[
    list[tuple[int, Effects] | tuple[int, Effects, str]],
    Doc("At most one item: the run's id, its effects, and optionally a traceparent."),
]
EntryState = Annotated[
    Literal["waiting", "ready", "completed", "failed", "timed_out", "cancelled"],
    Doc("A step is `waiting` during its backoff, and then `ready` for its next attempt."),
]


Receipts = Annotated[
    list[tuple[str, Count]],
    Doc("The name and the `position` of entries whose outcome the function has received."),
]


class CallDetails(NamedTuple):
    """The details that a worker reports with an entry."""

    fingerprint: Count
    is_in_branch: bool
    is_cleanup: Annotated[bool, Doc("It handles an exception. A cancellation spares its work.")]
    is_cancellable: Annotated[bool, Doc("Its branch has not received the run's cancellation.")]
    receipts: Receipts
    retry_after_cleanup: Annotated[
        bool, Doc("The run records a `false`. It goes with `swallowed`.")
    ] = True
    swallowed: Annotated[
        list[Count], Doc("The numbers of the entries whose `swallowed_at` is this entry.")
    ] = []  # noqa: RUF012 (it only declares that the item is optional)


class Source(NamedTuple):
    """Something that ends a wait."""

    kind: Literal["event", "signal"]
    name: Annotated[str, Doc("A topic pattern, or the name of a signal.")]
    key: str | None
    after: Annotated[Count | None, Doc("Only events after this revision match. Null: from now.")]
    searched_to: Annotated[Count | None, Doc("The worker has found no match up to here.")]


class Recorded(NamedTuple):
    """The journal entry that a request has written."""

    number: int
    state: EntryState


class Begun(NamedTuple):
    """What a worker needs to know before it calls a workflow function."""

    unique_key: str | None
    entries: Annotated[int, Doc("The length of the journal.")]
    restarts: int
    is_cancelled: Annotated[bool, Doc("Whether the next entry will be cancelled.")]
    submitted_ms: Time
    origin: Annotated[int | None, Doc("The event that started it.")] = None
    has_timers: Annotated[bool, Doc("Whether a sleep named `#timer ...` is a timer.")] = False
    has_all_steps: Annotated[bool, Doc("Whether every step that was started is recorded.")] = False
    has_cleanups: Annotated[bool, Doc("Whether `workflow.cleanup` and `workflow.tag` exist.")] = (
        False
    )


class StepFailure(TypedDict):
    """A failed attempt of a step."""

    attempt: int
    ended_ms: Time
    error: str


class ChildCounts(TypedDict):
    """The progress of an entry's children."""

    total: int
    started: int
    completed: int
    failed: int


class RunCall(TypedDict):
    """An entry's last call to a hook. One that was vetoed or never sent has only a status."""

    id: Annotated[int | None, Doc("The revision of its event. Null if it was refused.")]
    handler: str | None
    topic: str | None
    key: str | None
    status: Annotated[
        str | None, Doc("As for `hook.call`, or `withdrawn`, or a refusal's code. Null: it waits.")
    ]
    is_binary: Annotated[bool, Doc("Whether the entry's result is bytes, as a base64 string.")]


class JournalEntry(TypedDict):
    """A step, a wait, a call to a hook or a set of children."""

    number: int
    name: Annotated[str, Doc("A repeated name ends with `#2`, `#3` and so on.")]
    kind: Literal["step", "sleep", "wait", "children", "restart", "call"]
    state: EntryState
    attempts: int
    started_ms: Time
    ended_ms: Time | None
    due_ms: Annotated[Time | None, Doc("The end of a sleep, a timeout or a backoff.")]
    result: Annotated[
        str | None,
        Doc("As JSON. A declined call has `[reason, details]`, and a step its declared exception."),
    ]
    error: Annotated[str | None, Doc("The last error, unless the entry has completed.")]
    error_type: Annotated[str | None, Doc("The class name of that error's exception.")]
    is_interrupted: Annotated[bool, Doc("Whether it has failed because its task was cancelled.")]
    failures: list[StepFailure]
    sources: list[Source]
    source: Annotated[int | None, Doc("The position of the source that ended the wait.")]
    event: Annotated[EventRecord | None, Doc("What arrived. A signal has its name as the topic.")]
    revision: Annotated[int | None, Doc("Of the log at a step, or up to which a wait has read it.")]
    children: ChildCounts | None
    call: Annotated[RunCall | None, Doc("Null without the grant `topics.call` for its topic.")]
    fingerprint: Annotated[
        int | None, Doc("A checksum of the arguments. Null in a journal of format 11.")
    ]
    is_in_branch: Annotated[bool, Doc("Whether a task that the function started has awaited it.")]
    position: Annotated[int | None, Doc("The order in which the function received the outcomes.")]
    interrupted_after_ms: Annotated[int | None, Doc("Counted from the start of the job's attempt.")]
    warning: str | None
    is_cleanup: Annotated[bool, Doc("Whether it handles an exception, or is not cancellable.")]
    is_after_exception: Annotated[
        bool, Doc("Whether it handles an exception from outside of steps. `force` clears this.")
    ]
    swallowed_at: Annotated[
        int | None, Doc("The number of the entry with which the function went on after that.")
    ]


class Timeline(TypedDict):
    """A run with a page of its journal. `job.show` has its input, result and error."""

    queue: str
    id: int
    name: str
    unique_key: str | None
    state: State
    is_waiting: Annotated[bool, Doc("Whether it is suspended. Its job is then `scheduled`.")]
    is_cancelling: bool
    parent: Annotated[int | None, Doc("The id of the run that started it as a child.")]
    parent_queue: str | None
    restarts: int
    signals: Annotated[dict[str, int], Doc("The number of buffered signals of each name.")]
    run_id: Annotated[str, Doc("The id that it was started with, or `run-` and its job's id.")]
    status: Annotated[str | None, Doc("What the run has last published, as JSON.")]
    tags: list[str]
    deadline_ms: Time | None
    is_compensated: Annotated[bool, Doc("Whether a retry of this dead run needs `force`.")]
    retry_after_cleanup: Annotated[bool, Doc("False once a worker has recorded that rule.")]
    has_cleanup_rule: Annotated[bool, Doc("Whether it has that record, or was ever stopped.")]
    waiting: Annotated[list[int], Doc("The numbers of all entries that are waiting.")]
    is_redacted: Annotated[bool, Doc("Whether the caller may not read the event behind the run.")]
    is_trimmed: Annotated[bool, Doc("Whether it has lost its journal to a limit on retention.")]
    ignored_starts: Annotated[int, Doc("How many further starts with its id were dropped.")]
    last_ignored_ms: Time | None
    entries: list[JournalEntry]
    more: bool


class Child(TypedDict):
    """A child of a run. Its outcome stays in the journal after its job is deleted."""

    id: int
    queue: str
    name: str
    state: State
    result: Result
    error: str | None
    submitted_ms: NotRequired[Annotated[Time | None, Doc("The times are null without its job.")]]
    started_ms: NotRequired[Annotated[Time | None, Doc("Of its last attempt.")]]
    ended_ms: NotRequired[Time | None]
