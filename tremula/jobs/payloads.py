"""Encode the payload of a job or an event, or the value of a key."""

from tremula.jobs.options import JSON, as_json
from tremula.values import hazards


def encode_payload(payload: object, content_type: str | None = None) -> tuple[bytes, str | None]:
    """Encode a payload and return it with its content type.

    Bytes are unchanged, a string with a content type becomes UTF-8, and anything else JSON, as in
    docs/reference/values.md.
    """
    if isinstance(payload, bytes | bytearray | memoryview):
        return bytes(payload), content_type
    if isinstance(payload, str) and content_type is not None:
        return payload.encode(), content_type
    return _as_json(payload), content_type or JSON


def encode_value(value: object) -> bytes:
    """Encode the value of a key, so that a read with its type returns an equal one."""
    if isinstance(value, str):
        return value.encode()
    if isinstance(value, bytes | bytearray | memoryview):
        return bytes(value)
    if value is None:
        hazards.report(
            "null_value",
            'put(key, None) stores the same bytes as the string "null", and the key still exists:'
            " use delete(key) to remove it",
        )
    return _as_json(value)


def _as_json(payload: object) -> bytes:
    try:
        text = as_json(payload)
    except TypeError:
        from tremula.values import typed_json  # slow to import

        data = typed_json.encode_members(payload)
        typed_json.report_lost_zones(payload, data, "a payload without an annotation")
        text = as_json(data)
    return text.encode()
