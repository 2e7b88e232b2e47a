"""Encode and decode the JSON of the HTTP API.

Bytes are a string if they are valid UTF-8, and Base64 otherwise; the field `NAME_encoding` says
which. An event has the fields that docs/reference/events.md lists for its topic.
"""

import base64
from collections.abc import Callable, Iterable, Mapping
from itertools import accumulate
from typing import Any, Final

from tremula.errors import LimitExceeded, Malformed
from tremula.events.catalogue import TRIGGERED
from tremula.events.event import Event, PublishedData
from tremula.events.publisher import as_text, exact_payload
from tremula.values import exact_json
from tremula.values.containers import containers_by_depth

JSON: Final = "application/json"
PROBLEM: Final = "application/problem+json"
JSON_DEPTH_MAX: Final = 256
"""Levels of arrays and objects in a body. Code that reads a body may recurse through them."""
JSON_VALUES_MAX: Final = 600_000
"""Commas, arrays and objects in a body: more than a flat payload of the largest size has. Arrays
count twice, because no other thread runs while nested ones are decoded or encoded."""
_ENCODED_AT_ONCE_MAX: Final = 10_000  # values; a float takes up to 2 us


def dumps(value: object, encode: Callable[..., str] = exact_json.dumps) -> bytes:
    """Encode JSON in UTF-8. A lone surrogate stays the escape sequence that it was."""
    text = encode(value, ensure_ascii=False, separators=(",", ":"))
    return text.encode("utf-8", "backslashreplace")


def dumps_field(value: object) -> bytes:
    """Encode a part of a request's body again. A large body is handled in a thread, which must not
    hold the GIL for long."""
    counts = accumulate(sum(map(len, level)) for level in containers_by_depth(value))
    is_large = any(count > _ENCODED_AT_ONCE_MAX for count in counts)
    return dumps(value, exact_json.dumps_in_steps if is_large else exact_json.dumps)


def loads(text: str) -> Any:
    """Decode JSON so that `dumps` writes the same values again, or raise a DefiniteError."""
    is_long = 2 * len(text) > JSON_VALUES_MAX
    # Doubling each bracket makes arrays count twice.
    values = exact_json.count_values(text.replace("[", "[[")) if is_long else 0
    if values > JSON_VALUES_MAX:
        raise LimitExceeded("json_values_max", values, JSON_VALUES_MAX)
    try:
        value = exact_json.loads(text)
        is_too_deep = len(text) > 2 * JSON_DEPTH_MAX and any(
            depth > JSON_DEPTH_MAX for depth, _ in enumerate(containers_by_depth(value), 1)
        )
    except RecursionError:
        is_too_deep = True
    except ValueError as error:
        raise Malformed(f"the body is not valid JSON: {error}") from None
    if is_too_deep:
        raise Malformed(f"JSON may be nested at most {JSON_DEPTH_MAX} levels deep")
    return value


def plain(value: object) -> Any:
    """Convert a result to JSON values, replacing bytes, tuples and events."""
    if isinstance(value, Event):
        return event_of(value)
    if isinstance(value, dict):
        found: dict[str, Any] = {}
        for name, each in value.items():
            if isinstance(each, bytes):
                found |= text_of(str(name), each)
            else:
                found[str(name)] = plain(each)
        return found
    if isinstance(value, list | tuple):
        return [plain(each) for each in value]
    if isinstance(value, bytes):
        return text_of("value", value)
    return value


def event_of(event: Event) -> dict[str, Any]:
    """Return an event as JSON, with its metadata."""
    return {
        "revision": event.revision,
        "topic": event.topic,
        "key": event.key,
        "time_ms": event.wall_ms,
        "actor": event.actor,
        "correlation_id": event.correlation_id,
        "causation_id": event.causation_id,
        "traceparent": event.traceparent,
        "data": _data_of(event),
    }


def _data_of(event: Event) -> dict[str, Any]:
    """Return an event's data. The JSON of a trigger is encoded here, which may be in a thread."""
    data = exact_payload(event)
    if event.topic == TRIGGERED and isinstance(data["payload"], list | dict):
        # The encoder copies the text of a `Number` unchanged, so this embeds the finished JSON.
        data["payload"] = exact_json.Number(dumps_field(data["payload"]).decode())
    return data


def parsed_bytes(events: Iterable[Event]) -> int:
    """Return how much JSON `event_of` parses for these events."""
    return sum(
        len(event.data[PublishedData.PAYLOAD] or b"")
        for event in events
        if event.topic == TRIGGERED
    )


def text_of(name: str, value: bytes) -> dict[str, str]:
    """Return the fields `NAME` and `NAME_encoding` for bytes."""
    text, encoding = as_text(value)
    return {name: text, f"{name}_encoding": encoding}


def bytes_of(fields: Mapping[str, Any], name: str) -> bytes:
    """Return the bytes of a string in its `NAME_encoding`, or of any other value as JSON."""
    value, encoding = fields[name], fields.get(f"{name}_encoding")
    if encoding not in (None, "utf-8", "base64"):
        raise Malformed(f'{name}_encoding must be "utf-8" or "base64"')
    if encoding == "base64":
        try:
            return base64.b64decode(value, validate=True)
        except TypeError, ValueError:
            raise Malformed(f"{name} must be a string in Base64") from None
    try:
        return value.encode() if isinstance(value, str) else dumps_field(value)
    except UnicodeEncodeError:
        raise Malformed(f"{name} has a lone surrogate; send binary data in Base64") from None
