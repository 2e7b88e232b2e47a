"""Types of the requests for handlers.

A handler processes the events that match its pattern, and consumer groups store its progress. A
hook on keys also gets the keys that exist already, and one listing of them is a pass. A backtest
tries a handler on past events. The story of a key is its events and what handlers did with them.

A TypedDict is a map on the wire, and a NamedTuple is an array. `@closed` refuses unknown keys.
"""

from typing import Annotated, Any, Literal, NamedTuple, NotRequired, TypedDict

from tremula.requests.types.base import Count, Doc, Effect, More, Time, closed
from tremula.requests.types.groups import DeadLetterSummary, Partition
from tremula.requests.types.jobs import State, StuckReport

Configuration = Annotated[dict[str, Any], Doc("Configuration keys of a handler, with values.")]
Source = Annotated[str, Doc("What wrote it: `hook:NAME`, `job:QUEUE/NAME` or `group:NAME`.")]


class Hazard(TypedDict):
    """Something that a function was seen to do, and that can give wrong data."""

    function: str
    kind: str
    message: Annotated[str, Doc("Names the correct form.")]
    last_seen_ms: int


class LongWait(TypedDict):
    """The keys that have waited long for one reason, or a limit that keeps events unread."""

    reason: str
    keys: Annotated[int, Doc("For a limit, 0.")]
    revision: Annotated[int | None, Doc("The oldest event that waits. For a limit, null.")]
    node: Annotated[str, Doc("The node that has this event, or has reached the limit.")]
    message: str


class Pause(TypedDict):
    """The pause of a circuit breaker. If several nodes have one, that which ends last."""

    cause: Annotated[
        Literal["requested", "failures"],
        Doc("Requested as by `Retry-After`, or after `breaker_failures`."),
    ]
    until_ms: Annotated[int, Doc("When one attempt tests whether the handler can continue.")]
    nodes: Annotated[list[str], Doc("The nodes that have paused it.")]
    message: str


class _HandlerFields(TypedDict):
    handler: str
    pattern: str
    queue: Annotated[str | None, Doc("The queue whose jobs it runs instead of events.")]
    type: str
    scope: str
    version: int
    filter: str | None
    state: Literal["enabled", "disabled", "paused", "disabled, paused", "removed"]
    defined_here: bool
    enabled: bool
    disabled_reason: str | None
    registered: bool
    removed: bool
    on_demand: Annotated[bool, Doc("A webhook that has members only while it has events.")]
    members: int
    node_names: list[str]
    partitions_here: int
    lag: Annotated[int, Doc("The events that it has yet to finish, also as jobs.")]
    completed: int
    dead_letters_ever: Annotated[int, Doc("All dead letters so far, including removed ones.")]
    dead_letters_held: Annotated[int, Doc("The dead letters that are stored now.")]
    problem: str | None
    hazards: NotRequired[list[Hazard]]
    long_waits: NotRequired[list[LongWait]]
    pause: NotRequired[Pause]
    stalled_ms: NotRequired[Annotated[int, Doc("The wait of its oldest event, from 30 s on.")]]
    stuck_timers: NotRequired[Annotated[int, Doc("Its timers that cannot run, if there are any.")]]
    renamed_to: NotRequired[Annotated[str, Doc("The handler that has taken over its position.")]]
    resync_warning: NotRequired[Annotated[str, Doc("Set if a resync may have added keys twice.")]]
    owner: NotRequired[Annotated[str, Doc("If workers run it: their principal.")]]
    workers: NotRequired[Annotated[list[str], Doc("Those that run it now, as `NODE/WORKER`.")]]
    key_prefixes: NotRequired[Annotated[list[str], Doc("If any, it gets only these keys.")]]
    job_queue: NotRequired[Annotated[str, Doc("The queue in which its events become jobs.")]]


class Handler(_HandlerFields):
    """The state of a handler."""

    nodes: Annotated[list[str], Doc("The same as `node_names`.")]
    dead_letters: Annotated[int, Doc("The same as `dead_letters_ever`.")]


class HandlerNode(TypedDict):
    """A node that has registered a handler."""

    node: str
    same_policy: bool
    problem: str | None


class HandlerPartition(Partition):
    """A partition of a handler. It names its group if the handler has several."""

    group: NotRequired[str]


class HandlerDeadLetter(DeadLetterSummary):
    """A dead letter of a handler. It names its group if that is one of several, or a queue."""

    group: NotRequired[str]


Counters = Annotated[
    dict[str, int | list[tuple[int | None, int]]] | None,
    Doc("This node's counters. `durations` has `[upper bound in ms, count]` pairs."),
]


class KeyProgress(TypedDict):
    """How far a group of a hook on keys has got. `remaining` and `failing` stop at 100,000."""

    group: str
    pass_number: Annotated[int, Doc("1 for the first pass; `hook.resync` starts another.")]
    is_listing: Annotated[bool, Doc("Whether the pass has keys left to send.")]
    listed: Annotated[int, Doc("The keys that it has passed.")]
    remaining: int
    failing: Annotated[int, Doc("The keys that are being retried.")]
    is_resetting: Annotated[bool, Doc("Whether the pass waits for `on_reset`.")]
    needs_resync: Annotated[str | None, Doc("Why the hook's results may be wrong.")]


class FailingKey(TypedDict):
    """A key that a hook on keys retries. It names its group if the handler has several."""

    group: NotRequired[str]
    key: Annotated[str | None, Doc("Null for `on_reset`.")]
    failures: int
    error: Annotated[str | None, Doc("That of the last attempt, if it is known.")]


class GroupFunction(TypedDict):
    """A function of a `HookGroup`."""

    function: str
    pattern: str


class HandlerDetails(_HandlerFields):
    """A handler with its configuration, partitions and dead letters."""

    definition: Configuration
    local: Annotated[Configuration | None, Doc("The definition in this node's files.")]
    nodes: list[HandlerNode]
    groups: list[str]
    partitions: list[HandlerPartition]
    member_names: list[str]
    stuck: NotRequired[list[StuckReport]]
    key_progress: NotRequired[Annotated[list[KeyProgress], Doc("Only for a hook on keys.")]]
    failing_keys: NotRequired[Annotated[list[FailingKey], Doc("Up to 100 of them.")]]
    warnings: NotRequired[list[str]]
    functions: NotRequired[list[GroupFunction]]
    letters: list[HandlerDeadLetter]
    dead_letters: Annotated[list[HandlerDeadLetter], Doc("The same as `letters`.")]
    node_metrics: Counters
    process: NotRequired[Annotated[str, Doc("Where a Python function runs.")]]
    process_reason: NotRequired[str]
    loop: NotRequired[Annotated[str | None, Doc("The event loop of an async function.")]]
    loop_reason: NotRequired[str]


class HandlerMetrics(TypedDict):
    """The counters of a handler, in the cluster and on one node."""

    handler: str
    queue: str | None
    completed: int
    dead_letters: int
    dead_letters_held: int
    lag: int
    members: int
    node: str
    local: Counters


@closed
class HookSettings(TypedDict, total=False):
    """Hook settings for the whole cluster."""

    publish_topics: Annotated[list[str], Doc("The system topics to deliver. Empty: all.")]


class SettingChange(NamedTuple):
    """What happened to one setting."""

    name: str
    value: Any
    outcome: Literal["set", "same", "kept"]


class DifferingSetting(TypedDict):
    """A setting that has another value in a node's configuration file."""

    node: str
    name: str
    value: Any


class LoadProblem(TypedDict):
    """A handler, module or file that a node could not load."""

    node: str
    name: str
    problem: str


class ActiveSettings(HookSettings):
    """The active hook settings, and the nodes that disagree."""

    differing: list[DifferingSetting]
    load_problems: list[LoadProblem]
    webhooks_on_demand: int
    webhooks_with_dead_letters: Annotated[int, Doc("Counts only on-demand webhooks.")]
    webhooks_failing: NotRequired[Annotated[int, Doc("Those whose deliveries keep failing.")]]
    job_hazards: NotRequired[
        Annotated[dict[str, list[Hazard]], Doc("Those of workers' jobs, by `queue:NAME`.")]
    ]


class EventType(TypedDict):
    """A system event, with the JSON Schema of its payload."""

    topic: str
    version: int
    summary: str
    schema: dict[str, Any]


class Catalogue(TypedDict):
    """All system events."""

    version: int
    dialect: Annotated[str, Doc("The URL of the JSON Schema version that the schemas use.")]
    events: list[EventType]


class CallSummary(TypedDict):
    """How a call has ended. It is `unknown` for an old call, or without the grants."""

    status: Literal[
        "returned", "declined", "invalid_payload", "call_failed", "call_expired", "unknown"
    ]
    text: Annotated[
        str | None,
        Doc("The start of its result or reason. Null if the reader may not see it."),
    ]


class Attempt(TypedDict):
    """A finished attempt of a handler."""

    revision: Annotated[int, Doc("The event, or the newest event of a batch.")]
    events: int
    revisions: list[int]
    key: NotRequired[Annotated[str | None, Doc("Null if its events have none, or several.")]]
    attempt: int
    started_ms: Time
    duration_ms: int
    outcome: str
    error: str | None
    output: Annotated[str, Doc("The end of a command's output.")]
    function: NotRequired[Annotated[str, Doc("The function of a `HookGroup`.")]]
    node: NotRequired[Annotated[str, Doc("Present where attempts of several nodes are merged.")]]
    call: NotRequired[CallSummary]


class ActivityInterval(TypedDict):
    """The attempts that ended in 10 seconds. A conflict is not a failure."""

    start_ms: Time
    attempts: int
    failures: int
    conflicts: int
    duration_ms_total: int
    duration_ms_max: int


Activity = Annotated[
    list[ActivityInterval], Doc("The last 15 minutes, oldest first, without empty intervals.")
]


class NodeHistory(TypedDict):
    """The recent attempts of a handler on one node, newest first."""

    handler: str
    node: str
    attempts: list[Attempt]
    activity: Activity


@closed
class ExplainQuery(TypedDict, total=False):
    """An event of the log (`revision`), or a synthetic one (`topic`, `payload`, `key`)."""

    revision: Count | None
    topic: str | None
    payload: Any
    key: str | None
    handler: Annotated[str | None, Doc("Default: all handlers.")]


class ExplainedEvent(TypedDict):
    """The event that an explanation is about."""

    revision: int | None
    topic: str
    key: str | None
    actor: str | None
    time_ms: Time | None
    triggered: bool
    replayed: bool
    hops: int
    source: NotRequired[Source]


class HandlerStage(TypedDict):
    """Whether an event matches a handler, and how far it has been processed."""

    handler: str
    function: NotRequired[Annotated[str, Doc("The function of a `HookGroup`.")]]
    group: str | None
    decision: Annotated[
        str, Doc("`match`, or what prevents one: `pattern`, `not_published`, `filter` or `error`.")
    ]
    clauses: Annotated[
        list[tuple[str, bool | str | None]],
        Doc("Each clause of the filter with its result or error."),
    ]
    stage: Annotated[str, Doc("Such as `unread`, `queued`, `running`, `retrying` or `done`.")]
    because: Annotated[str | None, Doc("The reason for the stage, as a sentence.")]
    attempts: list[Attempt]
    node: str
    owner: str | None
    partition: NotRequired[int | None]
    attempt: NotRequired[int | None]
    due_in_ms: NotRequired[int | None]
    coalesced: NotRequired[int]
    stood_for_by: NotRequired[Annotated[int | None, Doc("The newer event that replaced it.")]]
    batch: NotRequired[Annotated[int | None, Doc("The newest revision of its batch.")]]
    call: NotRequired[CallSummary]


class Explanation(TypedDict):
    """What one node knows about the processing of an event."""

    node: str
    applied_revision: int
    event: ExplainedEvent
    publish_topics: list[str]
    handlers: list[HandlerStage]


class BlockingFailure(TypedDict):
    """A failed event that is being retried. Later events of its key wait for it."""

    revision: int
    failures: int
    error: str | None


class HandlerOutcome(TypedDict):
    """The outcome of an event for a handler."""

    handler: str
    revision: int
    state: Annotated[str, Doc("Such as `done`, `dead_letter`, `skipped`, `no_match` or `pending`.")]
    because: str | None
    failure: NotRequired[Annotated[BlockingFailure, Doc("Only from the node that retries it.")]]


@closed
class BacktestOptions(TypedDict, total=False):
    """Options of a backtest."""

    run: Annotated[bool, Doc("Run the handler, and discard its effects.")]
    policy: Configuration
    limit: Count


class BacktestEvent(TypedDict):
    """An event of a backtest, with the outcome if the handler ran."""

    revision: int
    topic: str
    key: str | None
    function: NotRequired[Annotated[str, Doc("The function of a `HookGroup`.")]]
    error: NotRequired[str | None]
    duration_ms: NotRequired[int]
    outcome: NotRequired[str]
    output: NotRequired[str]
    effects: NotRequired[list[Effect]]


_Range = TypedDict("_Range", {"from": int, "to": int})


class Backtest(_Range):
    """The result of testing a handler against a part of the log."""

    handler: str
    node: str
    next_revision: Annotated[int | None, Doc("Where to continue, or null at the end.")]
    examined: int
    replayed: int
    counts: Annotated[dict[str, int], Doc("The number of events by routing decision.")]
    matches: list[BacktestEvent]
    errors: list[BacktestEvent]
    runs: list[BacktestEvent]


class Triggered(TypedDict):
    """A triggered event, and the handlers that match it."""

    revision: int
    topic: str
    handlers: list[str]


CallStatus = Literal["returned", "declined", "invalid_payload", "call_failed", "call_expired"]


class CallOutcome(NamedTuple):
    """A call, which has only its id while it waits."""

    id: int
    status: CallStatus | None = None
    payload: Annotated[bytes | None, Doc("The result, `[reason, details]`, or an error.")] = None
    content_type: str | None = None


TimerState = Literal["pending", "fired", "suspended", "dead_letter", "no_function", "missed"]


class Timer(TypedDict):
    """A timer of a hook."""

    id: Annotated[int, Doc("The id of its delayed event.")]
    key: str | None
    name: str
    topic: str
    due_ms: Time
    revision: Annotated[int | None, Doc("Its event, if it has fired and is not handled yet.")]
    state: NotRequired[Annotated[TimerState, Doc("In the last three, it is stuck.")]]


class TimerPage(NamedTuple):
    """A page of timers."""

    timers: list[Timer]
    more: More


class _Traffic(TypedDict):
    count: Annotated[int, Doc("The events in the window, before a hook's filter.")]
    rate: Annotated[float, Doc("Events per second, in the last minute of the window.")]


class MapNode(_Traffic):
    """A topic or pattern, a key prefix, a hook or its function, a queue, workflow or signal."""

    id: str
    kind: Literal["topic", "keys", "hook", "queue", "workflow", "signal"]
    name: str
    handler: str | None
    lag: Annotated[int, Doc("Of the whole handler or queue, like the next fields.")]
    dead_letters: int
    state: str | None
    problem: str | None


class MapEdge(_Traffic):
    """An input or an output of a hook, a queue or a workflow."""

    source: str
    target: str
    kind: Literal[
        "event", "call", "timer", "change", "job", "publish", "write", "submit", "start", "signal"
    ]


class ApplicationMap(TypedDict):
    """What triggers what, according to the definitions and a window of the newest events."""

    nodes: list[MapNode]
    edges: list[MapEdge]
    events: Annotated[int, Doc("The size of the window.")]
    from_ms: Time | None
    omitted: Annotated[int, Doc("The nodes that exceeded the limits of a map.")]
    mermaid: Annotated[str, Doc("The map as a Mermaid flowchart.")]


class StoryEvent(TypedDict):
    """A summary of an event. A `change` comes from a pass or a retry of a hook on keys."""

    revision: int
    time_ms: Time
    kind: Literal[
        "event", "call", "timer", "write", "delete", "expiry", "change", "redelivery", "job"
    ]
    topic: Annotated[str | None, Doc("Null for a stored key, and `QUEUE/NAME` for a job.")]
    key: str | None
    text: Annotated[str | None, Doc("The start of its payload or value.")]
    actor: str | None
    source: Source | None


class Handling(TypedDict):
    """What one handler has done with an event."""

    handler: str
    function: Annotated[str | None, Doc("The function of a `HookGroup`.")]
    state: Literal["pending", "done", "ended", "retry", "skipped", "dead_letter"]
    error: str | None
    writes: Annotated[list[StoryEvent], Doc("Oldest first.")]
    call: NotRequired[CallSummary]


class CallingRun(TypedDict):
    """The workflow run that has made a call. It needs `jobs.read`."""

    queue: str
    name: str
    id: Annotated[int, Doc("Of its job.")]


class StoryEntry(StoryEvent):
    """An event of a key, and its handlers."""

    handled: list[Handling]
    more_writes: Annotated[bool, Doc("Whether the search for writes stopped at a limit.")]
    run: NotRequired[CallingRun]


class StoryTimer(Timer):
    """A timer, with its handler."""

    handler: str


class StoryJob(TypedDict):
    """A run or a job that has the story's key as an id, a key or a tag."""

    queue: str
    id: int
    name: str
    kind: Annotated[Literal["run", "job"], Doc("A run without an id is a `job` until it begins.")]
    run_id: Annotated[str | None, Doc("Null for a job, and if it is redacted.")]
    state: State
    is_waiting: Annotated[bool, Doc("Whether it is a suspended run, whose job is `scheduled`.")]
    submitted_ms: Time
    ended_ms: Time | None
    tags: list[str]
    matched: list[Literal["id", "run_id", "unique_key", "key", "concurrency_key", "tag"]]


class Story(TypedDict):
    """A page of the story of a key."""

    key: str
    entries: Annotated[list[StoryEntry], Doc("Newest first.")]
    before: Annotated[int | None, Doc("Pass it for older entries. Null at the end.")]
    timers: list[StoryTimer]
    jobs: Annotated[list[StoryJob], Doc("Newest first. `before` and `limit` also apply to them.")]
    jobs_before: Annotated[int | None, Doc("Pass it as `before` for older jobs. Null at the end.")]
