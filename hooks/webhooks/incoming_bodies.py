"""Read the body of an incoming webhook, which is JSON or a URL-encoded form. Pure code, no I/O."""

import json
import re
from typing import Any, Final
from urllib.parse import unquote_to_bytes

from tremula.values.exact_json import loads_in_steps

FORM: Final = "application/x-www-form-urlencoded"
JSON: Final = "application/json"
FORM_FIELDS_MAX: Final = 10_000
_FIRST_FIELD: Final = re.compile(rb"[\w%.+-]+=")
_SLICE: Final = re.compile(rb".{1,16384}[^%]*", re.DOTALL)  # it never ends within an escape


def json_object(body: bytes) -> dict[str, Any] | None:
    """Parse a JSON object. Return None for any other body."""
    try:
        found = loads_in_steps(body)
    except ValueError, RecursionError:
        return None
    return found if isinstance(found, dict) else None


def form_as_json(body: bytes) -> bytes | None:
    """Convert a form to JSON. Return None if the body is not a form, or has too many fields.

    GitHub's events and Slack's interactions are JSON in the single field `payload`, which is
    returned unchanged. Any other form becomes an object of its fields.
    """
    if not _FIRST_FIELD.match(body):  # curl and urllib label even JSON as a form by default
        return None
    if body.count(b"&") >= FORM_FIELDS_MAX:
        return None
    pairs = (field.partition(b"=") for field in body.split(b"&") if field)
    try:
        fields = {_unquote(name): _unquote(value) for name, _, value in pairs}
    except UnicodeDecodeError:
        return None
    if fields.keys() == {"payload"}:
        return fields["payload"].encode()
    return json.dumps(fields, ensure_ascii=False).encode()


def _unquote(text: bytes) -> str:
    """Decode a name or value in slices. `parse_qsl` holds the GIL for 0.1 s for each MiB."""
    return b"".join(map(unquote_to_bytes, _SLICE.findall(text.replace(b"+", b" ")))).decode()
