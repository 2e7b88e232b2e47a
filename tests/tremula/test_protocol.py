"""Tests for encoding and decoding the native protocol, including invalid input."""

from io import BytesIO
from typing import Any

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from tremula import protocol
from tremula.errors import Malformed, Stopping, Unauthorized, VersionMismatch
from tremula.net.tls_errors import plaintext_response
from tremula.protocol import ProtocolViolation, Reader

TRACEPARENT = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"
VALUES = st.recursive(
    st.none() | st.booleans() | st.integers(-(2**63), 2**64 - 1) | st.text() | st.binary(),
    lambda inner: st.lists(inner, max_size=5) | st.dictionaries(st.text(), inner, max_size=5),
    max_leaves=20,
)


@pytest.mark.slow
@given(st.lists(VALUES, max_size=8), st.integers(1, 40))
def test_values_survive_any_chunking(values: list[Any], size: int) -> None:
    """Values decode unchanged and in order, however the bytes are split into chunks."""
    data = b"".join(protocol.encode(value) for value in values)
    reader = Reader(1_000_000)
    decoded = []
    for start in range(0, len(data), size):
        reader.feed(data[start : start + size])
        decoded += reader.take(1_000)
    assert decoded == values


def test_take_leaves_the_rest() -> None:
    """`take` returns at most the requested number of values and keeps the rest."""
    reader = Reader(1_000)
    reader.feed(bytes([1, 2, 3]))
    assert reader.take(2) == [1, 2]
    assert reader.take(2) == [3]
    assert reader.take(2) == []


@pytest.mark.parametrize(
    ("value", "limit"),
    [
        (bytes(1_000_000), "message_bytes"),
        ([bytes(1_000)] * 1_000, "message_bytes"),
        ([[[]] * 1_000] * 90, "message_values"),
    ],
    ids=["one string", "many strings", "many arrays"],
)
def test_oversized_value_is_rejected_while_it_arrives(value: object, limit: str) -> None:
    """An oversized value fails before it is fully buffered, with an error that names the limit."""
    reader, packed = Reader(100_000, 1_000, 20_000), msgpack.packb(value)

    def receive() -> None:
        for at in range(0, 200_000, 10_000):
            reader.feed(packed[at : at + 10_000])
            assert reader.take(10) == []

    with pytest.raises(ProtocolViolation, match=limit):
        receive()


@pytest.mark.parametrize("chunk_bytes", [1, 7, 150, 10_000])
def test_no_message_is_lost_when_counting_begins(chunk_bytes: int) -> None:
    """The first long message is decoded again, wherever in a chunk it began."""
    sent = [[1, "short"], [2, "short"], [3, ["long" * 20] * 9], [4, "short"], [5, bytes(300)]]
    reader, packed = Reader(100_000, 1_000, 100), b"".join(map(msgpack.packb, sent))
    received = []
    for at in range(0, len(packed), chunk_bytes):
        reader.feed(packed[at : at + chunk_bytes])
        while taken := reader.take(1):
            received += taken
    assert received == sent


@pytest.mark.parametrize(
    "data",
    [
        b"\xc1",  # never used in msgpack
        b"\xdd\xff\xff\xff\xff",  # an array that claims four billion items
        b"\xdf\xff\xff\xff\xff",  # a map of that size
        b"\xa2\xff\xfe",  # a string that is not UTF-8
        b"\xd6\xff\x00\x00\x00\x00",  # a timestamp; extension types are not supported
        b"\xc7\x01\x05\x00",  # another extension
        b"\x91" * 5_000,  # nested deeper than any request
        b"\x81\x90\x01",  # a map whose key is an array
    ],
    ids=["unused", "array", "map", "text", "timestamp", "extension", "nesting", "key"],
)
def test_hostile_bytes_are_a_violation(data: bytes) -> None:
    """Invalid msgpack is a protocol violation, and no memory is allocated for its claimed size."""
    reader = Reader(100_000, protocol.REQUEST_ITEMS_MAX)
    reader.feed(data)
    with pytest.raises(ProtocolViolation):
        reader.take(10)


def test_the_newest_common_version_is_chosen() -> None:
    """The node picks the newest common version and ignores versions that it does not know."""
    assert protocol.choose_version([protocol.MAGIC, [9, 1], {}]) == 1


@pytest.mark.parametrize(
    "greeting",
    [None, 5, "GET / HTTP/1.1", [], ["tremula"], ["tremulo", [1], {}], ["tremula", ["1"], {}]],
    ids=str,
)
def test_invalid_greeting_is_malformed(greeting: Any) -> None:
    """A first message that is not a valid greeting is rejected as malformed."""
    with pytest.raises(ProtocolViolation) as raised:
        protocol.choose_version(greeting)
    assert isinstance(raised.value.error, Malformed)


def test_version_mismatch_lists_both_sides() -> None:
    """A version mismatch error lists the versions of both sides."""
    with pytest.raises(ProtocolViolation) as raised:
        protocol.choose_version([protocol.MAGIC, [7, 8], {}])
    error = raised.value.error
    assert isinstance(error, VersionMismatch)
    assert (error.ours, error.theirs) == ([1], [7, 8])


def test_a_node_can_refuse_in_its_greeting() -> None:
    """If a node refuses the connection in its greeting, the client raises that error."""
    greeting = msgpack.unpackb(protocol.server_refusal(Stopping()))
    with pytest.raises(Stopping):
        protocol.accepted_greeting(greeting)


def test_plaintext_client_recognizes_a_tls_alert() -> None:
    """A plaintext client that receives a TLS alert reports that the node requires TLS."""
    alert = plaintext_response(protocol.client_greeting({}))
    with pytest.raises(Unauthorized, match="speaks TLS"):
        protocol.accepted_greeting(msgpack.Unpacker(BytesIO(alert)).unpack())


def test_greeting_carries_node_details() -> None:
    """The details in a node's greeting reach the client unchanged."""
    details = {"node": "a", "checks_starts": True}
    greeting = msgpack.unpackb(protocol.server_greeting(1, details))
    assert protocol.accepted_greeting(greeting) == details


def test_a_node_before_release_0_9_is_refused() -> None:
    """Its greeting lacks the flags of that release."""
    greeting = msgpack.unpackb(protocol.server_greeting(1, {"node": "a"}))
    with pytest.raises(ProtocolViolation, match="upgrade the cluster first"):
        protocol.accepted_greeting(greeting)


@pytest.mark.parametrize(
    ("meta", "decoded"),
    [
        (None, (0, 0, None, None)),
        ([], (0, 0, None, None)),
        ([7, 1], (7, 1, None, None)),
        ([7, 1, 3_000], (7, 1, 3_000, None)),
        ([7, 1, None], (7, 1, None, None)),
        ([7, 1, 50, "order-5"], (7, 1, 50, ["order-5", None, None, None])),
        ([0, 0, None, None, 12, 3, TRACEPARENT, 0], (0, 0, None, [None, 12, 3, TRACEPARENT])),
        ([0, 0, 9, None, None, None, None, 0], (0, 0, 9, None)),
    ],
    ids=str,
)
def test_meta_has_defaults(meta: Any, decoded: Any) -> None:
    """Trailing metadata fields can be omitted, and nil selects the default for any field."""
    assert protocol.decode_meta(meta) == decoded


@pytest.mark.parametrize(
    "meta",
    [
        5, "x", {}, [-1, 0, 1], [1, -1, 1], [1, 1, -1], [True, 1, 1], [1, 1, 1.5], ["a", 1, 1],
        [1, 1, 1, b"x"], [1, 1, 1, "x" * 257], [1, 1, 1, None, 1.5], [1, 1, 1, None, None, "3"],
        [1, 1, 1, None, None, None, 5], [1, 1, 1, None, None, None, None, 1], [None] * 10,
    ],
    ids=repr,
)  # fmt: skip
def test_invalid_meta_is_malformed(meta: Any) -> None:
    """Invalid metadata, including a use of the reserved namespace, is rejected rather than
    ignored."""
    with pytest.raises(Malformed):
        protocol.decode_meta(meta)
