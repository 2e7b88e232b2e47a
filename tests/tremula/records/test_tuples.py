"""The tuple encoding: its stored form, its order, and subspaces."""

import re
from enum import IntEnum, StrEnum
from typing import Any
from uuid import UUID

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cluster.core.machine.access.grants import Grant, Need
from tests.harness.paths import ROOT
from tremula.errors import Malformed
from tremula.records.tuples import Element, Subspace, pack, unpack

PINNED: list[tuple[tuple[Element, ...], str]] = [
    ((), ""),
    ((False,), "+false#"),
    ((True,), "+true#"),
    ((UUID(int=255),), "+u00000000-0000-0000-0000-0000000000ff#"),
    ((b"",), "+x#"),
    ((b"\x00\xff",), "+x00ff#"),
    ((-1700000000000,), "-05:8299999999999#"),
    ((-42,), "-7:57#"),
    ((-1,), "-8:8#"),
    ((0,), "1:0#"),
    ((42,), "2:42#"),
    ((123456789,), "90:123456789#"),
    ((1700000000000,), "94:1700000000000#"),
    (("",), "=#"),
    (("\x00",), "=%00#"),
    (("2026-01-08",), "=2026-01-08#"),
    (("=",), "==#"),
    (("Zoë #1 100%",), "Zoë%20%231%20100%25#"),
    (("a/b",), "a/b#"),
    (("user", 1), "user#1:1#"),
    (("user", 1, "ann@example.com"), "user#1:1#ann@example.com#"),
    (("user", 10), "user#2:10#"),
]
TYPES = (bool, UUID, bytes, int, str)  # in the order of their keys
ELEMENTS = st.one_of(
    st.booleans(),
    st.uuids(),
    st.binary(max_size=3),
    st.integers(),
    st.builds(
        lambda sign, digits, offset: sign * 10**digits + offset,
        *(st.sampled_from((-1, 1)), st.integers(0, 40), st.integers(-1, 1)),
    ),
    st.text("\x00 #$%&+-/09:<=>a\uffff\U0010ffff", max_size=3),
    st.text(max_size=5),
)
TUPLES = st.lists(ELEMENTS, max_size=3).map(tuple)


def _rank(elements: tuple[Element, ...]) -> list[tuple[int, Any]]:
    return [(TYPES.index(type(each)), each) for each in elements]


def test_the_stored_form_is_pinned_and_specified() -> None:
    """Users' data has these keys, so they can never change. The reference shows the same ones."""
    assert [(unpack(key), pack(elements)) for elements, key in PINNED] == PINNED
    page = (ROOT / "docs/reference/tuples.md").read_text()
    shown = re.findall(r"^\| `\(.*\)` \| `(.+)` \|$", page, re.MULTILINE)
    assert shown == sorted(key for _, key in PINNED if key)


@pytest.mark.slow
@given(TUPLES, st.lists(TUPLES, min_size=2, max_size=5))
def test_keys_decode_and_sort_like_their_tuples(head: tuple[Element, ...], tails: Any) -> None:
    """The store compares the UTF-8 bytes of keys."""
    tuples = [head, *tails, *(head + tail for tail in tails)]
    by_key = [_rank(unpack(key)) for key in sorted(map(pack, tuples), key=str.encode)]
    assert by_key == sorted(map(_rank, tuples))


@given(TUPLES, TUPLES, TUPLES)
def test_a_subspace_covers_exactly_the_extensions(head: Any, own: Any, other: Any) -> None:
    """Its prefix, its range and a grant for its prefix all agree."""
    space = Subspace(head, raw_prefix="app/")[own]
    key = Subspace(head, raw_prefix="app/").pack(other)
    start, end = space.range()
    grant = Grant("keys.read", space.prefix)
    expected = _rank(other[: len(own)]) == _rank(own)
    assert (key in space) == (start <= key < end) == expected
    assert grant.covers(Need("keys.read", key)) == expected
    assert grant.covers(Need("keys.read", start, end))
    assert _rank(space.unpack(space.pack(other))) == _rank(other)


def test_similar_elements_have_separate_subspaces() -> None:
    """Neither a longer number nor a longer string is an extension."""
    assert pack(("user", 10)) not in Subspace(("user", 1))
    assert pack("anna") not in Subspace("ann")
    assert pack("ann#a") not in Subspace("ann")
    assert Subspace("a").range(1, 10) == ("a#1:1#", "a#2:10#")
    with pytest.raises(Malformed, match="is not in the subspace"):
        Subspace("a").unpack("b#")


def test_enum_members_are_packed_as_their_values() -> None:
    """A subclass must not change the stored form."""
    assert pack((IntEnum("Size", "ONE").ONE, StrEnum("Color", "RED").RED)) == "1:1#red#"  # type: ignore[attr-defined]


@pytest.mark.parametrize("element", [None, 1.5, ("a",), ["a"], "\ud800"])
def test_other_elements_are_rejected(element: Any) -> None:
    """They have no defined order, or no UTF-8 form."""
    with pytest.raises(Malformed):
        pack((element,))


@pytest.mark.parametrize(
    "key", ["a", "#", "a##", "=a#", "a b#", "a%41#", "2:01#", "1:10#", "-8:9#", "+xF#", "+no#"]
)
def test_only_packed_keys_are_decoded(key: str) -> None:
    """A tuple has exactly one key."""
    with pytest.raises(Malformed, match="is not a packed tuple"):
        unpack(key)
