"""The JSON bodies and responses of the HTTP API that differ from those of the request table.

The class names are the schema names in OpenAPI.
"""

from typing import Annotated, Any, Literal, NotRequired, Required, TypedDict

from cluster.gateway.schemas.parameters import LeaseId, LimitQuery, Pattern, Wait, WaitQuery
from tremula.requests.types import groups, handlers, keys, nodes, workflows
from tremula.requests.types.base import (
    Check,
    Count,
    Doc,
    Duration,
    Headers,
    More,
    Start,
    Time,
    TraceId,
    closed,
)

Encoding = Literal["utf-8", "base64"]
Payload = Annotated[Any, Doc("A string is stored as it is, and any other value as JSON.")]


class JsonEffect(TypedDict):
    """Stands for the schema that `openapi.py` derives from the request table."""


Effects = list[JsonEffect]

# Request bodies


@closed
class Condition(TypedDict, total=False):
    """A comparison of a key's revision or value. With neither, the key must not exist.

    Instead of a key, `lock` and `token` require that this fencing token holds the lock.
    """

    key: str
    lock: str
    token: Count
    revision: Count
    value: str
    value_encoding: Encoding


class Increment(TypedDict):
    key: str
    amount: NotRequired[keys.Amount]
    ttl_ms: NotRequired[Annotated[Count, Doc("The time to live of a new key.")]]
    lease: NotRequired[LeaseId]


Transaction = TypedDict(
    "Transaction",
    {"if": list[Annotated[Condition, Check.FIELDS]], "then": Effects, "else": Effects},
    total=False,
)


class LeaseGrant(TypedDict, total=False):
    ttl: Annotated[Duration, Doc("At least `500ms`. Default: `10s`.")]
    ttl_ms: Count
    id: LeaseId


class LockRequest(TypedDict, total=False):
    ttl: Annotated[Duration, Doc("The TTL of the holder's lease. Default: `15s`.")]
    ttl_ms: Count
    wait: Annotated[Wait, Doc("Seconds to wait in the queue if the lock is held.")]
    limit: Annotated[Count, Doc("Use a semaphore for this many holders.")]
    election: Annotated[bool, Doc("Campaign in an election.")]
    value: Payload
    value_encoding: Encoding


class LeaseIds(TypedDict):
    ids: list[LeaseId]


class GroupDefinition(TypedDict, total=False):
    pattern: Required[Pattern]
    mode: Literal["partitioned", "competing"]
    start: Start
    partitions: Count
    version: Count
    protected: Annotated[bool, Doc("Whether retention waits for the group.")]
    cooldown: Duration
    lease: Duration
    max_deliveries: Count
    backoff: list[Duration] | Duration
    max_in_flight: Count
    ordered: Annotated[bool, Doc("Deliver one event per key at a time.")]


class Signal(TypedDict):
    name: str
    value: NotRequired[Any]


class Fetch(LimitQuery, WaitQuery):
    member: str
    join: NotRequired[Annotated[bool, Doc("If false, refuse a member that has no session.")]]


class Progress(TypedDict):
    member: str
    receipt: str
    percent: NotRequired[Count]
    text: NotRequired[Annotated[str, Doc("Appended to the job's log.")]]


@closed
class Settlement(TypedDict, total=False):
    """The outcome of a fetched event or job."""

    receipt: Required[str]
    verdict: Annotated[groups.Verdict, Doc("Default: `ack`.")]
    result: Annotated[Any, Doc("The result of a completed job.")]
    result_encoding: Encoding
    delay_ms: Annotated[Count | None, Doc("For `nack` and `later`.")]
    error: Annotated[str | None, Doc("For `nack` and `dead`.")]
    lease_ms: Annotated[Count | None, Doc("For `extend`.")]
    effects: Effects | None


class Settle(TypedDict):
    member: str
    answers: list[Annotated[Settlement, Check.FIELDS]]


# Responses


class Key(TypedDict):
    """A key. The value is omitted if only keys were requested."""

    key: str
    value: NotRequired[bytes]
    revision: int
    create_revision: int
    version: int
    expires_ms: Time | None
    lease: LeaseId | None


class Keys(TypedDict):
    keys: list[Key]
    more: More
    revision: int


class Written(TypedDict):
    revision: int


class Deleted(TypedDict):
    revision: int | None
    existed: bool


class Incremented(TypedDict):
    value: Annotated[int, Doc("The sum.")]
    revision: int


class Transacted(TypedDict):
    succeeded: Annotated[bool, Doc("Whether all conditions held.")]
    results: Annotated[list[Any], Doc("The result of each effect in the branch that ran.")]


class LockHolder(TypedDict):
    key: str
    token: Annotated[int, Doc("The fencing token.")]
    lease: LeaseId


class Released(TypedDict):
    released: Annotated[bool, Doc("False if the lease did not hold the lock.")]


class Contender(LockHolder):
    is_holder: bool
    kind: Annotated[str | None, Doc("`lock`, `semaphore`, `election`, or null for a plain key.")]
    limit: int
    actor: str | None
    value: NotRequired[str]
    value_encoding: NotRequired[Encoding]


class Contenders(TypedDict):
    contenders: list[Contender]
    after: Annotated[int | None, Doc("The `after` of the next page, or null after the last.")]
    revision: int


class LeaseRenewed(TypedDict):
    id: LeaseId


class LeaseGranted(LeaseRenewed):
    ttl_ms: int


class LeaseListed(LeaseGranted):
    remaining_ms: Annotated[int, Doc("The time until it expires, unless it is renewed.")]
    owner: Annotated[str | None, Doc("The principal that requested it.")]
    key_count: int


class LeaseWithKeys(LeaseListed):
    keys: Annotated[list[str], Doc("The attached keys that the caller may read, in order.")]


class Leases(TypedDict):
    leases: list[LeaseListed]
    more: More


class LeasesRenewed(TypedDict):
    gone: Annotated[list[LeaseId], Doc("The leases that have expired or were revoked.")]


class Topic(TypedDict):
    topic: str
    newest: Annotated[int, Doc("The revision of its newest event.")]


class Topics(TypedDict):
    topics: list[Topic]
    more: More


class Published(TypedDict, total=False):
    """The revision of the event, or the id of a delayed event."""

    revision: int
    id: int


class Event(TypedDict):
    """An event of the log."""

    revision: int
    topic: str
    key: str | None
    time_ms: Time
    actor: str | None
    correlation_id: TraceId | None
    causation_id: TraceId | None
    traceparent: str | None
    data: Annotated[dict[str, Any], Doc("The fields that the event reference lists for the topic.")]


class EventPage(TypedDict):
    events: list[Event]
    next: Annotated[int, Doc("The value of `after` for the next page.")]
    newest: int


class Found(TypedDict):
    events: list[Event]
    cursor: Annotated[int | None, Doc("Where to continue, or null after the last page.")]
    newest: int


class Trace(TypedDict):
    events: list[Event]
    more: More


class Reply(TypedDict):
    payload: bytes
    content_type: str | None
    headers: Headers
    actor: str | None
    time_ms: Time


class Replied(TypedDict):
    id: int
    reply: Reply | None


class _Receipt(TypedDict):
    receipt: Annotated[str, Doc("Identifies this delivery when it is settled.")]
    attempt: int


class Leased(_Receipt, Event):
    """A leased event or job."""


class Gone(_Receipt):
    """A leased event that retention has removed. Acknowledge it."""

    gone: bool


class Fetched(TypedDict, total=False):
    events: Required[list[Leased | Gone]]
    waited_ms: Annotated[int, Doc("The lease started at least this long after the request.")]
    lease_ms: Annotated[int, Doc("How long the lease lasts from then.")]
    lost: Annotated[int, Doc("How many events the group has lost to retention so far, if any.")]


class Refused(TypedDict):
    revision: int
    code: str
    detail: str | None


class Settled(TypedDict):
    refused: list[Refused]


class QueueName(TypedDict):
    """Returned instead of a queue that was changed but could not be read."""

    queue: str


class Submitted(TypedDict):
    id: int
    is_new: bool


class Signalled(TypedDict):
    id: int


class TimelineEntry(workflows.JournalEntry):
    event: Event | None  # type: ignore[misc]


class RunTimeline(workflows.Timeline):
    entries: list[TimelineEntry]  # type: ignore[misc]


class DeadLetterDetails(groups.DeadLetterHistory):
    """A dead letter with its failed attempts and its event."""

    event: Event | None


@closed
class Redrive(TypedDict):
    """The dead letters to deliver again."""

    revisions: list[Count]
    force: NotRequired[Annotated[bool | None, Doc("Also deliver superseded key changes.")]]


class RedriveResult(TypedDict):
    """A dead letter that was delivered again, or left because it is superseded."""

    revision: int
    redriven_as: Annotated[int | None, Doc("The revision of the new event; null if it was left.")]
    superseded: NotRequired[Annotated[bool, Doc("Its key has a newer change, so it was left.")]]


class _NodeCounts(TypedDict):
    nodes_asked: int
    nodes_answered: int


class EventStages(_NodeCounts):
    handlers: list[handlers.HandlerStage]
    source: NotRequired[handlers.Source]


class HandlerHistory(_NodeCounts):
    handler: str
    attempts: list[handlers.Attempt]
    interval_ms: int
    activity: handlers.Activity


class ReachableNode(nodes.Status):
    endpoint: str


class UnreachableNode(TypedDict):
    endpoint: str
    unreachable: Annotated[str, Doc("The error.")]


class GatewayHealth(TypedDict):
    faults: Annotated[int, Doc("Internal errors since the gateway started.")]


class Health(TypedDict):
    nodes: list[ReachableNode | UnreachableNode]
    findings: list[nodes.DescribedFinding]
    gateway: GatewayHealth


class Problem(TypedDict):
    """An error as in RFC 9457. The error reference lists the further fields of each `kind`."""

    status: int
    title: str
    detail: str
    kind: NotRequired[str]
    code: NotRequired[str]
    outcome: Literal["did not happen", "unknown"]
