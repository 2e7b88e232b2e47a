"""Tests for the JSON Schemas of veto rules: validating payloads, and which schemas are accepted."""

import json
from typing import Any
from uuid import UUID

import pytest

from hooks.conditions.condition import ConditionFailed
from hooks.conditions.schema import Schema, schema_problem
from hooks.configuration.vetoes import parse_veto
from hooks.limits import CONDITION_JSON_BYTES_MAX, SCHEMA_BYTES_MAX
from tremula.events.event import Event
from tremula.runtime.api.delivery import Delivery

PRICE = {
    "type": "object",
    "required": ["price"],
    "properties": {"price": {"type": "number"}, "day": {"format": "date"}, "a/b": {"maxLength": 2}},
}


def validate(schema: dict[str, Any], payload: bytes) -> bool | str | ConditionFailed:
    """Validate a published payload against a schema."""
    event = Event(
        0, "prices.get", None, (payload, None, None), None, None, None, 0, None, 0, 0, 0, 0
    )
    return Schema(json.dumps(schema)).decide(Delivery(event, event.topic, False, None, 0, False))


@pytest.mark.parametrize(
    ("payload", "expected_text"),
    [
        ('{"price": "a"}', '/price: "a" is not of type "number"'),
        ("{}", '"price" is a required property'),
        ('{"price": 1, "day": "tomorrow"}', '/day: "tomorrow" is not a "date"'),
        ('{"price": 1, "a/b": "long"}', '/a~1b: "long" is longer than 2 characters'),
        ("apples", "there is no json: Expecting value: line 1 column 1 (char 0)"),
        pytest.param(
            "[" * 65_000, "there is no json: lists and maps are nested too deeply", id="too deep"
        ),
        ("\xff", "there is no json: the payload is not text"),
    ],
)
def test_a_violation_is_reported_with_its_path(payload: str, expected_text: str) -> None:
    """The message is the one that the caller sees."""
    assert validate(PRICE, payload.encode("latin-1")) == expected_text


def test_a_valid_payload_passes() -> None:
    """Additional properties are allowed."""
    assert validate(PRICE, b'{"price": 1.2, "day": "2026-12-23", "more": []}') is True


def test_a_payload_may_be_as_deep_as_the_parser_allows() -> None:
    """Tremula has no limit of its own for parts that the schema does not describe."""
    assert validate(PRICE, b'{"price": 1, "more": %b}' % (b"[" * 2_000 + b"]" * 2_000)) is True


def test_a_long_value_is_truncated() -> None:
    """The message keeps the start of the value and the end of the explanation."""
    message = validate(PRICE, json.dumps({"price": "x" * 9_000}).encode())
    assert isinstance(message, str)
    assert len(message) < 300
    assert message.startswith('/price: "xxx')
    assert message.endswith('xxx" is not of type "number"')


@pytest.mark.parametrize(
    "payload", [b'"' + b"x" * CONDITION_JSON_BYTES_MAX + b'"', rb'{"price": "\ud800"}']
)
def test_a_payload_that_cannot_be_evaluated_is_not_a_violation(payload: bytes) -> None:
    """The evaluation fails, and `on_failure` decides what happens."""
    assert isinstance(validate(PRICE, payload), ConditionFailed)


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
        ({"$dynamicRef": "#a"}, "/$dynamicRef: is not supported"),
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
def test_unsupported_schemas_are_refused(schema: dict[str, Any], problem: str) -> None:
    """Schemas are refused if they are invalid, refer to external ones, or could run too long."""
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
    """The patterns work in both `pattern` and `patternProperties`."""
    schema = {"pattern": pattern, "patternProperties": {pattern: False}}
    assert validate(schema, json.dumps(good).encode()) is True
    assert "does not match" in str(validate(schema, json.dumps(bad).encode()))
    assert validate(schema, json.dumps({bad: 1}).encode()) is True
    assert isinstance(validate(schema, json.dumps({good: 1}).encode()), str)


def test_a_value_with_too_many_errors_is_refused_without_listing_them() -> None:
    """The library would build four million error objects."""
    branch = {"items": {"required": [str(number) for number in range(100)]}}
    message = validate({"anyOf": [branch, branch]}, json.dumps([{}] * 16_000).encode())
    assert message == "the value does not match the schema, and is too large to locate the error"


@pytest.mark.parametrize("draft", ["draft-04", "draft-06", "draft-07"])
def test_older_drafts_are_accepted(draft: str) -> None:
    """The draft is selected by `$schema`."""
    schema = {"$schema": f"http://json-schema.org/{draft}/schema#", "definitions": {"n": PRICE}}
    schema["items"] = {"$ref": "#/definitions/n"}
    assert validate(schema, b'[{"price": 1}, {}]') == '/1: "price" is a required property'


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
def test_invalid_rules_are_refused(table: dict[str, Any], problem: str) -> None:
    """The error says what is wrong with the rule."""
    declared, problems = parse_veto({"name": "a", "topics": "prices.*", **table})
    assert declared is None
    assert any(problem in str(each) for each in problems)
