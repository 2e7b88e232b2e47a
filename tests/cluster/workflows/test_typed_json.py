"""Typed values survive JSON."""

import json
from collections.abc import Sequence
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from enum import Enum
from typing import Any, Generic, Literal, NamedTuple, NewType, TypedDict, TypeVar
from uuid import UUID

import pydantic
import pytest

from tremula import Run, start_workflow, workflow
from tremula.values.typed_json import check_restored, decode, encode

T = TypeVar("T")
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


@dataclass(frozen=True)
class Needle(Leaf):
    pass


@dataclass
class Page(Generic[T]):
    first: T
    rest: list[T] | None


class Leaves(Page[Leaf]):
    pass


class Login(pydantic.BaseModel):
    password: pydantic.SecretStr


def store_and_restore(value: Any, hint: Any) -> Any:
    restored = decode(json.loads(json.dumps(encode(value))), hint)
    check_restored(value, restored)
    return restored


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
        (Page(Leaf(b"a"), [Leaf(b"b")]), Page[Leaf]),
        (Leaves(Leaf(b"a"), None), Leaves),
        ([date.max, datetime.now(UTC)], list[datetime | date]),
    ],
)
def test_a_value_is_restored_by_its_annotation(value: Any, hint: Any) -> None:
    """The types are equal too."""
    restored = store_and_restore(value, hint)
    assert (restored, type(restored)) == (value, type(value))


@pytest.mark.parametrize(("data", "hint"), [("1", int), ({}, Leaf), ([1], list[str]), ({}, Model)])
def test_other_data_is_refused(data: Any, hint: Any) -> None:
    """Nothing is coerced."""
    with pytest.raises((TypeError, ValueError)):
        decode(data, hint)


@pytest.mark.parametrize(
    ("value", "hint", "reason"),
    [
        (Needle(b""), Leaf | Needle, "Needle would be read as Leaf"),
        ({"a": Tree(b"", [Needle(b"")])}, dict[str, Tree], "Needle would be read as Leaf"),
        (b"ab", bytes | str, "bytes would be read as str"),
        ([Login(password="secret")], list[Login], "masks a SecretStr"),
    ],
)
def test_a_value_that_would_change_is_refused(value: Any, hint: Any, reason: str) -> None:
    """The data names no class, so the annotation must identify it."""
    with pytest.raises(TypeError, match=reason):
        store_and_restore(value, hint)


def test_parts_without_an_annotation_become_json_data() -> None:
    """That is not a reason to refuse the value."""
    assert store_and_restore({"a": (Page(1, None),)}, dict) == {"a": [{"first": 1, "rest": None}]}


def test_an_input_that_would_change_starts_no_run() -> None:
    """The caller gets the error."""

    @workflow()
    async def prune(run: Run, part: Leaf) -> None: ...

    assert start_workflow(prune, Leaf(b"")) == start_workflow(prune, {"data": ""})
    with pytest.raises(TypeError, match="Needle would be read as Leaf"):
        start_workflow(prune, Needle(b""))
