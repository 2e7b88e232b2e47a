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
    unreadable: dict[type, Exception] = {}
    body = _as_json(value, unreadable)
    for kind, error in unreadable.items():
        report_unreadable(kind, error)
    return body


def report_unreadable(kind: type, error: Exception) -> None:
    """Report the hazard of storing a value that its own class rejects."""
    if getattr(kind, "__parameters__", ()) and hasattr(kind, "__post_init__"):
        return  # it may need the type arguments that only its reader knows
    hazards.report(
        "unreadable_value",
        f"a put stores a value that its class {kind.__name__} cannot read back, so every typed read"
        " of the key will fail: check a change against the types and constraints of the class"
        " before the put, for example with pydantic's validate_assignment=True",
        # These name a field or an annotation. Others may quote the value, and differ each time.
        detail=str(error) if isinstance(error, TypeError) else "",
    )


def _as_json(payload: object, unreadable: dict[type, Exception] | None = None) -> bytes:
    try:
        text = as_json(payload)
    except TypeError:
        from tremula.values import typed_json  # slow to import

        data = typed_json.encode_members(payload, unreadable)
        text = as_json(data)
    return text.encode()
