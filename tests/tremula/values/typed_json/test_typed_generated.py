"""Values of generated classes arrive unchanged, or are refused."""

import dataclasses
import json
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from typing import Annotated, Any
from uuid import UUID

import pydantic
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from pydantic import AliasChoices, AliasPath, Field

from tests.tremula.values.typed_json.samples import PARIS, Color, Size, store_and_restore
from tremula.values.typed_json import decode, encode_as

pytestmark = pytest.mark.slow

EXAMPLES = settings(max_examples=200, suppress_health_check=list(HealthCheck))
ZONES = st.sampled_from([None, UTC, PARIS])
LEAVES = {
    int: st.integers(),
    bool: st.booleans(),
    float: st.floats(allow_nan=False, allow_infinity=False),
    str: st.text(max_size=3) | st.sampled_from(["1", "big", "2027-01-15", "[a]"]),
    Decimal: st.decimals(allow_nan=False, allow_infinity=False),
    UUID: st.uuids(),
    date: st.dates(),
    time: st.times(timezones=ZONES),
    datetime: st.datetimes(datetime(1970, 1, 1), timezones=ZONES),
    timedelta: st.timedeltas(timedelta(-(10**6)), timedelta(10**6)),
    Color: st.sampled_from(Color),
    Size: st.sampled_from(Size),
}
DOUBLED = pydantic.AfterValidator(lambda item: item * 2 if type(item) in (int, str) else item)


@st.composite
def typed_values(draw: st.DrawFn, may_lose: bool, depth: int = 3) -> tuple[Any, Any]:
    """Return a value and its annotation. With `may_lose`, JSON may be unable to hold it."""
    if depth == 0:
        kind = draw(st.sampled_from(list(LEAVES)))
        return draw(LEAVES[kind]), kind
    parts = typed_values(may_lose, draw(st.integers(0, depth - 1)))
    value, hint = draw(parts)
    other, other_hint = draw(parts)
    shapes = ["model", "model", "dataclass", "list", "dict", "tuple", "union", "none", "empty"]
    match draw(st.sampled_from(shapes)):
        case "model":
            return draw_model(draw, {"a": (value, hint), "b": (other, other_hint)}, may_lose)
        case "dataclass":
            kind = dataclasses.make_dataclass("Data", [("a", hint), ("b", other_hint)], eq=False)
            return kind(value, other), kind
        case "list":
            return [value], list[hint]
        case "dict":
            key = draw(st.integers() | st.dates() | LEAVES[str])
            return {key: value}, dict[type(key), hint]
        case "tuple":
            return (value, other), tuple[hint, other_hint]
        case "none":
            return None, hint | None
        case "empty":
            return draw(st.sampled_from([([], list[hint]), ({}, dict[str, hint])]))
        case _:
            return value, (other_hint if may_lose else None) | hint


def draw_model(draw: st.DrawFn, parts: dict[str, Any], may_lose: bool) -> tuple[Any, Any]:
    fields = {}
    for name, (_, hint) in parts.items():
        read_from = [None, f"in_{name}", AliasPath("in", name, 1), AliasChoices(name * 2, name)]
        field = Field(
            None,  # so that pydantic does not notice a lost field
            validation_alias=draw(st.sampled_from(read_from)),
            serialization_alias=draw(st.sampled_from([None, f"out_{name}", f"in_{name}"])),
            exclude=may_lose and draw(st.integers(0, 5)) == 1,
        )
        is_doubled = may_lose and draw(st.booleans())
        fields[name] = (Annotated[hint, DOUBLED] if is_doubled else hint, field)
    config = {
        "strict": draw(st.booleans()),
        "populate_by_name": draw(st.booleans()),
        "extra": draw(st.sampled_from(["ignore", "forbid"])),
    }
    kind = pydantic.create_model("Model", __config__=config, **fields)
    return kind.model_construct(**{name: value for name, (value, _) in parts.items()}), kind


def describe(value: Any) -> Any:
    """Return all that a function can observe, without relying on the value's own `==`."""
    if isinstance(value, pydantic.BaseModel) or dataclasses.is_dataclass(value):
        return type(value), describe(value.a), describe(value.b)
    if isinstance(value, dict):
        return dict, describe(list(value.items()))
    if isinstance(value, list | tuple):
        return type(value), [describe(item) for item in value]
    if isinstance(value, datetime | time):
        return value.isoformat(), value.fold, getattr(value.tzinfo, "key", None)
    return repr(value)


@EXAMPLES
@given(typed_values(may_lose=False))
def test_a_value_with_an_exact_annotation_arrives(typed: tuple[Any, Any]) -> None:
    """None of these is refused."""
    value, hint = typed
    assert describe(store_and_restore(value, hint)) == describe(value)


@EXAMPLES
@given(typed_values(may_lose=True))
def test_no_value_arrives_changed(typed: tuple[Any, Any]) -> None:
    """Ambiguous unions, excluded fields and validators can only cause a refusal."""
    value, hint = typed
    try:
        data = encode_as(value, hint)
    except TypeError, ValueError:
        return
    assert describe(decode(json.loads(json.dumps(data)), hint)) == describe(value)
