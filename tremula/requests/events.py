"""Requests for publishing, reading and retaining events.

Each empty function declares one request's arguments and result. `@Request` gives its name, how a
node serves it, its implementation, the grant that it needs (`"name()"` is a function that computes
it), and whether nearly full disks refuse it (GROWS) or not (BOUNDED). row.py explains the keywords.
"""

# mypy: disable-error-code="empty-body, untyped-decorator"
from __future__ import annotations

from typing import TYPE_CHECKING

from tremula.requests.row import (
    AWAITED,
    BOUNDED,
    GROWS,
    INTERNAL,
    MUTATION,
    ONE_WAY,
    PAGE,
    SEARCH,
    STREAM,
    Request,
)

if TYPE_CHECKING:
    from tremula.requests.types import events as t
    from tremula.requests.types.base import (
        AfterId,
        AfterName,
        Changed,
        Count,
        Done,
        EventRecord,
        Headers,
        IsNew,
        Limit,
        Pattern,
        Revision,
        Start,
        Time,
        TraceId,
    )


@Request(
    "publish",
    MUTATION,
    "cluster.core.machine.publishing:publish",
    "topics.publish topic",
    GROWS,
    effect=True,
    vetoed="publish",
    in_series=True,
)
def publish(
    topic: str,
    key: str | None,
    payload: bytes,
    content_type: str | None = None,
    headers: Headers | None = None,
    options: t.PublishOptions | None = None,
) -> Revision:
    """Publish an event. A duplicate `message_id` returns the first revision, before
    `expected_last_revision` is checked."""


@Request(
    "publish_batch",
    MUTATION,
    "cluster.core.machine.publishing:publish_batch",
    "events()",
    GROWS,
    effect=True,
    nests="events",
    vetoed="publish",
)
def publish_batch(items: list[t.NewEvent]) -> t.PublishedBatch:
    """Publish several events atomically. The result counts only new events."""


@Request(
    "publish_later",
    MUTATION,
    "cluster.core.machine.publishing:publish_later",
    "topics.publish topic",
    GROWS,
    effect=True,
    vetoed="publish",
)
def publish_later(
    topic: str,
    key: str | None,
    payload: bytes,
    content_type: str | None,
    headers: Headers | None,
    options: t.PublishOptions | None,
    delay_ms: Count | None,
    at_wall_ms: Time | None = None,
) -> int:
    """Publish an event after a delay or at a given time. Return the id of the delayed event. It is
    published once, never early, in order of time and id, and usually within 200 ms. A duplicate
    `message_id` returns the first id."""


@Request(
    "delayed.cancel",
    MUTATION,
    "pubsub.publishing.delayed:cancel",
    "delayed()",
    BOUNDED,
    effect=True,
)
def delayed_cancel(id: Count) -> bool:
    """Cancel a delayed event. Return whether it was still waiting."""


@Request("delayed.publish", INTERNAL, "pubsub.publishing.delayed:publish", "", BOUNDED)
def delayed_publish(steady_ms: Count, events_max: Count) -> int:
    """Publish the delayed events that are due, and return their number."""


@Request("message.forget", INTERNAL, "pubsub.publishing.message_ids:forget", "", BOUNDED)
def message_forget(elapsed_ms: Count) -> int:
    """Remove expired message ids, and return their number."""


@Request(
    "subscribe",
    STREAM,
    "cluster.core.server.subscribing:SubscriptionStarter.start",
    "subscribe()",
    by_ticket=True,
)
def subscribe(
    pattern: Pattern,
    start: Start,
    credits: Count,
    watch: bool | str | None = None,
    queue: str | None = None,
    key: str | None = None,
    ticket: str | None = None,
) -> None:
    """Stream matching events; each uses one credit. `watch` is true to include all system topics,
    or a key prefix to watch. `queue` limits `hooks.job.cancelling` to one queue, and `key` selects
    the events of one key. On a connection that tickets share, `ticket` authorizes the stream."""


@Request("credit", ONE_WAY, "cluster.core.server.streams:credit", "")
def credit(request_id: Count, credits: Count) -> None:
    """Allow a stream to send more events."""


@Request("cancel", ONE_WAY, "cluster.core.server.streams:cancel", "")
def cancel(request_id: Count) -> None:
    """End a stream, or a read whose result is no longer needed."""


@Request("events.read", PAGE, "cluster.core.server.event_store:read", "read()", redact="page")
def events_read(
    from_revision: Count, pattern: Pattern | None = None, limit: Limit | None = None
) -> t.LogPage:
    """Read a page of the log, and return the events that match. An empty page may not be the last.
    It fails with `compacted` or `history_changed` if events are missing."""


@Request("events.get", PAGE, "cluster.core.server.event_store:get", "all_events()")
def events_get(revision: Count) -> EventRecord | None:
    """Read one event. Return null if it is not in the log."""


@Request("events.kept", PAGE, "cluster.core.server.event_store:kept_from", "read()", by_ticket=True)
def events_kept(from_revision: Count, pattern: Pattern | None = None) -> int:
    """Return the first revision, at or after the given one, from which retention has removed no
    matching event."""


@Request("events.query", SEARCH, "cluster.core.server.event_store:query", "query()", redact="page")
def events_query(
    filter: t.Filter | None = None,
    cursor: Count | None = None,
    limit: Limit | None = None,
    descending: bool | None = None,
) -> t.QueryPage:
    """Search for events by their fields. An empty page may not be the last. Events that retention
    removed are omitted without notice."""


@Request("events.trace", SEARCH, "cluster.core.server.event_store:trace", "all_events()")
def events_trace(correlation_id: TraceId, limit: Limit | None = None) -> t.TracePage:
    """Return the events with a correlation id. The oldest, or the root event, comes first."""


@Request("topics.list", PAGE, "cluster.core.server.listings:topics", "observe")
def topics_list(after: AfterName | None = None, limit: Limit | None = None) -> t.TopicPage:
    """List the topics that clients have published to."""


@Request("delayed.list", PAGE, "cluster.core.server.listings:delayed_events", "all_events()")
def delayed_list(after: AfterId | None = None, limit: Limit | None = None) -> t.DelayedPage:
    """List the delayed events."""


@Request(
    "emit",
    MUTATION,
    "cluster.core.machine.replies:emit",
    "topics.publish topic",
    GROWS,
    since=9,
    effect=True,
    vetoed="publish",
)
def emit(
    topic: str,
    key: str | None,
    payload: bytes,
    content_type: str | None,
    headers: Headers | None,
    options: t.PublishOptions | None,
    timeout_ms: Count,
) -> Revision:
    """Publish an event that expects a reply. Its revision is the id of the request. It has the
    header `reply-until`. Only the caller can get the reply, and should then send `reply.forget`."""


@Request(
    "respond",
    MUTATION,
    "cluster.core.machine.replies:respond",
    "respond()",
    GROWS,
    since=9,
    effect=True,
    vetoed="respond",
)
def respond(
    id: t.RequestId, payload: bytes, content_type: str | None = None, headers: Headers | None = None
) -> bool:
    """Reply to a request. Return whether the reply was accepted."""


@Request("reply.wait", AWAITED, "cluster.core.server.request_reply:ReplyWaiters.start", "")
def reply_wait(
    id: t.RequestId, timeout_ms: Count | None = None
) -> t.ReplyRecord | tuple[()] | None:
    """Wait up to 10 seconds for a reply. An empty array means that the request expired, and null
    that the caller should wait again."""


@Request("reply.forget", MUTATION, "pubsub.publishing.replies:forget", "", BOUNDED, since=9)
def reply_forget(id: t.RequestId, later: bool | None = None) -> bool:
    """Delete the caller's request, with `later` only after 15 seconds. Return whether it
    existed."""


@Request("reply.expire", INTERNAL, "pubsub.publishing.replies:expire", "", BOUNDED, since=9)
def reply_expire(steady_ms: Count) -> int:
    """Remove expired requests, and return their number."""


@Request("retention.set", MUTATION, "pubsub.retention_rules:set_rule", "admin", BOUNDED)
def retention_set(
    pattern: str,
    max_age_ms: Count | None,
    max_events: Count | None = None,
    max_bytes: Count | None = None,
) -> IsNew:
    """Set the retention rule for a topic pattern. The log's newest event is never removed."""


@Request("retention.delete", MUTATION, "pubsub.retention_rules:delete_rule", "admin", BOUNDED)
def retention_delete(pattern: str) -> Done:
    """Delete a retention rule."""


@Request("retention.cap", MUTATION, "pubsub.retention_rules:set_cap", "admin", BOUNDED)
def retention_cap(max_events: Count | None, max_bytes: Count | None = None) -> Done:
    """Limit the size of the whole log."""


@Request("retention.trim", INTERNAL, "pubsub.retention:trim", "", BOUNDED)
def retention_trim(batches_max: Count) -> int:
    """Remove events that exceed the retention rules, and return their number."""


@Request("retention.list", PAGE, "cluster.core.server.listings:retention_rules", "observe")
def retention_list() -> list[t.RetentionRule]:
    """List the retention rules in order of precedence, followed by the cap."""


@Request("capture.set", MUTATION, "hooks.capture:set_rule", "admin", BOUNDED)
def capture_set(prefix: str, mode: t.CaptureMode, bytes: Count | None = None) -> Changed:
    """Set how much of a value the write events of a key prefix contain. `bytes` applies to
    `truncated` and defaults to 1024."""


@Request("capture.delete", MUTATION, "hooks.capture:delete_rule", "admin", BOUNDED)
def capture_delete(prefix: str) -> Done:
    """Delete a capture rule."""


@Request("capture.seed", INTERNAL, "hooks.capture:seed", "", BOUNDED)
def capture_seed(rules: list[tuple[str, t.CaptureMode, int | None]]) -> list[str]:
    """Adopt the capture rules of a configuration file. Return the prefixes that already have
    another rule."""


@Request("capture.list", PAGE, "cluster.core.server.listings:capture_rules", "observe")
def capture_list() -> list[t.CaptureRule]:
    """List the capture rules."""
