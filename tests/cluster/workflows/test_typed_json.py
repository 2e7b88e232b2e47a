"""Typed values survive JSON."""

import json
from collections.abc import Sequence
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from enum import Enum
from typing import Any, Literal, NamedTuple, NewType, TypedDict
from uuid import UUID

import pydantic
import pytest

from tremula.values.typed_json import decode, encode

Color = Enum("Color", "RED")


class Point(NamedTuple):
    day: date


class Row(TypedDict):
    price: Decimal


class Model(pydantic.BaseModel, strict=True):
    at: datetime = pydantic.Field(alias="At")


@dataclass(frozen=True)
class Leaf:
    data: bytes


@dataclass
class Tree:
    data: bytes
    below: list["Leaf | Tree"] = field(default_factory=list)


@pytest.mark.parametrize(
    ("value", "hint"),
    [
        (Tree(b"\xff", [Leaf(b""), Tree(b"")]), Tree | None),
        ([Model(At=datetime.now(UTC))], Sequence[Model]),
        ({1: (Color.RED, timedelta(1))}, dict[int, tuple[Color, timedelta]]),
        ({Color.RED: {UUID(int=1)}}, dict[Color, set[UUID]]),
        ((Point(date.max),), tuple[Point, ...]),
        ({"price": Decimal("0.10")}, NewType("Priced", Row)),
        (["a", 1, "1"], list[Literal["a"] | float | int | Decimal | str]),
    ],
)
def test_a_value_is_restored_by_its_annotation(value: Any, hint: Any) -> None:
    """The types are equal too."""
    restored = decode(json.loads(json.dumps(encode(value))), hint)
    assert (restored, type(restored)) == (value, type(value))


@pytest.mark.parametrize(("data", "hint"), [("1", int), ({}, Leaf), ([1], list[str]), ({}, Model)])
def test_other_data_is_refused(data: Any, hint: Any) -> None:
    """Nothing is coerced."""
    with pytest.raises((TypeError, ValueError)):
        decode(data, hint)
