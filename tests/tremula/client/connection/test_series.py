"""Tests for series: consecutive requests that a client sends as one message."""

from typing import Any, cast

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from cluster.core.server.series import RequestSeries
from tremula.client.connection.call import ClientCall
from tremula.client.connection.link import Link, Sink
from tremula.errors import LimitExceeded, Malformed
from tremula.limits.keys import SERIES_BYTES_MAX, SERIES_CALLS_MAX
from tremula.protocol import OK, SERIES, SERIES_NAMES, decode_meta

REQUEST_BYTES_MAX = SERIES_BYTES_MAX + 66
Results = list[tuple[int, Any]]


class RecordingSession:
    """A fake session that records the bytes sent. It also acts as the link's owner."""

    def __init__(self) -> None:
        self.sent = b""
        self.results: Results = []

    def send_nowait(self, data: bytes) -> None:
        self.sent += data

    def on_result(self, call: ClientCall, value: Any) -> None:
        self.results.append((call.seq, value))

    def on_error(self, call: ClientCall, error: list[Any]) -> None:
        raise AssertionError(error)

    def take_end(self, error: list[Any] | None) -> None:
        """Ignore the end of a subscription that could not be requested."""

    def requests(self) -> list[list[Any]]:
        """Return all requests sent, with each series expanded into single requests."""
        unpacker = msgpack.Unpacker()
        unpacker.feed(self.sent)
        found: list[list[Any]] = []
        for request_id, name, args, meta in unpacker:
            if name == SERIES:
                found += RequestSeries.of(request_id, args, meta).requests()
            else:
                found.append([request_id, name, args, meta])
        return found


def link_to(wire: Any, names: tuple[str, ...] = SERIES_NAMES) -> Link:
    details = {"request_bytes_max": REQUEST_BYTES_MAX, "series": names}
    return Link(wire, details, wire, 0.0)


def call_of(
    name: str, args: list[Any], seq: int, client_id: int = 3, trace: Any = None
) -> ClientCall:
    call = ClientCall(name, args, lambda result: None, 1_000, 1.0, trace)
    call.client_id, call.seq = client_id, seq
    return call


values = st.binary(max_size=8) | st.integers(1, SERIES_BYTES_MAX + 100).map(bytes)
calls = st.tuples(
    st.sampled_from(["put", "publish", "delete"]),
    st.tuples(st.text(max_size=3), values).map(list),
    st.integers(0, 1),  # 1 skips a sequence number
    st.sampled_from([3, 3, 3, 0, 4]),
    st.sampled_from([None, None, None, ["why"]]),
    st.sampled_from([500, 500, 500, 400]),
    st.sampled_from(["", "", "", "", "", "ping", "flush", "unpackable"]),
)


@pytest.mark.slow
@given(st.lists(calls, max_size=40), st.sampled_from([SERIES_NAMES, ("put",), ()]))
def test_the_node_decodes_the_requests_that_the_client_sent(
    every: list[Any], names: tuple[str, ...]
) -> None:
    """However requests are batched, the node decodes the same requests, order and ids."""
    wire = RecordingSession()
    link, sink = link_to(wire, names), cast("Sink", wire)
    link.corked = True
    expected: list[list[Any]] = []
    seq = 0
    for name, args, skip, client_id, trace, timeout_ms, between in every:
        seq += 1 + skip
        call = call_of(name, args, seq, client_id, trace)
        try:
            link.send(call, timeout_ms)
        except LimitExceeded:
            assert len(args[1]) > REQUEST_BYTES_MAX - 100
            continue
        request_id = next(reversed(link.pending))
        expected.append([request_id, name, args, [client_id, seq, timeout_ms, *(trace or [])]])
        if between == "ping":
            link.ping()
            expected.append([request_id + 1, "ping", [], None])
        elif between == "flush":
            link.flush()
        elif between == "unpackable":
            link.open_sink(sink, [1 << 70])
    link.flush()
    assert wire.requests() == expected


def test_consecutive_requests_are_sent_as_one() -> None:
    """A series holds up to the maximum number of calls, and a single request is sent normally."""
    wire = RecordingSession()
    link = link_to(wire)
    link.corked = True
    for seq in range(1, SERIES_CALLS_MAX + 2):
        link.send(call_of("put", ["k", b"v"], seq), 500)
    link.flush()
    unpacker = msgpack.Unpacker()
    unpacker.feed(wire.sent)
    first, second = unpacker
    assert first[:2] == [1, SERIES]
    assert first[2][0] == "put"
    assert msgpack.unpackb(first[2][1]) == [["k", b"v"]] * SERIES_CALLS_MAX
    assert first[3] == [3, 1, 500]
    following = SERIES_CALLS_MAX + 1
    assert second == [following, "put", ["k", b"v"], [3, following, 500]]


def test_an_oversized_request_is_refused_and_the_others_are_sent() -> None:
    """The node's size limit applies to the whole request."""
    wire = RecordingSession()
    link = link_to(wire)
    link.corked = True
    link.send(call_of("put", ["k", b"1"], 1), 500)
    with pytest.raises(LimitExceeded):
        link.send(call_of("put", ["k", bytes(REQUEST_BYTES_MAX - 10)], 2), 500)
    link.send(call_of("put", ["k", b"3"], 3), 500)
    link.flush()
    assert [request[2][1] for request in wire.requests()] == [b"1", b"3"]


def test_a_gap_in_request_ids_ends_a_series() -> None:
    """A request id ends the series even if its request could not be sent."""
    wire = RecordingSession()
    link, sink = link_to(wire), cast("Sink", wire)
    link.corked = True
    link.send(call_of("put", ["k", b"1"], 1), 500)
    link.open_sink(sink, [1 << 70])
    link.send(call_of("put", ["k", b"3"], 2), 500)
    link.flush()
    assert [request[0] for request in wire.requests()] == list(link.pending) == [1, 3]


def test_results_of_a_series_reach_pending_calls() -> None:
    """The result of a call that was abandoned in the meantime is skipped."""
    wire = RecordingSession()
    link = link_to(wire)
    link.corked = True
    for seq in (1, 2, 3):
        link.send(call_of("put", ["k", b"v"], seq), 500)
    del link.pending[2]
    link._dispatch_results(1, [7, 8, 9])
    assert wire.results == [(1, 7), (3, 9)]
    assert not link.pending


META = [3, 20, 500]
CALLS = msgpack.packb([["k", b"v"], ["l", b"w"]])


def test_a_series_is_read() -> None:
    """A series has a name, a session, the first id and sequence number, and each call's
    arguments."""
    series = RequestSeries.of(8, ["put", CALLS], META)
    assert list(series.ids) == [8, 9]
    assert series.requests() == [
        [8, "put", ["k", b"v"], [3, 20, 500]],
        [9, "put", ["l", b"w"], [3, 21, 500]],
    ]
    for request in series.requests():
        assert decode_meta(request[3])[:3] == tuple(request[3])


@pytest.mark.parametrize(
    ("args", "meta"),
    [
        (["delete", CALLS], META),
        ([None, CALLS], META),
        ([["put"], CALLS], META),
        (["put"], META),
        (["put", CALLS, None], META),
        (["put", [["k", b"v"]]], META),
        (["put", CALLS], None),
        (["put", CALLS], [0, 20, 500]),
        (["put", CALLS], [3, 20, 500, "why"]),
        (["put", CALLS], [3, -1, 500]),
        (["put", b""], META),
        (["put", CALLS[:-1]], META),
        (["put", CALLS + b"\xc0"], META),
        (["put", msgpack.packb([])], META),
        (["put", msgpack.packb({})], META),
        (["put", msgpack.packb([["k", b"v"], "kv"])], META),
        (["put", msgpack.packb([[]] * (SERIES_CALLS_MAX + 1))], META),
        (["put", msgpack.packb([["k", bytes(SERIES_BYTES_MAX)]])], META),
        (["put", b"\xdd\xff\xff\xff\xff"], META),
        (["put", b"\x91" * 5_000], META),
        (["put", b"\x91\x91\xd4\x05\x00"], META),  # an extension type
    ],
)
def test_a_malformed_series_is_refused(args: list[Any], meta: Any) -> None:
    """A malformed series is rejected before any of its requests starts."""
    with pytest.raises(Malformed):
        RequestSeries.of(8, args, meta)


async def test_a_sequential_caller_does_not_wait_beside_a_long_poll() -> None:
    """The first request after a lone response is sent at once. Further ones are batched."""
    wire = RecordingSession()
    link = link_to(wire)
    link.send(call_of("job.wait", ["q", 1], 0), 500)
    link.send(call_of("put", ["k", b""], 1), 500)
    link.flush()
    link.feed(msgpack.packb([2, OK, 7]), 0.0)
    for seq in (2, 3):
        link.send(call_of("put", ["k", b""], seq), 500)
    assert [request[0] for request in wire.requests()] == [1, 2, 3]
