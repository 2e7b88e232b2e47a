"""A value that is read as its own type equals what was put, and no typed read rounds."""

from collections import deque
from dataclasses import make_dataclass
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum, IntFlag, StrEnum
from pathlib import PurePosixPath
from typing import Any, Literal, NamedTuple, TypedDict
from uuid import UUID
from zoneinfo import ZoneInfo

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st
from pydantic import create_model

from tests.cluster.client_cluster import client_of, cluster_of
from tremula import put
from tremula.runtime.api.stored_values import StoredValues

Typed = tuple[Any, st.SearchStrategy[Any]]
PARIS = ZoneInfo("Europe/Paris")
LIKE_JSON = ["1", '"1"', "[1]", "{}", "true", " 1", "\ufeff1", "1e5", ""]
Word = StrEnum("Word", {f"W{number}": text for number, text in enumerate(LIKE_JSON)})
Plain = Enum("Plain", {"A": "a", "B": 2, "C": 0.5})
Bits = IntFlag("Bits", "A B")
TEXTS = st.sampled_from(LIKE_JSON) | st.text().filter(lambda text: text != "null")
REPEATED_HOUR = [datetime(2027, 10, 31, 2, 30, tzinfo=PARIS, fold=fold) for fold in (0, 1)]
TIMES = st.datetimes(datetime(1970, 1, 1), timezones=st.sampled_from([None, UTC, PARIS]))
CENTURY = timedelta(days=36_500)
PERIOD = make_dataclass("Period", [("start", datetime), ("length", timedelta)])
MEETING = create_model("Meeting", x=(datetime, ...))


class Name(str):
    """A subclass of a string."""


IN_MODELS: list[Typed] = [
    *((kind, st.from_type(kind)) for kind in (int, bool, date, time, UUID, Word, Bits)),
    (str, TEXTS),
    (float, st.floats(allow_nan=False, allow_infinity=False)),
    (Decimal, st.decimals(allow_nan=False, allow_infinity=False)),
    (
        datetime,
        TIMES.filter(lambda t: t.replace(fold=0).utcoffset() == t.replace(fold=1).utcoffset()),
    ),
]
LEAVES = st.sampled_from(
    [
        *IN_MODELS,
        *((kind, st.from_type(kind)) for kind in (bytes, Plain)),
        (timedelta, st.timedeltas(-CENTURY, CENTURY)),
        (float, st.integers()),
        (Name, TEXTS.map(Name)),
        (PurePosixPath, TEXTS.map(PurePosixPath)),
        (Literal["a", 1], st.sampled_from(["a", 1])),
    ]
)


def models(item: Typed) -> Typed:
    kind = create_model("Model", x=(item[0], ...))
    return kind, st.builds(kind, x=item[1])


@st.composite
def containers(draw: st.DrawFn, inner: st.SearchStrategy[Typed]) -> Typed:
    item, items = draw(inner)
    leaf, leaves = draw(LEAVES)
    fields = [("x", item), ("y", leaf)]
    records = make_dataclass("R", fields), NamedTuple("R", fields), TypedDict("R", dict(fields))
    frozen = make_dataclass("Frozen", [("y", leaf)], frozen=True)
    choices = [
        *((kind, st.builds(kind, x=items, y=leaves)) for kind in records),
        (list[item | None], st.lists(items | st.none(), max_size=3)),
        (deque[item], st.lists(items, max_size=3).map(deque)),
        (tuple[item, leaf], st.tuples(items, leaves)),
        (set[leaf], st.sets(leaves, max_size=3)),
        (frozenset[frozen], st.frozensets(st.builds(frozen, leaves), max_size=3)),
        (dict[leaf, item], st.dictionaries(leaves, items, max_size=3)),
    ]
    return choices[draw(st.integers(0, len(choices) - 1))]


TYPES = st.recursive(LEAVES | st.sampled_from([*map(models, IN_MODELS)]), containers, max_leaves=4)


def read(value: object, hint: Any) -> Any:
    return StoredValues().decode("k", put("k", value).arguments[1], hint)


@pytest.mark.slow
@settings(max_examples=150)
@given(TYPES.flatmap(lambda typed: st.tuples(st.just(typed[0]), typed[1])))
@example((PERIOD, PERIOD(REPEATED_HOUR[1], timedelta.max)))
@example((list[MEETING], [MEETING(x=REPEATED_HOUR[0])]))
@example((float, 2**53 + 1))
@example((Word, Word('"1"')))
@example((bytearray, bytearray(b"1")))
@example((bytes | int, b"abcd"))
def test_a_value_is_read_as_it_was_put(case: tuple[Any, Any]) -> None:
    """The types are generated too."""
    hint, value = case
    assert read(value, hint) == value


PRICES = make_dataclass("Price", [("x", Decimal)]), create_model("Price", x=(str | Decimal, ...))


@pytest.mark.slow
@given(st.from_regex(r"-?[1-9][0-9]{0,30}(\.[0-9]{1,30})?(e-?[0-9]{1,3})?", fullmatch=True))
def test_a_decimal_gets_all_digits_of_a_number(text: str) -> None:
    """Other languages write decimals as numbers. Untyped parts stay plain."""
    assert str(read(text, Decimal)) == str(Decimal(text))
    plain, exact = read(f"[{text}, {text}]", tuple[Any, Decimal])
    assert (type(plain) in (int, float), exact) == (True, Decimal(text))
    assert [read(f'{{"x": {text}}}', kind).x for kind in PRICES] == [Decimal(text)] * 2


def test_a_time_outside_a_class_is_stored_as_in_earlier_releases() -> None:
    """Other programs parse it. It keeps its instant."""
    assert read(REPEATED_HOUR[1], bytes) == b'"2027-10-31T02:30:00+01:00"'
    assert read(REPEATED_HOUR[1], datetime) == REPEATED_HOUR[1].astimezone(UTC)


@pytest.mark.parametrize(
    "hint", [Any, int, dict, PERIOD, MEETING | None, str | None, bytes | None], ids=str
)
def test_none_is_read_as_it_was_put(hint: Any) -> None:
    """Only a type that asks for nothing but a string or bytes gets those."""
    assert read(None, hint) is None
    assert (read(None, bytes), read("null", str)) == (b"null", "null")


@pytest.mark.idle_clock
async def test_a_client_reads_like_the_store() -> None:
    """Without a type, it returns the entry."""
    async with cluster_of(1) as cluster, client_of(cluster) as client:
        await client.put("k", 12)
        assert [await client.get("k", kind) for kind in (int, str, Any)] == [12, "12", 12]
        assert (await client.get("k")).value == b"12"
        assert await client.get("missing", int) is None
        with pytest.raises(ValueError, match='the key "k" does not fit list'):
            await client.get("k", list[int])
