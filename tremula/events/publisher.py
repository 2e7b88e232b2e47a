"""Present committed events to users, programs and other systems.

The state machine stores an event when it applies the change itself. The pure functions here only
format it: `payload` as plain JSON data, and `cloud_event` as a CloudEvents 1.0 structure. They
never affect the state. `catalogue` lists the event types.
"""

import base64
import json
from collections.abc import Callable, Mapping, Sequence
from itertools import zip_longest
from typing import Any, Final

from tremula.events import cloudevents
from tremula.events.catalogue import CATALOGUE, TRIGGERED, TRIGGERED_TOPIC_HEADER
from tremula.events.event import (
    VALUE_OR_PAYLOAD,
    DeleteData,
    Event,
    ExpiryData,
    LockData,
    PublishedData,
    WriteData,
)
from tremula.events.key_changes import KEY_CHANGED, KeyChange
from tremula.values import exact_json, zoned_json
from tremula.values.exact_json import refuse_constant
from tremula.values.lease_ids import format_lease_id

Payload = dict[str, Any]
_WRITTEN: Final = "hooks.kv.write_committed"
_REMOVED: Final = ("hooks.kv.delete_committed", "hooks.kv.ttl_expired")
_DECODER: Final = json.JSONDecoder(
    parse_constant=refuse_constant
)  # `loads` builds one for each call
_UNTYPED: Final = ("", "application/x-www-form-urlencoded")  # `curl -d` sends this for any body


def payload(event: Event) -> Payload:
    """Return an event's payload as JSON data, with the fields listed in the catalogue."""
    build = _PAYLOADS.get(event.topic)
    if build is not None:
        return build(event)
    if event.topic in CATALOGUE:
        return _as_catalogued(event)
    if event.is_system:
        # This event type is from a newer release, so show it as it is stored.
        return {"key": event.key, "data": _plain(event.data)}
    return _user_event(event)


def text(event: Event) -> str | None:
    """Return only the written value or published payload, if it is text. Hot path."""
    if event.topic != _WRITTEN and event.is_system:
        return None
    written = event.data[VALUE_OR_PAYLOAD]
    try:
        return None if written is None else written.decode()
    except UnicodeDecodeError:
        return None


def content(event: Event) -> Any:
    """Return what the user published or wrote, decoded. See `HookContext.content`."""
    if event.is_erased:
        return None
    if not event.is_system:
        return decode_content(event.payload, event.content_type)
    if event.topic == _WRITTEN or event.topic in _REMOVED:
        return None if event.value is None else decode_content(event.value, None)
    if event.topic == KEY_CHANGED:
        value = KeyChange.of(event.data).value
        return None if value is None else decode_content(value, None)
    return payload(event)


def job_content(body: bytes, content_type: str | None) -> Any:
    """Return what was submitted. `submit` sets a content type for everything but bytes."""
    return body if content_type is None else decode_content(body, content_type)


def decode_content(body: bytes, content_type: str | None) -> Any:
    """Decode JSON to a value and text to a string, and leave other data as bytes.

    Without a content type, the data itself decides. Raises ValueError if it is declared as JSON and
    is not.
    """
    media_type = (content_type or "").partition(";")[0].strip().lower()
    if cloudevents.is_json(media_type):
        return zoned_json.loads(body)
    if media_type not in _UNTYPED and not media_type.startswith("text/"):
        return body
    try:
        decoded = body.decode()
    except UnicodeDecodeError:
        return body
    if media_type in _UNTYPED:
        try:
            parsed = _DECODER.decode(decoded.removeprefix("\ufeff"))
            return parsed if zoned_json.without_suffixes(body) == body else zoned_json.loads(body)
        except ValueError, RecursionError:
            pass  # it is plain text
    return decoded


def cloud_event(event: Event, cluster_id: str) -> Payload:
    """Return an event in the JSON format of CloudEvents 1.0 (tremula/events/cloudevents.py)."""
    if not event.is_system:
        return cloudevents.to_structured(cloudevents.from_user_event(event, cluster_id))
    return {**_attributes(event, cluster_id), "data": exact_payload(event)}


def binary_cloud_event(event: Event, cluster_id: str) -> tuple[dict[str, str], bytes]:
    """Return an event as the headers and body of a binary-mode CloudEvent."""
    if not event.is_system:
        return cloudevents.to_binary(cloudevents.from_user_event(event, cluster_id))
    attributes = _attributes(event, cluster_id)
    body = exact_json.dumps(exact_payload(event), ensure_ascii=False).encode()
    return cloudevents.to_binary(cloudevents.CloudEvent(attributes, body))


def exact_payload(event: Event) -> Payload:
    """Return the payload for external consumers, with numbers in their original notation."""
    if event.topic == TRIGGERED:
        return _triggered(event, exact_json.loads)
    return payload(event)


def _attributes(event: Event, cluster_id: str) -> dict[str, cloudevents.Attribute]:
    """Return the CloudEvent attributes of a system event."""
    found = cloudevents.attributes(event, cluster_id)
    found["datacontenttype"] = cloudevents.JSON_TYPE
    event_type = CATALOGUE.get(event.topic)
    if event_type is not None:
        found["dataschema"] = event_type.schema_id
    return found


def _write_committed(event: Event) -> Payload:
    data: list[Any] = [*event.data, None]  # the stored form omits an absent `captured`
    value = data[WriteData.VALUE]
    previous_revision = data[WriteData.PREVIOUS_REVISION]
    captured = data[WriteData.CAPTURE]
    mode, size, digest, *_ = captured or ("full", len(value), None)
    text, encoding = (None, None) if value is None else as_text(value)
    return {
        "key": event.key,
        "value": text,
        "value_encoding": encoding,
        "value_size_bytes": size,
        "is_create": previous_revision == 0,
        "version": data[WriteData.VERSION],
        "create_revision": data[WriteData.CREATE_REVISION],
        "previous_revision": previous_revision or None,
        "expires_ms": data[WriteData.EXPIRES_MS],
        "value_capture": mode,
        "value_sha256": digest,
    }


def _delete_committed(event: Event) -> Payload:
    return {
        "key": event.key,
        "existed": True,  # otherwise there would be no event
        "previous_revision": event.data[DeleteData.PREVIOUS_REVISION],
        "version": event.data[DeleteData.VERSION],
        **_cause(event.data[DeleteData.LEASE :], "deleted", "lease_revoked"),
    }


def _cause(rest: Sequence[Any], without_lease: str, with_lease: str) -> Payload:
    """Say why a key was deleted. The stored form omits an absent lease."""
    if not rest or rest[0] is None:
        return {"reason": without_lease, "lease": None}
    return {"reason": with_lease, "lease": format_lease_id(rest[0])}


def _as_catalogued(event: Event) -> Payload:
    """Map the stored items to the catalogue's fields. Items that an older event lacks are null."""
    fields = CATALOGUE[event.topic].fields
    return dict(zip_longest(fields, map(_plain, event.data[: len(fields)])))


def _ttl_expired(event: Event) -> Payload:
    return {
        "key": event.key,
        "previous_revision": event.data[ExpiryData.PREVIOUS_REVISION],
        "version": event.data[ExpiryData.VERSION],
        "expires_ms": event.data[ExpiryData.EXPIRES_MS],
        **_cause(event.data[ExpiryData.LEASE :], "ttl_expired", "lease_expired"),
    }


def _key_changed(event: Event) -> Payload:
    change = KeyChange.of(event.data)
    new, encoding = (None, None) if change.value is None else as_text(change.value)
    old, old_encoding = (None, None) if change.old_value is None else as_text(change.old_value)
    return {
        "group": change.group,
        "key": event.key,
        "revision": change.revision,
        "reason": change.reason,
        "value": new,
        "value_encoding": encoding,
        "old_value": old,
        "old_value_encoding": old_encoding,
        "failures": change.failures,
        "is_old_unknown": change.is_old_unknown,
    }


def _lock_event(event: Event) -> Payload:
    value = event.data[LockData.VALUE]
    text = (None, None) if value is None else as_text(value)
    items = (*event.data[: LockData.VALUE], *text, *event.data[LockData.REASON :])
    return dict(zip(CATALOGUE[event.topic].fields, items, strict=False))


def _user_event(event: Event) -> Payload:
    data: list[Any] = [*event.data, None]  # the stored form omits an absent last item
    body = data[PublishedData.PAYLOAD]
    schema_version = data[PublishedData.SCHEMA_VERSION]
    text, encoding = as_text(body)
    found = {
        "key": event.key,
        "payload": text,
        "payload_encoding": encoding,
        "payload_size_bytes": len(body),
        "content_type": data[PublishedData.CONTENT_TYPE],
        "headers": _plain(data[PublishedData.HEADERS] or {}),
    }
    if event.is_erased:
        found["erased"] = True
    return found if schema_version is None else {**found, "schema_version": schema_version}


def _triggered(event: Event, loads: Callable[[str], Any] = json.loads) -> Payload:
    headers = event.data[PublishedData.HEADERS]
    given: Any = as_text(event.data[PublishedData.PAYLOAD])[0]
    if event.data[PublishedData.CONTENT_TYPE] == cloudevents.JSON_TYPE:
        try:
            given = loads(given)
        except ValueError, RecursionError:
            pass  # present it as a string
    return {"topic": headers[TRIGGERED_TOPIC_HEADER], "key": event.key, "payload": given}


# Types whose payload is not a direct mapping of stored items to the catalogue's fields.
_PAYLOADS: Final[Mapping[str, Callable[[Event], Payload]]] = {
    _WRITTEN: _write_committed,
    "hooks.kv.delete_committed": _delete_committed,
    "hooks.kv.ttl_expired": _ttl_expired,
    "hooks.lock.acquired": _lock_event,
    "hooks.lock.released": _lock_event,
    "hooks.lock.lost": _lock_event,
    KEY_CHANGED: _key_changed,
    TRIGGERED: _triggered,
}


def as_text(value: bytes) -> tuple[str, str]:
    """Return bytes as a string for JSON, and the encoding used."""
    try:
        return value.decode(), "utf-8"
    except UnicodeDecodeError:
        return base64.b64encode(value).decode(), "base64"


def _plain(value: Any) -> Any:
    """Convert decoded msgpack to JSON data."""
    if isinstance(value, bytes):
        return as_text(value)[0]
    if isinstance(value, list | tuple):
        return [_plain(item) for item in value]
    if isinstance(value, dict):
        return {str(_plain(key)): _plain(item) for key, item in value.items()}
    return value
