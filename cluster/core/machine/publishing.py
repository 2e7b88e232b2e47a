"""The operations that publish events of users to their topics, at once or later.

The arguments of one event are `[topic, key, payload, content_type?, headers?, options?]`. A *plain*
event has neither headers nor options, so many of them can be validated and emitted in one loop. A
function named `..._problem` validates arguments, and returns a Rejection or None.
"""

from collections.abc import Callable, Sequence
from functools import lru_cache, partial
from typing import Any, Final

from cluster.core.machine.apply_context import ApplyContext
from cluster.core.machine.operations import is_text
from pubsub.publishing import delayed, message_ids
from pubsub.publishing.topic_tails import last_revision
from tremula.events.topics import is_reserved, validate_topic
from tremula.limits.events import (
    DELAY_MS_MAX,
    MESSAGE_ID_BYTES_MAX,
    SCHEMA_VERSION_BYTES_MAX,
    SEGMENT_BYTES_MAX,
    TOPIC_SEGMENTS_MAX,
)
from tremula.limits.keys import (
    CONTENT_TYPE_BYTES_MAX,
    HEADER_NAME_BYTES_MAX,
    HEADER_VALUE_BYTES_MAX,
    HEADERS_MAX,
    KEY_BYTES_MAX,
    PAYLOAD_BYTES_MAX,
    PUBLISH_BATCH_EVENTS_MAX,
)
from tremula.values.arguments import is_count, malformed
from tremula.values.rejection import Rejection

_TOPIC_CACHE_SIZE: Final = 4_096

EXPECTED: Final = "expected_last_revision"
MESSAGE_ID: Final = "message_id"
SCHEMA_VERSION: Final = "schema_version"
TYPED_PLAIN_SINCE: Final = 11
"""The entry version from which plain events may have a content type, and must have a topic."""


def publish(
    apply: ApplyContext,
    topic: Any,
    key: Any,
    payload: Any,
    content_type: Any = None,
    headers: Any = None,
    options: Any = None,
) -> int | Rejection:
    """Apply `publish`, and return the revision. Hot path.

    Options: `message_id` (a duplicate returns the original's revision and makes no event),
    `expected_last_revision` (rejected if the topic has a newer event) and `schema_version`.
    """
    problem = publish_problem(topic, key, payload, content_type, headers)
    if problem is not None:
        return problem
    if options is None:
        revision = apply.emit(topic, key, (payload, content_type, headers), apply.meta)
        apply.published[topic] = revision
        return revision
    problem = _options_problem(options)
    if problem is not None:
        return problem
    return _publish_with_options(apply, topic, key, (payload, content_type, headers), options)[0]


def publish_each(apply: ApplyContext, items: list[Any]) -> list[int]:
    """Publish independent events if all have the most common shape, and return their revisions."""
    if not _are_plain(items, apply.version):
        return []
    first, count = publish_plain(apply, items)
    return list(range(first, first + count))


def publish_batch(apply: ApplyContext, items: Any) -> list[Any] | Rejection:
    """Apply `publish_batch` atomically, and return `[first, count]` of the new events.

    Each item has the arguments of `publish`. If some are duplicates, a third element `[[position,
    revision], ...]` gives their original revisions.
    """
    if items.__class__ is not list or not items:
        return malformed("publish_batch: expected a non-empty list of events")
    if len(items) > PUBLISH_BATCH_EVENTS_MAX:
        return Rejection(
            "limit_exceeded", f"publish_batch: at most {PUBLISH_BATCH_EVENTS_MAX} events"
        )
    if _are_plain(items, apply.version):
        return publish_plain(apply, items)
    for item in items:
        problem = publish_item_problem(item)
        if problem is not None:
            return problem
    write = partial(_publish_batch_with_options, apply, items)
    return apply.atomically(write) if any(map(is_conditional, items)) else write()


def leading_events(items: list[Any], version: int) -> list[Any]:
    """Return the arguments for `publish_plain` of the events with which a transaction begins."""
    if version < TYPED_PLAIN_SINCE:
        return []
    events = []
    for item in items:
        if type(item) is not list or not 5 < len(item) < 8 or item[0] != "publish":
            break
        if item[-1] is not None:  # headers or options
            break
        events.append(item[1:6])
    return events if _are_plain(events, version) else []


def _are_plain(items: list[Any], version: int) -> bool:
    """Check for valid events of the most common shape: five arguments and no headers, in runs of
    one topic. One loop costs a third as much as validating each event separately. Hot path."""
    is_old = version < TYPED_PLAIN_SINCE
    known_topic, known_type = "" if is_old else object(), None  # the last valid ones
    for item in items:
        if item.__class__ is not list or len(item) != 5:
            return False
        topic, key, payload, content_type, headers = item
        if topic != known_topic or content_type != known_type:
            problem = publish_problem(topic, None, b"", content_type, None)
            if problem is not None or (is_old and content_type is not None):
                return False
            known_topic, known_type = topic, content_type
        if (
            payload.__class__ is not bytes
            or len(payload) > PAYLOAD_BYTES_MAX
            or headers is not None
            or not (key is None or (key.__class__ is str and 0 < len(key) * 4 <= KEY_BYTES_MAX))
        ):
            return False
    return True


def publish_plain(apply: ApplyContext, items: list[Any]) -> list[Any]:
    """Publish events that were checked to be plain, and return `[first, count]`."""
    first = apply.revision + 1
    meta = apply.meta
    apply.emit_all(
        [(topic, key, (payload, kind, None), meta) for topic, key, payload, kind, _ in items]
    )
    published = apply.published
    for revision, item in enumerate(items, first):
        published[item[0]] = revision
    return [first, len(items)]


def publish_later(
    apply: ApplyContext,
    topic: Any,
    key: Any,
    payload: Any,
    content_type: Any,
    headers: Any,
    options: Any,
    delay_ms: Any,
    at_wall_ms: Any = None,
) -> int | Rejection:
    """Apply `publish_later`, and return the id of the delayed event.

    Exactly one of `delay_ms` and `at_wall_ms` is given, and a time in the past means now. A
    `message_id` identifies this request: a duplicate returns the original's id.
    """
    problem = (
        publish_problem(topic, key, payload, content_type, headers)
        or (None if options is None else _options_problem(options))
        or _time_problem(apply, delay_ms, at_wall_ms)
    )
    if problem is not None:
        return problem
    options = options or {}
    if options.get(EXPECTED) is not None:
        # No client would receive the rejection when the event is due.
        return malformed(f"publish_later: {EXPECTED} cannot be used with a delay")
    message_id = options.get(MESSAGE_ID)
    if message_id is not None:
        known = message_ids.find_duplicate(apply, message_ids.DELAYED, topic, message_id)
        if known is not None:
            return known
    data = _data(payload, content_type, headers, options)
    delayed_id = delayed.schedule(apply, delay_ms, at_wall_ms, topic, key, data)
    if message_id is not None and not isinstance(delayed_id, Rejection):
        message_ids.remember(apply, message_ids.DELAYED, topic, message_id, delayed_id)
    return delayed_id


def publish_item_problem(item: Any) -> Rejection | None:
    """Validate one event of a batch or a transaction. `item` excludes the operation's name."""
    if item.__class__ is list and len(item) == 6:
        *item, options = item
        if options is not None and (problem := _options_problem(options)) is not None:
            return problem
    if not isinstance(item, Sequence) or not 3 <= len(item) <= 5:
        return malformed("publish: expected a topic, a key and a payload")
    topic, key, payload, content_type, headers, *_ = *item, None, None
    return publish_problem(topic, key, payload, content_type, headers)


def is_conditional(item: Sequence[Any]) -> bool:
    """Check whether the state may reject a well-formed event. `item` is as in a batch."""
    match item:
        case [_topic, _key, _payload, _content_type, _headers, dict(options)]:
            return options.get(EXPECTED) is not None
    return False


def publish_problem(
    topic: Any, key: Any, payload: Any, content_type: Any, headers: Any, operation: str = "publish"
) -> Rejection | None:
    """Validate the arguments of a publish. Hot path.

    `operation` is the name with which a rejection starts.
    """
    if topic.__class__ is not str or len(topic) > _TOPIC_CHARACTERS_MAX:
        return malformed(f"{operation}: {_NO_TOPIC}")
    problem = _topic_problem(topic)
    if problem is not None:
        return Rejection(problem.code, f"{operation}: {problem.detail}")
    if payload.__class__ is not bytes:
        return malformed(f"{operation}: the payload must be bytes")
    if len(payload) > PAYLOAD_BYTES_MAX:
        return Rejection(
            "limit_exceeded", f"{operation}: a payload has at most {PAYLOAD_BYTES_MAX} bytes"
        )
    if key is not None and not (key and is_text(key, KEY_BYTES_MAX)):
        return malformed(
            f"{operation}: the key must be a string of 1 to {KEY_BYTES_MAX} bytes or nil",
        )
    if content_type is not None and not is_text(content_type, CONTENT_TYPE_BYTES_MAX):
        return malformed(
            f"{operation}: the content type must be a string of at most"
            f" {CONTENT_TYPE_BYTES_MAX} bytes",
        )
    return None if headers is None else _headers_problem(headers, operation)


def _publish_with_options(
    apply: ApplyContext,
    topic: str,
    key: str | None,
    data: tuple[Any, Any, Any],
    options: dict[str, Any],
) -> tuple[int, bool] | tuple[Rejection, bool]:
    """Publish with valid options. Returns the revision, and whether the event is a duplicate."""
    message_id, expected = options.get(MESSAGE_ID), options.get(EXPECTED)
    known: int | None = None
    if expected is not None:
        # A duplicate gets the original's result, even if the topic has newer events.
        if message_id is not None:
            known = message_ids.find_duplicate(apply, message_ids.PUBLISHED, topic, message_id)
        found = last_revision(apply, topic) if known is None else 0
        if found > expected:
            return Rejection(
                "revision_mismatch", f'topic "{topic}" is at revision {found}, expected {expected}'
            ), False
    if message_id is not None and known is None:
        following = apply.revision + 1
        known = message_ids.remember(apply, message_ids.PUBLISHED, topic, message_id, following)
    if known is not None:
        return known, True
    revision = apply.emit(topic, key, _data(*data, options), apply.meta)
    apply.published[topic] = revision
    return revision, False


def _publish_batch_with_options(apply: ApplyContext, items: list[Any]) -> list[Any] | Rejection:
    """Publish a validated batch in which events have options."""
    first = apply.revision + 1
    before: list[list[int]] = []
    for position, item in enumerate(items):
        padded: list[Any] = [*item, None, None, None]
        topic, key, payload, content_type, headers, options = padded[:6]
        data = payload, content_type, headers
        revision, is_duplicate = _publish_with_options(apply, topic, key, data, options or {})
        if isinstance(revision, Rejection):
            return revision
        if is_duplicate:
            before.append([position, revision])
    count = apply.revision + 1 - first
    return [first, count, before] if before else [first, count]


def _data(
    payload: Any, content_type: Any, headers: Any, options: dict[str, Any]
) -> tuple[Any, ...]:
    """Return the data that the log stores for a user event (tremula/events/event.py)."""
    schema_version = options.get(SCHEMA_VERSION)
    if schema_version is None:
        return payload, content_type, headers
    return payload, content_type, headers, schema_version


def _options_problem(options: Any) -> Rejection | None:
    if options.__class__ is not dict:
        return malformed("publish: options must be a map or nil")
    for name, value in options.items():
        check = _OPTIONS.get(name) if name.__class__ is str else None
        if check is None:
            return malformed(f"publish: the options are {', '.join(_OPTIONS)}")
        is_valid, expected = check
        if value is not None and not is_valid(value):
            return malformed(f"publish: {name} must be {expected}")
    return None


def _time_problem(apply: ApplyContext, delay_ms: Any, at_wall_ms: Any) -> Rejection | None:
    if (delay_ms is None) == (at_wall_ms is None):
        return malformed("publish_later: expected either delay_ms or at_wall_ms")
    if delay_ms is None:
        if is_count(at_wall_ms) and at_wall_ms <= apply.wall_ms + DELAY_MS_MAX:
            return None
    elif is_count(delay_ms) and delay_ms <= DELAY_MS_MAX:
        return None
    return malformed(f"publish_later: a time is an integer, at most {DELAY_MS_MAX} ms from now")


def _headers_problem(headers: Any, operation: str) -> Rejection | None:
    if headers.__class__ is not dict:
        return malformed(f"{operation}: headers must be a map of strings or nil")
    if len(headers) > HEADERS_MAX:
        return Rejection("limit_exceeded", f"{operation}: at most {HEADERS_MAX} headers")
    for name, text in headers.items():
        if (
            name.__class__ is text.__class__ is str
            and len(name) * 4 <= HEADER_NAME_BYTES_MAX
            and len(text) * 4 <= HEADER_VALUE_BYTES_MAX
        ):
            continue  # within the limits even at four bytes per character
        if not (is_text(name, HEADER_NAME_BYTES_MAX) and is_text(text, HEADER_VALUE_BYTES_MAX)):
            return malformed(
                f"{operation}: a header name must be a string of at most {HEADER_NAME_BYTES_MAX}"
                f" bytes, and its value a string of at most {HEADER_VALUE_BYTES_MAX} bytes",
            )
    return None


_OPTIONS: Final[dict[str, tuple[Callable[[Any], bool], str]]] = {
    MESSAGE_ID: (
        lambda value: bool(value) and is_text(value, MESSAGE_ID_BYTES_MAX),
        f"a string of 1 to {MESSAGE_ID_BYTES_MAX} bytes",
    ),
    EXPECTED: (is_count, "a non-negative integer"),
    SCHEMA_VERSION: (
        lambda value: bool(value) and is_text(value, SCHEMA_VERSION_BYTES_MAX),
        f"a string of 1 to {SCHEMA_VERSION_BYTES_MAX} bytes",
    ),
}
_TOPIC_CHARACTERS_MAX: Final = TOPIC_SEGMENTS_MAX * (SEGMENT_BYTES_MAX + 1)
_NO_TOPIC: Final = (
    f"the topic must be a string of at most {TOPIC_SEGMENTS_MAX} segments of"
    f" {SEGMENT_BYTES_MAX} bytes"
)


@lru_cache(_TOPIC_CACHE_SIZE)
def _topic_problem(topic: str) -> Rejection | None:
    """Validate a topic. The function is pure, so its cache is not node state."""
    problem = validate_topic(topic)
    if problem is not None:
        return malformed(problem)
    if is_reserved(topic):
        return Rejection("reserved_topic", f'"{topic}" is reserved for system events')
    return None
