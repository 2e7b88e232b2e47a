"""Convert between Tremula events and CloudEvents 1.0.

Structured mode is one JSON object. Binary mode puts the attributes in headers and the data in the
body. The headers of a user event may have any names, so they travel as a JSON string in one
extension attribute, `headers`. All functions are pure, and raise `InvalidCloudEvent` for bad input.
"""

import base64
import binascii
import json
import re
from collections.abc import Mapping
from datetime import UTC, datetime, timedelta
from hashlib import blake2b
from typing import Any, Final, NamedTuple
from urllib.parse import quote

from tremula.events.ancestry import event_id, origin_of
from tremula.events.event import Event, Identifier, PublishedData
from tremula.events.topics import is_reserved, validate_topic
from tremula.limits.events import MESSAGE_ID_BYTES_MAX
from tremula.values import exact_json
from tremula.values.containers import containers_by_depth
from tremula.values.timestamps import quote_with_cause, to_iso

Attribute = str | int | bool

SPEC_VERSION: Final = "1.0"
JSON_TYPE: Final = "application/json"
SOURCE_PREFIX: Final = "urn:tremula:"
# Deeper JSON is passed on unparsed, so that serializing it again cannot overflow the stack.
JSON_LEVELS_MAX: Final = 100

_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_NAME: Final = re.compile(r"[a-z0-9]+")
_TIME: Final = re.compile(
    r"\d{4}-\d\d-\d\d[Tt]\d\d:\d\d:\d\d(\.\d+)?([Zz]|[+-]\d\d:\d\d)", re.ASCII
)
_HEADER_SAFE: Final = "".join(chr(code) for code in range(0x21, 0x7F) if chr(code) not in '"%')
_HEADER_TEXT: Final = re.compile(r"[\x20-\x7e]*")
# The attributes of an exported Tremula event. The log that imports it sets them again.
_OWN_ATTRIBUTES: Final = frozenset(
    (
        "specversion", "id", "source", "type", "time", "sequence", "subject", "partitionkey",
        "actor", "correlationid", "causationid", "traceparent", "hops", "datacontenttype",
        "schemaversion", "headers", "erased",
    )
)  # fmt: skip
_MAPPED_ATTRIBUTES: Final = _OWN_ATTRIBUTES - {"id", "source", "time", "sequence", "actor", "hops"}
"""The attributes that map to arguments of a publish.

The other attributes of a foreign event are kept as `ce-<name>` headers.
"""


class InvalidCloudEvent(ValueError):
    """The value is not a CloudEvent, or cannot be published here."""


class CloudEvent(NamedTuple):
    """The context attributes by name, including extensions, and the data as bytes."""

    attributes: dict[str, Attribute]
    data: bytes | None

    @property
    def is_from_tremula(self) -> bool:
        """Whether a Tremula cluster produced the event."""
        return str(self.attributes["source"]).startswith(SOURCE_PREFIX)


class Publication(NamedTuple):
    """The arguments for publishing an incoming CloudEvent to the log."""

    topic: str
    key: str | None
    payload: bytes
    content_type: str | None
    headers: dict[str, str] | None
    schema_version: str | None
    message_id: str  # identical for every delivery of the same event
    correlation_id: str | None
    causation_id: str | None
    traceparent: str | None


def attributes(event: Event, cluster_id: str) -> dict[str, Attribute]:
    """Return an event's context attributes. `from_user_event` adds those that describe user data.

    `id` is `<cluster id>-<revision>`, which is the same on every node and survives a restore.
    `sequence` and `partitionkey` are documented extensions of the specification.
    """
    known: dict[str, Attribute | None] = {
        "specversion": SPEC_VERSION,
        "id": event_id(cluster_id, event.revision),
        "source": f"{SOURCE_PREFIX}{origin_of(cluster_id, event.revision)}",
        "type": event.topic,
        "time": timestamp(event.wall_ms),
        "sequence": f"{event.revision:020d}",  # padded so that string order is log order
        "subject": event.key or None,
        "partitionkey": event.key or None,
        "actor": event.actor,
        "correlationid": _identifier(event.correlation_id, cluster_id),
        "causationid": _identifier(event.causation_id, cluster_id),
        "traceparent": event.traceparent,
        "hops": event.hops or None,
        "erased": event.is_erased or None,
    }
    return {name: value for name, value in known.items() if value is not None}


def from_user_event(event: Event, cluster_id: str) -> CloudEvent:
    """Convert a user event, including its data."""
    data: list[Any] = [*event.data, None]  # the stored form omits an absent last item
    content_type = data[PublishedData.CONTENT_TYPE]
    headers = data[PublishedData.HEADERS]
    schema_version = data[PublishedData.SCHEMA_VERSION]
    found = attributes(event, cluster_id)
    if content_type is not None:
        found["datacontenttype"] = content_type
    if schema_version is not None:
        found["schemaversion"] = schema_version
    if headers:
        found["headers"] = json.dumps(headers, ensure_ascii=False)
    return CloudEvent(found, data[PublishedData.PAYLOAD])


def to_structured(event: CloudEvent) -> dict[str, Any]:
    """Encode in structured mode: JSON data as JSON, text as a string, anything else as base64."""
    return {**event.attributes, **_data_members(event)}


def to_binary(event: CloudEvent) -> tuple[dict[str, str], bytes]:
    """Encode as headers and a body. Omit a content type that is not a valid header value."""
    headers = {
        f"ce-{name}": quote(_text(value), safe=_HEADER_SAFE)
        for name, value in event.attributes.items()
        if name != "datacontenttype"
    }
    content_type = event.attributes.get("datacontenttype")
    if content_type is not None and _HEADER_TEXT.fullmatch(str(content_type)):
        headers["content-type"] = str(content_type)
    return headers, event.data or b""


def from_structured(value: object) -> CloudEvent:
    """Parse a structured-mode event from a decoded JSON object."""
    if not isinstance(value, dict):
        raise InvalidCloudEvent("a CloudEvent is a JSON object")
    members = {name: member for name, member in value.items() if member is not None}
    data, encoded = members.pop("data", None), members.pop("data_base64", None)
    event = CloudEvent(_validate_attributes(members), None)
    if encoded is not None:
        if data is not None:
            raise InvalidCloudEvent("set either data or data_base64, not both")
        return event._replace(data=_from_base64(encoded))
    if data is None and "data" not in value:
        return event
    content_type = event.attributes.get("datacontenttype")
    if content_type is not None:
        is_text = isinstance(data, str) and not is_json(str(content_type))
    else:
        # It was published without a content type.
        is_text = isinstance(data, str) and event.is_from_tremula
        if not event.is_from_tremula:
            event.attributes["datacontenttype"] = JSON_TYPE  # the specification's default
    return event._replace(data=_encoded(data, "data") if is_text else _from_json(data))


def to_publication(event: CloudEvent) -> Publication:
    """Map an event to a publish: its type becomes the topic and its partition key the key.

    The attributes of a foreign event that have no equivalent become `ce-<name>` headers.
    """
    found = event.attributes
    topic = str(found["type"])
    problem = validate_topic(topic)
    if problem is not None:
        raise InvalidCloudEvent(f"type: {problem}")
    if is_reserved(topic):
        raise InvalidCloudEvent(f'type: "{topic}" is reserved for system events')
    headers = _headers(found.get("headers"))
    if not event.is_from_tremula:
        for name, value in found.items():
            if name not in _MAPPED_ATTRIBUTES:
                headers[f"ce-{name}"] = _text(value)
    return Publication(
        topic=topic,
        key=_optional(found.get("partitionkey", found.get("subject"))),
        payload=event.data or b"",
        content_type=_optional(found.get("datacontenttype")),
        headers=headers or None,
        schema_version=_optional(found.get("schemaversion")),
        message_id=_message_id(event),
        correlation_id=_optional(found.get("correlationid")),
        causation_id=_optional(found.get("causationid")),
        traceparent=_optional(found.get("traceparent")),
    )


def is_json(content_type: str) -> bool:
    """Return whether a media type denotes JSON."""
    media_type = content_type.partition(";")[0].strip().lower()
    return media_type.endswith(("/json", "+json"))


def timestamp(wall_ms: int) -> str:
    """Format a cluster time as RFC 3339 in UTC, with milliseconds."""
    at = _EPOCH + timedelta(milliseconds=wall_ms)
    return at.isoformat(timespec="milliseconds").replace("+00:00", "Z")


def _data_members(event: CloudEvent) -> dict[str, Any]:
    if event.data is None:
        return {}
    try:
        text = event.data.decode()
    except UnicodeDecodeError:
        return {"data_base64": base64.b64encode(event.data).decode()}
    content_type = event.attributes.get("datacontenttype")
    if content_type is not None and not is_json(str(content_type)):
        return {"data": text}
    try:
        value = exact_json.loads(text)
        if sum(1 for _ in containers_by_depth(value)) <= JSON_LEVELS_MAX:
            # possibly a lone surrogate, which cannot be encoded
            if "\\ud" in text or "\\uD" in text:
                exact_json.dumps(value, ensure_ascii=False).encode()
            if content_type is None and isinstance(value, str):
                return {"datacontenttype": JSON_TYPE, "data": value}  # avoid reading it as text
            return {"data": value}
    except ValueError, RecursionError:
        pass  # not JSON, or it cannot be serialized as JSON again
    if content_type is None:
        return {"data": text}
    # Pass the bytes on unchanged. As text, they would be mistaken for a JSON string.
    return {"data_base64": base64.b64encode(event.data).decode()}


def _validate_attributes(members: Mapping[Any, Any]) -> dict[str, Attribute]:
    """Validate attribute names and values against the specification."""
    found: dict[str, Attribute] = {}
    for name, value in members.items():
        if not isinstance(name, str) or not _NAME.fullmatch(name):
            raise InvalidCloudEvent(f"{name!r}: an attribute name may contain only a-z and 0-9")
        if not isinstance(value, str | int):
            raise InvalidCloudEvent(f"{name}: expected a string, an integer or a boolean")
        if isinstance(value, str):
            _encoded(value, name)
        found[name] = value
    for name in ("specversion", "id", "source", "type"):
        if not isinstance(found.get(name), str) or not found[name]:
            raise InvalidCloudEvent(f"{name}: expected a non-empty string")
    if found["specversion"] != SPEC_VERSION:
        raise InvalidCloudEvent(f"specversion: expected {SPEC_VERSION}, got {found['specversion']}")
    if "time" in found:
        found["time"] = _rfc_3339(str(found["time"]))
    return found


def _rfc_3339(time: str) -> str:
    """Return a timestamp in the notation that the specification requires."""
    if _TIME.fullmatch(time):
        return time
    try:
        iso = to_iso(time)
        moment = datetime.fromisoformat(iso)
        if moment.tzinfo is not None:
            return iso if _TIME.fullmatch(iso) else moment.astimezone(UTC).isoformat()
    except ValueError, OverflowError:
        wanted = "an RFC 3339 timestamp like 2026-01-31T12:00:00Z"
        raise InvalidCloudEvent(f"time: expected {wanted}, got {quote_with_cause(time)}") from None
    example = moment.isoformat()
    raise InvalidCloudEvent(
        f"time: {time!r} has no time zone; write {example}Z for UTC, or an offset like +01:00"
    )


def _headers(value: object) -> dict[str, str]:
    """Parse the `headers` extension attribute."""
    if value is None:
        return {}
    try:
        headers = json.loads(value) if isinstance(value, str) else None
    except ValueError, RecursionError:
        headers = None
    if not isinstance(headers, dict) or not all(isinstance(text, str) for text in headers.values()):
        raise InvalidCloudEvent("headers: expected a JSON object of strings")
    return headers


def _message_id(event: CloudEvent) -> str:
    """Derive a message id from source and id. A Tremula id already includes its cluster."""
    event_id = str(event.attributes["id"])
    name = event_id if event.is_from_tremula else f"{event.attributes['source']} {event_id}"
    encoded = name.encode()
    if len(encoded) <= MESSAGE_ID_BYTES_MAX:
        return name
    return blake2b(encoded, digest_size=32).hexdigest()


def _from_base64(encoded: object) -> bytes:
    try:
        return base64.b64decode(encoded if isinstance(encoded, str) else "?", validate=True)
    except binascii.Error, ValueError:
        raise InvalidCloudEvent("data_base64: expected base64") from None


def _from_json(value: object) -> bytes:
    try:
        text = exact_json.dumps(value, ensure_ascii=False, separators=(",", ":"), allow_nan=False)
    except ValueError:
        raise InvalidCloudEvent("data: not valid JSON") from None
    return _encoded(text, "data")


def _encoded(text: str, name: str) -> bytes:
    try:
        return text.encode()
    except UnicodeEncodeError:
        raise InvalidCloudEvent(
            f"{name}: contains an unpaired surrogate, which is not valid Unicode"
        ) from None


def _identifier(value: Identifier | None, cluster_id: str) -> str | None:
    """Export a correlation or causation id. A revision becomes the id of that event."""
    return event_id(cluster_id, value) if isinstance(value, int) else value


def _optional(value: Attribute | None) -> str | None:
    return None if value is None else _text(value)


def _text(value: Attribute) -> str:
    if isinstance(value, bool):
        return "true" if value else "false"
    return str(value)
