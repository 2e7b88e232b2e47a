"""Tests for encoding and decoding operations and log entries, including malformed input."""

import contextlib
from typing import Any

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from cluster.core.machine import operations
from tremula.limits.keys import ACTOR_BYTES_MAX, CLOCK_MS_MAX, INTEGER_MAX
from tremula.values.rejection import Rejection


def test_an_operation_survives_packing() -> None:
    """An operation round-trips, with its actor and trace combined into the event metadata."""
    trace = ["corr", 7, 2, "00-abc-def-01"]
    packed = operations.pack(3, 9, "put", ["key", b"value", None, 5], "alice", trace)
    assert operations.unpack(packed) == (
        3,
        9,
        "put",
        ["key", b"value", None, 5],
        ["alice", "corr", 7, 2, "00-abc-def-01"],
        False,
        None,
    )


@pytest.mark.parametrize(
    ("actor", "meta", "expected"),
    [
        (None, None, None),
        ("alice", None, ["alice"]),
        (None, ["c"], [None, "c"]),
        ("alice", [None, None, None, None], ["alice"]),
        (None, [None, None, 0], None),
        ("alice", [None, 5], ["alice", None, 5]),
    ],
)
def test_trailing_empty_metadata_is_dropped(actor: Any, meta: Any, expected: Any) -> None:
    """Trailing empty metadata fields are dropped, so they take no space in events."""
    unpacked = operations.unpack(operations.pack(0, 0, "put", [], actor, meta))
    assert not isinstance(unpacked, Rejection)
    assert unpacked[4] == expected


@pytest.mark.parametrize(
    "items",
    [
        [0, 0, "put", [], None],
        [0, 0, "put", [], None, None, None],
        [-1, 0, "put", [], None, None],
        [True, 0, "put", [], None, None],
        [INTEGER_MAX + 1, 0, "put", [], None, None],
        [0, "1", "put", [], None, None],
        [0, 0, b"put", [], None, None],
        [0, 0, "put", {}, None, None],
        [0, 0, "put", [], 5, None],
        [0, 0, "put", [], "a" * (ACTOR_BYTES_MAX + 1), None],
        [0, 0, "put", [], None, "c"],
        [0, 0, "put", [], None, [None] * 5],
        [0, 0, "put", [], None, [1.5]],
        [0, 0, "put", [], None, [None, None, -1]],
        [0, 0, "put", [], None, [None, None, None, 3]],
        "sixteen",
        b"sixsix",
        {str(number): number for number in range(6)},
        None,
    ],
)
def test_a_malformed_operation_is_rejected(items: Any) -> None:
    """An operation with the wrong structure or field types is rejected as malformed."""
    unpacked = operations.unpack(msgpack.packb(items))
    assert isinstance(unpacked, Rejection)
    assert unpacked.code == "malformed"


@given(st.binary(max_size=64))
def test_unpack_never_raises(payload: bytes) -> None:
    """`unpack` does not raise for any input bytes."""
    operations.unpack(payload)


@given(st.binary(max_size=64))
def test_unseal_raises_only_for_a_newer_version(body: bytes) -> None:
    """`unseal` raises nothing but `UnsupportedEntry`, which signals a newer version."""
    with contextlib.suppress(operations.UnsupportedEntry):
        operations.unseal(body)


def test_an_entry_survives_sealing() -> None:
    """An entry's version, clocks and packed operations round-trip."""
    payloads = [operations.pack(0, 0, "put", ["k", b"v"]), b"garbage", b""]
    newest = [operations.VERSION, 12, 34, payloads]
    assert operations.unseal(operations.seal(payloads, 12, 34)) == newest
    assert operations.unseal(operations.seal(payloads, 12, 34, 1)) == [1, 12, 34, payloads]


def test_entry_encoding_is_stable() -> None:
    """The encoding of an entry is fixed, because logs from every release must stay readable."""
    payload = operations.pack(1, 2, "put", ["k", b"v", None, None], "me", None)
    assert payload.hex() == "960102a370757494a16bc40176c0c0a26d65c0"
    assert operations.seal([payload], 1_000, 5, 2).hex() == "9402cd03e80591c413" + payload.hex()


def test_an_entry_of_a_newer_release_stops_the_node() -> None:
    """An entry from a newer release raises, because guessing could make replicas diverge."""
    body = msgpack.packb([operations.VERSION + 1, 0, 0, []])
    with pytest.raises(operations.UnsupportedEntry, match="upgrade this node"):
        operations.unseal(body)


@pytest.mark.parametrize("clock", [-1, CLOCK_MS_MAX + 1, 1.5, "now", None])
def test_entry_with_an_invalid_clock_is_rejected(clock: Any) -> None:
    """An entry is invalid if either clock is out of range or not an integer."""
    assert operations.unseal(msgpack.packb([1, clock, 0, []])) is None
    assert operations.unseal(msgpack.packb([1, 0, clock, []])) is None
