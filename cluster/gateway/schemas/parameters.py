"""The parameters of the HTTP API: those in paths, queries and headers."""

from typing import Annotated, Any, Final, TypedDict

from pydantic import BeforeValidator, Field

from tremula.limits.keys import IDEMPOTENCY_KEY_BYTES_MAX
from tremula.requests.types import jobs, locks
from tremula.requests.types.base import (
    AfterId,
    AfterName,
    Count,
    Doc,
    Level,
    Limit,
)
from tremula.values.lease_ids import parse_lease_id

Wait = Annotated[int, Field(ge=0, le=60), Doc("Seconds to wait if there is no result yet.")]
Pattern = Annotated[str, Doc("A topic pattern such as `orders.*`.")]
After = Annotated[Count, Doc("Return events after this revision.")]
EventKey = Annotated[str, Doc("Only the events with this key.")]


def _check_lease_id(given: object) -> object:
    """Explain a bad id in words, before the pattern rejects it."""
    if isinstance(given, str):
        parse_lease_id(given)
    return given


LeaseId = Annotated[
    str,
    Field(pattern="^[0-9a-fA-F]{1,16}$"),
    BeforeValidator(_check_lease_id),
    Doc("A lease id in hexadecimal."),
]

_TAGS: Final = r'^(\*|(W/)?"[0-9]{1,18}"(, ?(W/)?"[0-9]{1,18}"){0,31})$'
HEADERS: Final[dict[str, dict[str, Any]]] = {
    "If-Match": {"type": "string", "pattern": _TAGS, "description": "A list of ETags, or `*`."},
    "If-None-Match": {"type": "string", "description": "A list of ETags, or `*`."},
    "Idempotency-Key": {
        "type": "string",
        "minLength": 1,
        "maxLength": IDEMPOTENCY_KEY_BYTES_MAX,
        "description": "A unique value. A retry with the same one repeats the first response."
        " The key is kept for 24 hours, or for `idempotency_window` in the nodes'"
        " `[limits.client]`. After that, a retry is applied as a new request.",
    },
    "Last-Event-ID": {"type": "string", "pattern": "^[0-9]{1,18}$"},
}


class ReadQuery(TypedDict, total=False):
    level: Level


class LimitQuery(TypedDict, total=False):
    limit: Limit


class WaitQuery(TypedDict, total=False):
    wait: Wait


class TraceQuery(LimitQuery, ReadQuery):
    pass


class PageQuery(LimitQuery, ReadQuery, total=False):
    after: AfterName


class KeysQuery(PageQuery, total=False):
    prefix: str
    keys_only: bool
    key: Annotated[str, Doc("Return the value of this key instead of a page.")]


class KeyQuery(TypedDict):
    key: str


class TtlQuery(TypedDict, total=False):
    ttl_ms: Annotated[Count, Doc("The time to live. Without it the key never expires.")]
    lease: LeaseId
    keep_ttl: Annotated[bool, Doc("An existing key keeps its TTL or lease instead.")]


class KeyTtlQuery(KeyQuery, TtlQuery):
    pass


class LeasePath(TypedDict):
    id: LeaseId


class LockPath(TypedDict):
    name: str


class LockHolderQuery(LockPath):
    lease: LeaseId


class LockQuery(LimitQuery, ReadQuery, total=False):
    after: Annotated[Count, Doc("Return only contenders with a greater token.")]


class ContenderQuery(WaitQuery):
    key: locks.LockKey
    token: Count
    state: locks.KnownState


class LeasesQuery(LimitQuery, ReadQuery, total=False):
    after: LeaseId


class PublishQuery(TypedDict, total=False):
    key: str
    delay_ms: Annotated[Count, Doc("Publish the event after this delay.")]
    expected_last_revision: Annotated[Count, Doc("Refuse if the topic has a newer event.")]


class EventsQuery(LimitQuery, WaitQuery, ReadQuery, total=False):
    after: After
    pattern: Pattern
    key: EventKey


class StreamQuery(TypedDict, total=False):
    pattern: Pattern
    key: EventKey
    after: After
    bookmarks: Annotated[bool, Doc("Send bookmarks as server-sent events named `bookmark`.")]
    prefix: Annotated[str, Doc("Watch the keys with this prefix, instead of a pattern.")]
    heartbeat: Annotated[int, Field(ge=1, le=60), Doc("Seconds between bookmarks. Default: 15.")]
    requests: Annotated[bool, Doc("Stream the requests that are waiting for a reply.")]
    ticket: Annotated[str, Doc("A ticket from `POST /tickets`, in place of a token.")]


class SearchFilter(TypedDict, total=False):
    pattern: Pattern
    key: str
    actor: str
    correlation_id: str
    causation_id: str
    from_revision: Count
    to_revision: Count
    from_ms: Count
    to_ms: Count


class SearchQuery(SearchFilter, LimitQuery, ReadQuery, total=False):
    cursor: Annotated[Count, Doc("The cursor of the previous page.")]
    descending: bool


class RevisionPath(TypedDict):
    revision: Count


class QueuePath(TypedDict):
    queue: str


class RequestQuery(WaitQuery, total=False):
    key: str
    timeout_ms: Annotated[Count, Doc("How long the request accepts a reply.")]


class AfterIdQuery(LimitQuery, ReadQuery, total=False):
    after: AfterId


class JobsQuery(jobs.JobFilter, AfterIdQuery, QueuePath):
    pass


class AllJobsQuery(jobs.JobFilter, AfterIdQuery, total=False):
    queue: str


class JobCountsQuery(jobs.JobFilter, ReadQuery, total=False):
    queue: str


class JobIdsQuery(jobs.JobFilter, ReadQuery, total=False):
    after: AfterId


class MemberPath(TypedDict):
    """A member of the cluster."""

    name: str
