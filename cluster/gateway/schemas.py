"""The types of the HTTP API: what arguments are, by their names, and what routes answer with.

A name means the same in every route. What a client sends is checked by those who take it
(cluster/gateway/arguments.py, the port, the state machine); tests hold this description against
them.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from cluster.requests import Argument
from pubsub.jobs.states import PRIORITIES
from pubsub.limits import MESSAGE_ID_BYTES_MAX

Schema = dict[str, Any]

TEXT: Final[Schema] = {"type": "string"}
COUNT: Final[Schema] = {"type": "integer", "minimum": 0, "maximum": 2**63 - 1}
TRUTH: Final[Schema] = {"type": "boolean"}
OBJECT: Final[Schema] = {"type": "object"}
ANYTHING: Final[Schema] = {}
TEXTS: Final[Schema] = {"type": "array", "items": TEXT}
COUNTS: Final[Schema] = {"type": "array", "items": COUNT}
_ENCODING: Final[Schema] = {"enum": ["utf-8", "base64"]}
_TIMES: Final[Schema] = {"anyOf": [TEXTS, TEXT]}
_EFFECTS: Final[Schema] = {
    "type": "array",
    "items": {"type": "object", "minProperties": 1, "maxProperties": 1},
    "description": 'Each like {"put": {"key": "a", "value": "1"}}.',
}
_OF_TYPES: Final[dict[str, Schema]] = {
    "count": COUNT,
    "boolean": TRUTH,
    "text": TEXT,
    "pattern": TEXT,
    "options": OBJECT,
}

_COUNTS: Final = (
    "revision", "id", "limit", "after", "cursor", "number", "ttl_ms", "delay_ms", "grace_ms",
    "expected_last_revision", "from_revision", "to_revision", "from_ms", "to_ms", "version",
    "partitions", "max_deliveries", "max_in_flight", "concurrency", "unique_ms", "timeout_ms",
    "max_attempts", "max_age_ms", "at_ms", "lease_ms", "keep_ms", "losses_max",
    "lifetime_ms", "overlap_ms",
)  # fmt: skip
_TRUTHS: Final = ("keys_only", "requests", "descending", "ordered", "protected")
_OTHERS: Final[dict[str, Schema]] = {
    "wait": {**COUNT, "maximum": 60, "description": "Seconds to wait if there is nothing yet."},
    "level": {"enum": ["linearizable", "local"]},
    "revisions": COUNTS,
    "ids": COUNTS,
    "options": OBJECT,
    "grants": TEXTS,
    "roles": TEXTS,
    "backoff_ms": COUNTS,
    "effects": _EFFECTS,
    "then": _EFFECTS,
    "else": _EFFECTS,
    "if": {
        "type": "array",
        "items": {
            "type": "object",
            "properties": {
                "key": TEXT,
                "revision": COUNT,
                "value": TEXT,
                "value_encoding": _ENCODING,
            },
            "required": ["key"],
        },
    },
    "answers": {"type": "array", "items": {"$ref": "#/components/schemas/Settlement"}},
    "start": {
        "description": '"earliest", "latest", ["time", MILLISECONDS] or the first revision to read.'
    },
    "mode": {"enum": ["partitioned", "competing"]},
    "payload": {"description": "Text, or any other JSON, which then stands for itself."},
    "payload_encoding": _ENCODING,
    "headers": {"type": "object", "additionalProperties": TEXT},
    "priority": {"enum": [*PRIORITIES]},
    "if_exists": {"enum": ["return", "refuse", "replace", "reschedule", "cancel"]},
    "unique": {"type": ["string", "boolean"]},
    "tags": _TIMES,
    "backoff": _TIMES,
}
HEADERS: Final[dict[str, Schema]] = {
    "If-Match": {"type": "string", "pattern": '^"[0-9]{1,18}"$', "description": "An ETag."},
    "If-None-Match": {"type": "string", "description": "An ETag, or `*` for a write."},
    "Idempotency-Key": {"type": "string", "minLength": 1, "maxLength": MESSAGE_ID_BYTES_MAX},
    "Last-Event-ID": {"type": "string", "pattern": "^[0-9]{1,18}$"},
}
_BY_NAME: Final[Mapping[str, Schema]] = {
    **dict.fromkeys(_COUNTS, COUNT),
    **dict.fromkeys(_TRUTHS, TRUTH),
    **_OTHERS,
}


def of_argument(argument: Argument) -> Schema:
    """What is taken under a name."""
    return _OF_TYPES.get(argument.type) or _BY_NAME.get(argument.name, TEXT)


def or_null(schema: Schema) -> Schema:
    """The same, or nothing."""
    kind = schema.get("type")
    if isinstance(kind, str):
        return {**schema, "type": [kind, "null"]}
    return schema if not schema or kind else {"anyOf": [schema, {"type": "null"}]}


def _object(**properties: Schema) -> Schema:
    """An object that has all of these; a name with an underscore at its end may be missing."""
    needed = [name for name in properties if not name.endswith("_")]
    named = {name.removesuffix("_"): schema for name, schema in properties.items()}
    return {"type": "object", "properties": named, "required": needed}


def _list(name: str) -> Schema:
    return {"type": "array", "items": {"$ref": f"#/components/schemas/{name}"}}


_NUMBER: Final[Schema] = {"type": "integer"}
_NUMBER_OR_NULL: Final = or_null(_NUMBER)
_TEXT_OR_NULL: Final = or_null(TEXT)
_EVENT: Final[dict[str, Schema]] = {
    "revision": _NUMBER,
    "topic": TEXT,
    "key": _TEXT_OR_NULL,
    "time_ms": _NUMBER,
    "actor": _TEXT_OR_NULL,
    "correlation_id": {"type": ["string", "integer", "null"]},
    "causation_id": {"type": ["string", "integer", "null"]},
    "traceparent": _TEXT_OR_NULL,
    "data": {
        "type": "object",
        "description": "What events of this topic have: docs/reference/events.md.",
    },
}

NAMED: Final[dict[str, Schema]] = {
    "Event": _object(**_EVENT),
    "Key": _object(
        key=TEXT, value_=TEXT, value_encoding_=_ENCODING, revision=_NUMBER,
        create_revision=_NUMBER, version=_NUMBER, expires_ms=_NUMBER_OR_NULL,
    ),
    "Keys": _object(keys=_list("Key"), more=TRUTH, revision=_NUMBER),
    "Written": _object(revision=_NUMBER),
    "Deleted": _object(revision=_NUMBER_OR_NULL, existed=TRUTH),
    "Transacted": _object(succeeded=TRUTH, results={"type": "array", "items": ANYTHING}),
    "Topics": _object(
        topics={"type": "array", "items": _object(topic=TEXT, newest=_NUMBER)}, more=TRUTH
    ),
    "Published": _object(revision_=_NUMBER, id_=_NUMBER),
    "Reply": _object(
        payload=TEXT, payload_encoding=_ENCODING, content_type=_TEXT_OR_NULL, headers=OBJECT,
        actor=_TEXT_OR_NULL, time_ms=_NUMBER,
    ),
    "Replied": _object(
        id=_NUMBER, reply={"anyOf": [{"$ref": "#/components/schemas/Reply"}, {"type": "null"}]}
    ),
    "EventPage": _object(events=_list("Event"), next=_NUMBER, newest=_NUMBER),
    "Found": _object(events=_list("Event"), cursor=_NUMBER_OR_NULL, newest=_NUMBER),
    "Trace": _object(events=_list("Event"), more=TRUTH),
    "Leased": _object(
        receipt=TEXT, attempt=_NUMBER, gone_=TRUTH,
        **{f"{name}_": schema for name, schema in _EVENT.items()},
    ),
    "Fetched": _object(events=_list("Leased")),
    "Settlement": _object(
        receipt=TEXT,
        verdict_={"enum": ["ack", "nack", "later", "extend", "dead"]},
        result_={"description": "Of a job that is done."},
        result_encoding_=_ENCODING,
        delay_ms_=or_null(COUNT), error_=_TEXT_OR_NULL, lease_ms_=or_null(COUNT),
        effects_=or_null(_EFFECTS),
    ),
    "Settled": _object(
        refused={
            "type": "array", "items": _object(revision=_NUMBER, code=TEXT, detail=_TEXT_OR_NULL)
        }
    ),
    "Submitted": _object(id=_NUMBER, is_new=TRUTH),
    "Changed": _object(changed=_NUMBER),
    "List": {"type": "array", "items": OBJECT},
    "Times": {"type": "array", "items": _NUMBER},
    "Problem": {
        **_object(
            status=_NUMBER, title=TEXT, detail=TEXT, kind_=TEXT, code_=TEXT,
            outcome={"enum": ["did not happen", "unknown"]},
        ),
        "description": "RFC 9457, with the fields of docs/reference/errors.md.",
    },
}  # fmt: skip
"""What is described once and named elsewhere."""

_TRUE_OR_FALSE: Final = ("accepted", "changed", "is_new", "removed", "revoked")
_MAY_BE_TEXT: Final = ("name", "uid", "address", "role", "client")


def of_result(result: str) -> Schema:
    """An answer that has the names that its row gives it."""
    names = result.removeprefix("*").split()
    fields = {
        name: TRUTH if name in _TRUE_OR_FALSE else TEXT if name in _MAY_BE_TEXT else _NUMBER
        for name in names
    }
    if not result.startswith("*"):
        return _object(**fields)
    return {"type": "array", "items": {"type": "object", "properties": fields}}
