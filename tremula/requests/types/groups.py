"""Types of the requests for consumer groups, dead letters and replays.

In a partitioned group, each member owns partitions and commits its progress with checkpoints. In a
competing group, members fetch events under a lease and acknowledge each. A fencing token identifies
one ownership or lease, so that the cluster can refuse a former holder. A dead letter is an event
that the group has given up on, and a redrive delivers it again.

A TypedDict is a map on the wire, and a NamedTuple is an array. `@closed` refuses unknown keys.
"""

from typing import Annotated, Any, Literal, NamedTuple, NotRequired, TypedDict

from tremula.events.packed_events import PackedEvents
from tremula.requests.types.base import Count, Doc, Effects, EventRecord, Time, closed

Floor = Annotated[int, Doc("Every event up to this revision is complete.")]
Deadline = Annotated[int, Doc("The deadline on the cluster's elapsed clock, in milliseconds.")]
Token = Annotated[int, Doc("The fencing token.")]
Verdict = Literal["ack", "nack", "later", "extend", "dead"]
Mode = Annotated[Literal["partitioned", "competing", "jobs"], Doc("`jobs` is a queue's group.")]


class _Options(TypedDict, total=False):
    protected: Annotated[bool, Doc("Whether retention waits for the group. Default: true.")]
    cooldown_ms: Annotated[Count, Doc("Partitioned: the pause between rebalances. Default: 0.")]
    lease_ms: Annotated[Count, Doc("Competing: the time to settle an event. Default: 30000.")]
    max_deliveries: Annotated[Count, Doc("Competing: deliveries per event. Default: 5.")]
    backoff_ms: Annotated[list[Count], Doc("Competing: redelivery delays; the last one repeats.")]
    max_in_flight: Annotated[Count, Doc("Competing: events leased at a time. Default: 1000.")]
    ordered: Annotated[bool, Doc("Competing: one event per key at a time. Default: false.")]


@closed
class GroupOptions(_Options, total=False):
    """Options of a consumer group. Changing them requires a higher version."""

    mode: Annotated[Literal["partitioned", "competing"], Doc("Permanent. Default: `partitioned`.")]


class GroupSettings(_Options):
    """The active options that apply in a group's mode."""

    mode: Mode


class GroupMember(TypedDict):
    """A member of a consumer group."""

    member: str
    ttl_ms: int
    deadline_elapsed_ms: Deadline


class Partition(TypedDict):
    """A partition of a consumer group."""

    partition: int
    owner: str | None
    token: Token
    next_owner: Annotated[str | None, Doc("The member that waits for the owner to release it.")]
    floor: Floor


class MemberLeases(TypedDict):
    """The events that are leased to one member, and their earliest deadline."""

    member: str
    events: int
    deadline_elapsed_ms: Deadline


class CompetingState(TypedDict):
    """The number of a competing group's events in each state."""

    cursor: Annotated[int, Doc("The revision up to which the group has read the log.")]
    in_flight: int
    waiting: Annotated[int, Doc("Events that wait for redelivery.")]
    dying: Annotated[int, Doc("Events that wait because the dead letter list is full.")]
    held: Annotated[int, Doc("Events that wait for an earlier event of their key.")]
    leases: list[MemberLeases]


class Group(TypedDict):
    """A consumer group."""

    name: str
    pattern: str
    version: int
    mode: Mode
    settings: GroupSettings
    paused: bool
    held: Annotated[bool, Doc("Whether delivery is stopped because its handler is disabled.")]
    token: Annotated[int, Doc("The newest fencing token.")]
    completed: int
    dead: Annotated[int, Doc("Events that ever became dead letters.")]
    dead_held: Annotated[int, Doc("Dead letters that are stored now.")]
    lost: Annotated[int, Doc("Events that retention removed before the group read them.")]
    lost_steady_ms: int | None
    members: list[GroupMember]
    partitions: list[Partition]
    competing: CompetingState | None
    lag: Annotated[int, Doc("Unfinished events, or the ready and held jobs of a queue.")]


class GroupDetails(Group):
    """A consumer group at one revision."""

    revision: int
    tells_failures: Annotated[bool, Doc("Whether the cluster stores each failed attempt.")]


class Totals(TypedDict):
    """Sums over all consumer groups, including those of handlers and queues."""

    lag: int
    jobs_waiting: int
    dead_letters: Annotated[int, Doc("The dead letters that are stored now.")]
    failures: Annotated[
        int,
        Doc(
            "Job attempts that ended without completing the job, plus dead letters of groups other"
            " than handlers and queues, since each group was created."
        ),
    ]
    recent_failures: NotRequired[
        Annotated[int, Doc("The failed job attempts and such dead letters of the last minute.")]
    ]


class PartitionProgress(NamedTuple):
    """The progress of a member in one partition."""

    partition: int
    token: Token
    floor: Floor
    completed: Annotated[list[int], Doc("Complete revisions above the floor.")]
    release: Annotated[bool, Doc("Hand the partition to the member that waits for it.")]
    completed_count: Annotated[int, Doc("Events handled since the last checkpoint.")]
    dead_letters: Annotated[list[list[Any]], Doc("Each is `[revision, attempts, error]`.")]
    skipped: Annotated[
        list[list[Any]] | None, Doc("Events dropped without a dead letter, in the same form.")
    ] = None
    executions: Annotated[
        list[list[int]] | None,
        Doc("Attempts to report. Each is `[revision, attempts, duration_ms, events]`."),
    ] = None


class CheckpointEffects(NamedTuple):
    """The effects of one event in a checkpoint."""

    partition: int
    revision: int
    effects: Effects
    batch: Annotated[
        list[int] | None, Doc("Other events that become dead letters if the effects are rejected.")
    ] = None
    traceparent: Annotated[str | None, Doc("The trace context of the attempt.")] = None


class Acknowledgement(NamedTuple):
    """The outcome of one leased event."""

    revision: int
    token: Token
    verdict: Verdict
    argument: Annotated[
        Any,
        Doc(
            "`ack`: null, or a job's result. `nack`: null or `[delay_ms, error]`. `extend`: null"
            " or `lease_ms`. `later`: the delay in milliseconds. `dead`: the error."
        ),
    ]


class LeaseAcks(NamedTuple):
    """Acknowledged events of one fetch."""

    token: Token
    revisions: list[int]


class Refusal(NamedTuple):
    """An acknowledgement that came too late, or whose effects were rejected."""

    revision: int
    code: str
    detail: str | None


class LeasedEvent(NamedTuple):
    """An event that is leased to a member."""

    attempt: int
    event: Annotated[EventRecord | int, Doc("Only the revision if retention removed the event.")]
    original: Annotated[EventRecord | None, Doc("The event to handle, if it is redelivered.")] = (
        None
    )
    redrives: int | None = None


class Lease(NamedTuple):
    """The result of a fetch. Without events, the token and the deadline are 0."""

    token: Token
    deadline: Deadline
    events: list[LeasedEvent | PackedEvents]
    waited_ms: int
    remaining_ms: Annotated[int | None, Doc("The rest of the lease, with `tells_lease`.")] = None
    unreadable: Annotated[
        list[tuple[int, str]] | None,
        Doc(
            "With `tells_lease` and `tells_unreadable`: the leased jobs that the caller may not"
            " read, if there are any, each with the action of the missing grant."
        ),
    ] = None


class FailedAttempt(TypedDict):
    """A failed attempt at an event or a job."""

    number: int
    started_ms: Time | None
    ended_ms: Time
    error: str
    log: Annotated[str, Doc("The end of the attempt's output.")]


class DeadLetterSummary(TypedDict):
    """A dead letter, without information about its event."""

    revision: int
    partition: int
    attempts: int
    wall_ms: Annotated[int, Doc("When it became a dead letter.")]
    error: str


class DeadLetter(DeadLetterSummary):
    """A dead letter. The fields of its event are null if the event is no longer stored."""

    original_revision: int | None
    topic: str | None
    key: str | None
    redrives: int | None
    edited: bool | None
    event_wall_ms: Time | None
    size_bytes: int | None
    superseded: Annotated[bool, Doc("It is a key change that a redrive leaves, for a newer one.")]


class DeadLetterHistory(DeadLetter):
    """A dead letter with its failed attempts."""

    group: str
    failures: list[FailedAttempt]


class DeadLetterRecord(DeadLetterHistory):
    """A dead letter with its failed attempts and its event."""

    event: EventRecord | None


class Redriven(NamedTuple):
    """A dead letter, and the revision of the event that delivers it again."""

    revision: int
    redriven_as: int


@closed
class ReplayOptions(TypedDict, total=False):
    """Options of a replay."""

    pattern: Annotated[str | None, Doc("Replay only events of matching topics.")]
    key: Annotated[str | None, Doc("Replay only events with this key.")]
    rate_per_s: Annotated[Count | None, Doc("The maximum events per second.")]


class Replay(TypedDict):
    """A running or recently finished replay."""

    group: str
    id: int
    from_revision: int
    to_revision: int
    pattern: str | None
    key: str | None
    rate_per_s: int | None
    state: Literal["running", "done", "cancelled"]
    next_revision: int
    emitted: Annotated[int, Doc("Events replayed so far.")]
    wall_ms: Time
    actor: str | None
