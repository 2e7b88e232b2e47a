"""Types of the requests for publishing, reading and retaining events.

A TypedDict is a map on the wire, and a NamedTuple is an array. `@closed` refuses unknown keys.
"""

from typing import Annotated, Literal, NamedTuple, TypedDict

from tremula.requests.types.base import (
    Check,
    Count,
    Doc,
    EventRecord,
    Headers,
    More,
    Pattern,
    Time,
    TraceId,
    closed,
)

RequestId = Annotated[Count, Doc("The id that `emit` returned.")]
CaptureMode = Literal["full", "truncated", "hash", "none"]


@closed
class PublishOptions(TypedDict, total=False):
    """Options of a published event."""

    message_id: Annotated[str | None, Doc("Deduplicates events of one topic for two minutes.")]
    expected_last_revision: Annotated[Count | None, Doc("Refuse if the topic has a newer event.")]
    schema_version: Annotated[str | None, Doc("Stored as the fourth item of the event's data.")]


class NewEvent(NamedTuple):
    """One event of a batch."""

    topic: str
    key: str | None
    payload: bytes
    content_type: str | None = None
    headers: Headers | None = None
    options: PublishOptions | None = None


class PublishedBatch(NamedTuple):
    """The new events of a batch."""

    first_revision: int
    events: int
    duplicates: Annotated[
        list[tuple[int, int]] | None, Doc("The position and first revision of each duplicate.")
    ] = None


@closed
class EventFilter(TypedDict, total=False):
    """Conditions that an event must all meet. Bounds are inclusive."""

    pattern: Pattern | None
    key: str | None
    actor: str | None
    correlation_id: TraceId | None
    causation_id: TraceId | None
    from_revision: Count | None
    to_revision: Count | None
    from_ms: Count | None
    to_ms: Count | None


Filter = Annotated[EventFilter, Check.FIELDS]


class LogPage(NamedTuple):
    """A page of the log. It may be empty without being the last."""

    events: list[EventRecord]
    next_revision: Annotated[int, Doc("Where to continue. Greater than the newest at the end.")]
    newest_revision: int


class QueryPage(NamedTuple):
    """A page of matching events. It may be empty without being the last."""

    events: list[EventRecord]
    cursor: Annotated[int | None, Doc("Where to continue, or null after the last page.")]
    newest_revision: int


class TracePage(NamedTuple):
    """The events of a correlation, oldest first."""

    events: list[EventRecord]
    more: More


class TopicRecord(NamedTuple):
    """A topic and the revision of its newest event."""

    topic: str
    newest: int


class TopicPage(NamedTuple):
    """A page of topics."""

    topics: list[TopicRecord]
    more: More


class DelayedEvent(NamedTuple):
    """An event that waits to be published."""

    id: int
    due_ms: Time
    topic: str
    key: str | None
    size_bytes: int


class DelayedPage(NamedTuple):
    """A page of delayed events."""

    events: list[DelayedEvent]
    more: More


class ReplyRecord(NamedTuple):
    """The reply to a request."""

    payload: bytes
    content_type: str | None
    headers: Headers | None
    actor: str | None
    wall_ms: Time


class RetentionRule(TypedDict):
    """A retention rule, or the cap on the whole log."""

    pattern: Annotated[str | None, Doc("Null for the cap.")]
    max_age_ms: int | None
    max_events: int | None
    max_bytes: int | None
    trimmed_to: Annotated[int, Doc("The revision up to which the rule has removed events.")]
    events: Annotated[int | None, Doc("Null if the rule does not need to count.")]
    bytes: int | None
    counted_to: Annotated[int | None, Doc("The revision up to which the counts are current.")]
    holder: Annotated[str | None, Doc("The group that retention must wait for next.")]
    holder_floor: int | None


class CaptureRule(TypedDict):
    """How much of a value the write events of keys with a prefix contain."""

    prefix: str
    mode: CaptureMode
    bytes: int | None
