"""Typed values survive JSON."""

import json
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Sequence
from dataclasses import dataclass, field, make_dataclass
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum, Flag
from pathlib import Path
from typing import Annotated, Any, Generic, Literal, NamedTuple, NewType, TypedDict
from uuid import UUID
from zoneinfo import ZoneInfo

import pydantic
import pytest
from typing_extensions import TypeAliasType

from tests.tremula.values.typed_json.samples import (
    PARIS,
    REPEATED,
    Color,
    Login,
    Size,
    T,
    store_and_restore,
)
from tremula import Run, WithEffects, put, start_workflow, workflow
from tremula.values.typed_json import decode, encode, encode_as
from tremula.values.typed_json.decoding import decode_complete

Answer = Enum("Answer", {"UNKNOWN": None})
Access = Flag("Access", "READ WRITE")
Planet = Enum("Planet", {"EARTH": (5.97, date.min)})


class UserId(str):
    pass


class Tags(list[str]):
    pass


@dataclass
class Quote:
    price: Decimal | str = field(compare=False)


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
        ([REPEATED, REPEATED.replace(fold=1)], list[datetime]),
        ({datetime(2027, 3, 28, 2, 30, tzinfo=PARIS): 1}, dict[datetime, int]),  # skipped
        (datetime(2027, 10, 31, 2, 30, fold=1), datetime),
        (time(9, tzinfo=PARIS), time),
        ([timedelta.max, timedelta.min, timedelta(-200_000, 0, 1)], list[timedelta]),
        ([10**400, -0.0, True], list[int | float | bool]),
        (True, Literal[1, True]),
        (None, int | None),
        (None, object),
        ({Path("/scans/a b.pdf"): Path("out")}, dict[Path, Path | None]),
        ({None}, set[date | None]),
        (Answer.UNKNOWN, Answer),
        ({None: 1, 2.5: 2}, dict[float | None, int]),
        ((Access.READ | Access.WRITE, Access(0)), tuple[Access, ...]),
        (Planet.EARTH, Planet),
        (UserId("7"), UserId),
        (Tags(["a"]), Tags),
        (Counter([1, 1]), Counter[int]),
        (OrderedDict(b=1, a=2), OrderedDict[str, int]),
        (defaultdict(list, a=[date.min]), defaultdict[str, list[date]]),
        (deque([b"a"]), Annotated[deque[bytes], "a note"]),
        ([date.min], TypeAliasType("Many", list[T], type_params=(T,))[date]),
    ],
)
def test_a_value_is_restored_by_its_annotation(value: Any, hint: Any) -> None:
    """The types are equal too."""
    restored = store_and_restore(value, hint)
    assert (restored, type(restored)) == (value, type(value))
    if hint != Sequence[Model]:  # pydantic has its own class for UTC
        assert repr(restored) == repr(value)  # `==` ignores zones, folds and factories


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
        ({"login": Login(password="secret")}, dict, "masks a SecretStr"),
        (Decimal(1), Decimal | str, "Decimal would be read as str"),
        ([Quote(Decimal(1))], list[Quote], r"value\[0\].price: Decimal would be read as str"),
        (Size.BIG, Size | str, "Size would be read as str"),
        (Color.RED, int, "Color would be read as int"),
        (["2027-01-15"], list[date] | list[str], "str would be read as date"),
        (timedelta(1), timedelta | float, "timedelta would be read as float"),
        (date.min, datetime, "date would be read as datetime"),
        (2**53 + 1, float, "int would be read as float"),
        ((1,), list[int] | tuple[int], "tuple would be read as list"),
        ({Needle(b"")}, set[Leaf], "missing from its set"),
        ([1, 1], set[int], "2 items would be read as 1"),
        ({1: 0}, dict[int | str, int], "a key of value: int would be read as str"),
        ({1: "a", "1": "b"}, Any, "the same string"),
        ({(1, 2): 0}, Any, "cannot be a key"),
        (defaultdict(lambda: 5), defaultdict[str, int], "another default"),
        (deque([1], maxlen=1), deque[int], "maxlen"),
        (Page(put("a", "1"), None), Any, "never applied"),
        (Page(WithEffects(1, []), None), Page, "never applied"),
    ],
)
def test_a_value_that_would_change_is_refused(value: Any, hint: Any, reason: str) -> None:
    """The data names no class, so the annotation must identify it."""
    with pytest.raises(TypeError, match=reason):
        store_and_restore(value, hint)


def test_parts_without_an_annotation_become_json_data() -> None:
    """That is not a reason to refuse the value."""
    assert store_and_restore({"a": (Page(1, None),)}, dict) == {"a": [{"first": 1, "rest": None}]}


@pytest.mark.parametrize(
    ("value", "hint", "expected"),
    [
        ((1, 2), Sequence[int], [1, 2]),
        (Counter("a"), dict[str, int], {"a": 1}),
        (Size.BIG, str, "big"),
        (1, float, 1.0),
        ({"data": b"a"}, Leaf, Leaf(b"a")),
        ({1: {Color.RED}}, dict, {"1": [1]}),
        (Page(Decimal(1), None), Page, Page("1", None)),
        ({"at": REPEATED}, dict[str, Any], {"at": "2027-10-31T02:30:00+02:00"}),
    ],
)
def test_the_annotation_may_ask_for_another_class(value: Any, hint: Any, expected: Any) -> None:
    """Released workflows rely on these conversions."""
    assert repr(store_and_restore(value, hint)) == repr(expected)


def test_a_time_has_a_suffix_only_if_it_needs_one() -> None:
    """Other languages parse the plain form, and stored values may have only that."""
    in_utc = REPEATED.astimezone(ZoneInfo("UTC"))
    assert encode_as(in_utc, datetime) == "2027-10-31T00:30:00+00:00"
    assert encode_as(REPEATED, datetime) == "2027-10-31T02:30:00+02:00[Europe/Paris]"
    for stored in ("2027-10-31T02:30:00+02:00", "2027-10-31T05:30:00+05:00[Europe/Paris]"):
        assert decode(stored, datetime).timestamp() == in_utc.timestamp()
    with pytest.raises(ValueError, match="unknown time zone"):
        decode("2027-10-31T02:30:00+02:00[Europe/Atlantis]", datetime)


def test_what_json_cannot_express_is_refused() -> None:
    """A Decimal is text, so it may be infinite or not a number."""
    cycle: list[Any] = []
    cycle.append(cycle)
    for value in (cycle, float("nan"), {float("inf"): 1}):
        with pytest.raises(ValueError, match=r"contains itself|JSON has no"):
            encode(value)
    for text in ("NaN", "sNaN", "-Infinity", "-0.00"):
        assert str(store_and_restore(Decimal(text), Decimal)) == text


def test_an_input_that_would_change_starts_no_run() -> None:
    """The caller gets the error."""

    @workflow()
    async def prune(run: Run, part: Leaf) -> None: ...

    assert start_workflow(prune, Leaf(b"")) == start_workflow(prune, {"data": ""})
    with pytest.raises(TypeError, match="Needle would be read as Leaf"):
        start_workflow(prune, Needle(b""))


def test_an_error_names_the_field_that_does_not_fit() -> None:
    """Also in a nested record."""
    line = make_dataclass("Line", [("total", Decimal)])
    order = make_dataclass("Order", [("lines", list[line])])
    with pytest.raises(ValueError, match='field "lines": field "total": not a valid Decimal'):
        decode({"lines": [{"total": "x"}]}, order)


def test_the_slots_of_a_custom_type_are_compared() -> None:
    """It has neither `==` nor a `__dict__`."""

    class Weight:
        __slots__ = ("grams",)

        def __init__(self, grams: float) -> None:
            self.grams = grams

    rounded = pydantic.PlainSerializer(lambda weight: round(weight.grams))

    class Parcel(pydantic.BaseModel):
        weight: Annotated[Weight, pydantic.PlainValidator(Weight), rounded]

    assert store_and_restore(Parcel(weight=2), Parcel).weight.grams == 2
    with pytest.raises(TypeError, match="grams"):
        encode_as(Parcel(weight=2.5), Parcel)


def test_deep_data_does_not_fit() -> None:
    """The parser accepts more levels than Python code can recurse through."""
    body = b"[1.10," + b"[" * 1_500 + b"]" * 1_500 + b"]"
    with pytest.raises(ValueError, match="nested too deeply"):
        decode_complete(json.loads(body), tuple[Decimal, Any], body)
