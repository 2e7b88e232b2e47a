"""JSON Schemas of veto rules: what they say of a payload, and which of them are taken."""

from __future__ import annotations

import json
from typing import Any
from uuid import UUID

import pytest

from hooks.conditions.condition import ConditionFailed
from hooks.conditions.schema import Schema, schema_problem
from hooks.delivery import Delivery
from hooks.limits import CONDITION_JSON_BYTES_MAX, SCHEMA_BYTES_MAX
from hooks.vetoes.config import parse_veto
from pubsub.events import Event

PRICE = {
    "type": "object",
    "required": ["price"],
    "properties": {"price": {"type": "number"}, "day": {"format": "date"}, "a/b": {"maxLength": 2}},
}


def asked(schema: dict[str, Any], payload: bytes) -> bool | str | ConditionFailed:
    """What a schema says of a published payload."""
    event = Event(
        0, "prices.get", None, (payload, None, None), None, None, None, 0, None, 0, 0, 0, 0
    )
    return Schema(json.dumps(schema)).decide(Delivery(event, event.topic, False, None, 0, False))


@pytest.mark.parametrize(
    ("payload", "told"),
    [
        ('{"price": "a"}', '/price: "a" is not of type "number"'),
        ("{}", '"price" is a required property'),
        ('{"price": 1, "day": "tomorrow"}', '/day: "tomorrow" is not a "date"'),
        ('{"price": 1, "a/b": "long"}', '/a~1b: "long" is longer than 2 characters'),
        ("apples", "there is no json: Expecting value: line 1 column 1 (char 0)"),
        ("[" * 5_000, "there is no json: lists and maps are nested too deeply"),
        ("\xff", "there is no json: the payload is not text"),
    ],
)
def test_what_does_not_fit_is_named_with_its_place(payload: str, told: str) -> None:
    """In the words that the caller is to read."""
    assert asked(PRICE, payload.encode("latin-1")) == told


def test_what_fits_passes() -> None:
    """Also with more than the schema speaks of."""
    assert asked(PRICE, b'{"price": 1.2, "day": "2026-12-23", "more": []}') is True


def test_a_long_value_is_told_in_short() -> None:
    """The beginning of the value, and the end of the message."""
    told = asked(PRICE, json.dumps({"price": "x" * 9_000}).encode())
    assert isinstance(told, str)
    assert len(told) < 300
    assert told.startswith('/price: "xxx')
    assert told.endswith('xxx" is not of type "number"')


@pytest.mark.parametrize(
    "payload", [b'"' + b"x" * CONDITION_JSON_BYTES_MAX + b'"', rb'{"price": "\ud800"}']
)
def test_what_cannot_be_judged_is_no_objection(payload: bytes) -> None:
    """`on_failure` says what follows."""
    assert isinstance(asked(PRICE, payload), ConditionFailed)


NESTED: dict[str, Any] = {}
for _ in range(40):
    NESTED = {"allOf": [NESTED], "unevaluatedProperties": False}
DOUBLED = {
    "$defs": {f"d{n}": {"allOf": [{"$ref": f"#/$defs/d{n + 1}"}] * 2} for n in range(60)}
    | {"d60": {}},
    "$ref": "#/$defs/d0",
}


@pytest.mark.parametrize(
    ("schema", "problem"),
    [
        ({"properties": {"a": {"type": "strin"}}}, '/properties/a/type: "strin" is not valid'),
        ({"$ref": "http://127.0.0.1:1/x"}, '/$ref: "http://127.0.0.1:1/x" is not in this schema'),
        ({"$ref": "other.json"}, '/$ref: "other.json" is not in this schema'),
        ({"items": {"$ref": "#/$defs/a"}}, '/items/$ref: there is no "#/$defs/a"'),
        ({"items": {"$ref": "#"}}, "/items/$ref: refers to itself"),
        ({"items": {"$id": "x"}}, '/items: only the whole schema has an "$id"'),
        ({"$dynamicRef": "#a"}, "/$dynamicRef: is not taken"),
        ({"$schema": "http://127.0.0.1:1/x"}, "Unknown meta-schema"),
        ({"pattern": "(?=a)"}, '/pattern: the pattern "(?=a)" uses a look-around'),
        ({"patternProperties": {r"(a)\1": {}}}, "uses a look-around or a back-reference"),
        ({"pattern": r"\p{L}{9999}"}, "compiles to more than 32 MiB; use maxLength"),
        ({"pattern": "a{2,1}"}, "is not in the syntax of Rust's regex crate"),
        ({"pattern": r"\(?=a{"}, "is not in the syntax of Rust's regex crate"),
        ({"enum": [[n] for n in range(100)]}, "has 401 parts"),
        (DOUBLED, "parts with all that it refers to, at most 256"),
        (NESTED, "parts with all that it refers to, at most 256"),
    ],
)
def test_schemas_that_are_not_taken(schema: dict[str, Any], problem: str) -> None:
    """Broken ones, those that need something from elsewhere, and those that may take for ever."""
    assert problem in str(schema_problem(json.dumps(schema)))


@pytest.mark.parametrize(
    ("pattern", "good", "bad"),
    [
        ("^.{1,255}$", "é" * 255, "é" * 256),
        ("^.{1,4096}$", "a" * 4_096, ""),
        (r"^\p{L}{1,64}$", "Grüße", "a1"),
        (r"^[\p{L}\p{N} _-]+$", "Zoë 7", "a!"),
        (r"^\w{1,64}$", "a_1", "a b"),
        (r"^\S{1,255}$", "é", "a b"),
        (r"^[\s\S]{0,2000}$", "a\nb", "a" * 2_001),
        (r"^\d{4}-\d{2}$", "2026-12", "26-12"),
        ("^[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}$", str(UUID(int=7)), "7"),
        (r"^[^@\s]{1,64}@[^@\s]{1,255}$", "zoë@example.org", "a@b@c"),
        (r"^([a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?\.){1,126}[a-z]{2,63}$", "a.example.org", "-a.org"),
    ],
    ids=range(11),
)
def test_common_patterns_are_accepted(pattern: str, good: str, bad: str) -> None:
    """They work as `pattern` and in `patternProperties`."""
    schema = {"pattern": pattern, "patternProperties": {pattern: False}}
    assert asked(schema, json.dumps(good).encode()) is True
    assert "does not match" in str(asked(schema, json.dumps(bad).encode()))
    assert asked(schema, json.dumps({bad: 1}).encode()) is True
    assert isinstance(asked(schema, json.dumps({good: 1}).encode()), str)


def test_a_value_with_too_many_errors_is_refused_without_listing_them() -> None:
    """The library would build four million error objects."""
    branch = {"items": {"required": [str(number) for number in range(100)]}}
    told = asked({"anyOf": [branch, branch]}, json.dumps([{}] * 16_000).encode())
    assert told == "the value does not match the schema, and is too large to say where"


@pytest.mark.parametrize("draft", ["draft-04", "draft-06", "draft-07"])
def test_older_drafts_are_taken(draft: str) -> None:
    """By their `$schema`."""
    schema = {"$schema": f"http://json-schema.org/{draft}/schema#", "definitions": {"n": PRICE}}
    schema["items"] = {"$ref": "#/definitions/n"}
    assert asked(schema, b'[{"price": 1}, {}]') == '/1: "price" is a required property'


@pytest.mark.parametrize(
    ("table", "problem"),
    [
        ({"schema": "prices.json"}, "expected the JSON Schema itself"),
        ({"schema": {"const": "x" * SCHEMA_BYTES_MAX}}, "bytes as JSON; the limit is"),
        ({"schema": {"type": 5}}, "/type: 5 is not valid"),
        ({"schema": {}, "require": "true"}, "a rule has only one check"),
        ({"schema": {}, "operations": ["publish", "member"]}, '"member" writes no value'),
        ({"keys": "k" * 1_025}, "has 1,025 bytes; the limit is 1,024"),
        ({"keys": "tremula/received/"}, "are internal and cannot be vetoed"),
        ({"queues": "my mails"}, "no whitespace or control characters are allowed"),
        ({"reason": "no" * 300}, "has 600 bytes; the limit is 512"),
    ],
)
def test_rules_that_are_wrong(table: dict[str, Any], problem: str) -> None:
    """Each with the key at fault."""
    declared, problems = parse_veto({"name": "a", "topics": "prices.*", **table})
    assert declared is None
    assert any(problem in str(each) for each in problems)
