"""The column `effect`: an effect in the JSON form of the HTTP API, derived from the request table.

{"publish": {"topic": "orders.placed", "key": "17", "payload": {"total": 5}}}

An effect is a write such as `publish` or `put`. The application calls `encode`, which names the
effect's positional arguments and validates them. The relay calls `decode`, which returns [request
name, argument, ...]. Other programs may write rows with plain SQL, so it checks them too.
"""

import json
import re
from base64 import b64decode
from collections.abc import Iterator
from functools import cache
from typing import Any, Final, NamedTuple

from tremula.effects import Effect
from tremula.errors import LimitExceeded, Malformed
from tremula.events.publisher import as_text
from tremula.events.topics import did_you_mean, is_reserved, validate_name, validate_topic
from tremula.jobs.options import JSON, as_json
from tremula.jobs.validation import JOB_OPTIONS, QUEUE_PREFIX, validate_options
from tremula.limits.events import (
    DELAY_MS_MAX,
    MESSAGE_ID_BYTES_MAX,
    NAME_BYTES_MAX,
    SCHEMA_VERSION_BYTES_MAX,
)
from tremula.limits.keys import (
    CONTENT_TYPE_BYTES_MAX,
    HEADER_NAME_BYTES_MAX,
    HEADER_VALUE_BYTES_MAX,
    HEADERS_MAX,
    KEY_BYTES_MAX,
    PAYLOAD_BYTES_MAX,
    TTL_MS_MAX,
    VALUE_BYTES_MAX,
)
from tremula.requests import REQUESTS
from tremula.values import exact_json
from tremula.values.lease_ids import format_lease_id, parse_lease_id

_EFFECTS: Final = [name for name, row in REQUESTS.items() if row.effect and not row.nests]
# How `encode` writes an event without headers or options: the text before and after its payload.
# The character class is printable ASCII without the quote and the backslash, which need escapes.
_EVENT_START: Final = re.compile(
    r'\{"publish":\{"topic":"([ !#-[\]-~]*)"(?:,"key":"([ !#-[\]-~]*)")?,"payload":(?=")'
)
_EVENT_ENDS: Final = {"}}": None, f',"content_type":"{JSON}"}}}}': JSON}


class _Form(NamedTuple):
    """The fields of one kind of effect."""

    arguments: tuple[str, ...]
    binary: dict[str, str]  # the field that names the encoding of each binary argument
    known: frozenset[str]
    required: frozenset[str]


def encode(effect: Effect) -> str:
    """Return the row for an effect. Raises Malformed or LimitExceeded."""
    if not isinstance(effect, Effect):
        raise TypeError(f"expected an effect like publish(...), got {type(effect).__name__}")
    form = _form(effect.name)
    pairs = zip(form.arguments, effect.arguments, strict=False)
    fields: dict[str, Any] = {name: value for name, value in pairs if value is not None}
    _check_sizes(form, fields)
    if problem := next(filter(None, _problems(effect.name, fields)), None):
        raise Malformed(f"{effect.name}: {problem}")
    for name in form.binary.keys() & fields:
        fields[name], encoding = as_text(fields[name])
        if encoding == "base64":
            fields[form.binary[name]] = encoding
    if "lease" in fields:
        fields["lease"] = format_lease_id(fields["lease"])
    return json.dumps({effect.name: fields}, separators=(",", ":"))  # ASCII suits every database


def decode(text: str | bytes) -> list[Any]:
    """Return a row as an item of a transaction. Raises Malformed or LimitExceeded. Hot path."""
    try:
        text = text if isinstance(text, str) else text.decode()
        # The most common row takes a third of the time this way. One so short exceeds no limit.
        if len(text) <= KEY_BYTES_MAX and (start := _EVENT_START.match(text)):
            payload, end = exact_json.DECODER.raw_decode(text, start.end())
            if (rest := text[end:]) in _EVENT_ENDS:
                return ["publish", start[1], start[2], payload.encode(), _EVENT_ENDS[rest], None]
        effect = exact_json.loads(text)
    except (ValueError, RecursionError) as error:
        raise Malformed(f"the effect is not valid JSON: {error}") from None
    name, fields = effect.popitem() if type(effect) is dict and len(effect) == 1 else ("", None)
    if type(fields) is not dict:
        raise Malformed('an effect must be an object like {"put": {"key": "a", "value": "1"}}')
    form = _form(name)
    if not form.known.issuperset(fields):
        unknown = min(fields.keys() - form.known)
        raise Malformed(f'unknown field "{unknown:.64}"; expected {", ".join(form.arguments)}')
    if not fields.keys() >= form.required:
        raise Malformed(f"{min(form.required - fields.keys())} is required")
    try:
        for field, encoding in form.binary.items():
            if field in fields:
                fields[field] = _bytes(fields, field, fields.get(encoding))
        if fields.get(field := "lease") is not None:
            fields[field] = parse_lease_id(fields[field])
    except (AttributeError, TypeError, ValueError, RecursionError) as error:
        raise Malformed(f"invalid {field}: {error}") from None
    _check_sizes(form, fields)
    return [name, *map(fields.get, form.arguments)]


@cache
def _form(name: str) -> _Form:
    if name not in _EFFECTS:
        hint = did_you_mean(name[:64], _EFFECTS) or f"; expected one of {', '.join(_EFFECTS)}"
        raise Malformed(f'an outbox has no effect "{name:.64}"{hint}')
    types = REQUESTS[name].argument_annotations
    binary = {each: f"{each}_encoding" for each in types if types[each].startswith("bytes")}
    required = frozenset(each for each in types if not types[each].endswith("None"))
    return _Form(tuple(types), binary, frozenset((*types, *binary.values())), required)


def _bytes(fields: dict[str, Any], name: str, encoding: object) -> bytes:
    value = fields[name]
    if encoding == "base64":
        return b64decode(value.replace("\n", ""), validate=True)  # SQL functions wrap its lines
    if encoding not in (None, "utf-8"):
        raise ValueError('the encoding must be "utf-8" or "base64"')
    if isinstance(value, str):
        return value.encode()
    fields.setdefault("content_type", JSON)
    return as_json(value).encode()


def _problems(name: str, fields: dict[str, Any]) -> Iterator[str | None]:
    """Validate what the cluster would refuse in any state, while the caller can still roll back."""
    for field in fields.keys() & ("topic", "name"):  # the name of a job or signal is a topic
        yield validate_topic(fields[field], field)
        if is_reserved(fields[field]):
            yield f'"{fields[field]}" is reserved for system events'
    if "queue" in fields:
        yield validate_name(fields["queue"], "queue")
        yield _too_long("queue", fields["queue"], NAME_BYTES_MAX - len(QUEUE_PREFIX))
    if fields.get("key") == "":
        yield "key: expected a non-empty string"
    if "ttl_ms" in fields and "lease" in fields:
        yield "set either a TTL or a lease, not both"
    for field, maximum in ("ttl_ms", TTL_MS_MAX), ("delay_ms", DELAY_MS_MAX):
        if fields.get(field, 0) > maximum:
            yield f"{field}: at most {maximum}"
    yield _too_long("content_type", fields.get("content_type", ""), CONTENT_TYPE_BYTES_MAX)
    for header, value in fields.get("headers", {}).items():
        yield _too_long("a header's name", header, HEADER_NAME_BYTES_MAX)
        yield _too_long(f"header {header}", value, HEADER_VALUE_BYTES_MAX)
    if name == "job.submit":
        yield validate_options(fields.get("options", {}), JOB_OPTIONS)
    elif options := fields.get("options"):
        yield _too_long("message_id", options.get("message_id") or "", MESSAGE_ID_BYTES_MAX)
        version = options.get("schema_version") or ""
        yield _too_long("schema_version", version, SCHEMA_VERSION_BYTES_MAX)


def _too_long(label: str, text: str, bytes_max: int) -> str | None:
    return f"{label}: longer than {bytes_max} bytes" if len(text.encode()) > bytes_max else None


def _check_sizes(form: _Form, fields: dict[str, Any]) -> None:
    """Check the limits that the cluster reports with the same code as a full queue."""
    for name in form.binary:
        maximum = VALUE_BYTES_MAX if name == "value" else PAYLOAD_BYTES_MAX
        if (size := len(fields.get(name, b""))) > maximum:
            error = LimitExceeded(f"{name}_bytes", size, maximum)
            error.add_note("store large data elsewhere, and send a reference to it")
            raise error
    key, headers = fields.get("key"), fields.get("headers")
    if type(key) is str and (size := len(key.encode("utf-8", "replace"))) > KEY_BYTES_MAX:
        raise LimitExceeded("key_bytes", size, KEY_BYTES_MAX)
    if type(headers) is dict and len(headers) > HEADERS_MAX:
        raise LimitExceeded("headers", len(headers), HEADERS_MAX)
