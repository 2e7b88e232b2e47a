"""Tests for `each`, which logs several requests as one operation but applies them separately."""

from typing import Any

import msgpack
import pytest
import trio
import trio.testing
from hypothesis import given
from hypothesis import strategies as st

from cluster.core.machine import operations
from cluster.core.machine.operations import EACH
from cluster.core.server import ServerLimits
from tests.cluster.fake_node import FakeNode, requests_of
from tests.cluster.served_node import ERROR, NO_SESSION, OK, RESULTS, served
from tests.harness.entries import Driver
from tests.harness.waiting import until
from tremula.limits.keys import INTEGER_MAX, SERIES_CALLS_MAX
from tremula.values.rejection import Rejection

pytestmark = pytest.mark.idle_clock

KEYS = st.sampled_from(["a", "b", "c"])
CALLS = {
    "put": st.tuples(
        KEYS,
        st.binary(max_size=3) | st.just(7),  # an invalid value
        st.none() | st.integers(1, 5_000),
        st.none() | st.integers(0, 4),
    ).map(list),
    "publish": st.one_of(
        st.tuples(KEYS, st.none() | KEYS, st.binary(max_size=3), st.none(), st.none()).map(list),
        st.lists(KEYS | st.binary(max_size=3) | st.none(), max_size=7),
    ),
    "delete": st.tuples(KEYS, st.none() | st.integers(0, 4)).map(list),
}
Run = tuple[str, list[list[Any]]]
RUNS = st.sampled_from(sorted(CALLS)).flatmap(
    lambda name: st.tuples(st.just(name), st.lists(CALLS[name], min_size=1, max_size=6))
)


@pytest.mark.slow
@given(st.lists(RUNS, min_size=1, max_size=5), st.data())
def test_batched_and_single_requests_are_equivalent(runs: list[Run], data: st.DataObject) -> None:
    """Results, rows and events match, even if a batch mixes retried and new requests."""
    together, alone = Driver(), Driver()
    client = together.do("session.open")
    assert alone.do("session.open") == client

    def ask(first_seq: int, name: str, calls: list[list[Any]]) -> None:
        (results,) = together.entry(operations.pack(client, first_seq, EACH, [name, calls])).results
        singles = [
            operations.pack(client, seq, name, call) for seq, call in enumerate(calls, first_seq)
        ]
        assert list(results) == alone.entry(*singles).results
        assert together.rows() == alone.rows()

    seq = 1
    for name, calls in runs:
        ask(seq, name, calls)
        seq += len(calls)
    name, calls = runs[-1]
    again = data.draw(st.integers(1, len(calls)))
    ask(seq - again, name, [*calls[-again:], *calls])
    assert together.machine.operations == alone.machine.operations
    assert together.machine.duplicates == alone.machine.duplicates == again


@pytest.mark.parametrize(
    "other",
    [
        ["a", b"again"], ["new", b"v"], ["expiring", b"v"], ["leased", b"v"], ["a", bytes(2000)],
        ["a", b"v", 5000], ["a", b"v", None, 0], ["a", b"v", None, None, 7], ["a", "text"],
        [["a"], b"v"], ["a", None, b"v"], ["a"], ["a", b"v", None, None, None, None],
    ],
    ids=lambda call: repr(call)[:40],
)  # fmt: skip
def test_puts_do_not_depend_on_the_cache(other: list[Any]) -> None:
    """Cached keys are written in bulk, and each node has its own cache."""
    warm, cold = Driver(), Driver()
    for driver in (warm, cold):
        client, lease = driver.do("session.open"), driver.do("lease.grant", 60_000)
        for key, *options in (["a"], ["b"], ["expiring", 60_000], ["leased", None, None, lease]):
            assert type(driver.do("put", key, b"old", *options)) is int
    cold.machine._apply.rows.clear()
    calls = [["a", b"1"], ["b", b"2", None, None], other, ["b", b"3"]]
    series = operations.pack(client, 1, EACH, ["put", calls])
    assert warm.entry(series).results == cold.entry(series).results
    assert warm.rows() == cold.rows()
    assert warm.machine.digest == cold.machine.digest
    assert warm.machine.get("a") == cold.machine.get("a")
    assert warm.machine.get("b").value == b"3"


def test_an_expired_session_rejects_each_request() -> None:
    """The node cannot know whether the requests were applied before."""
    driver = Driver()
    result = driver.do(EACH, "put", [["a", b""], ["b", b""]], client=9, seq=1)
    assert [one.code for one in result] == ["session_expired"] * 2
    assert driver.machine.revision == 0


@pytest.mark.parametrize(
    ("client", "seq", "args"),
    [
        (0, 1, ["put", [["a", b""]]]),
        (1, 1, ["put"]),
        (1, 1, ["put", [["a", b""]], None]),
        (1, 1, ["put", {}]),
        (1, 1, ["put", []]),
        (1, 1, ["put", [["a", b""]] * (SERIES_CALLS_MAX + 1)]),
        (1, 1, ["put", [["a", b""], b"b"]]),
        (1, 1, ["session.open", [[]]]),
        (1, 1, [EACH, [["put", [["a", b""]]]]]),
        (1, 1, [7, [[]]]),
        (1, INTEGER_MAX, ["put", [["a", b""], ["b", b""]]]),
    ],
)
def test_a_malformed_each_is_rejected_entirely(client: int, seq: int, args: Any) -> None:
    """A malformed `each` operation changes nothing."""
    driver = Driver()
    driver.do("session.open")
    before = driver.rows()
    result = driver.do(EACH, *args, client=client, seq=seq)
    assert isinstance(result, Rejection)
    assert result.code == "malformed"
    assert driver.rows() == before


def test_the_digest_excludes_rejection_messages(monkeypatch: pytest.MonkeyPatch) -> None:
    """A release may reword rejection messages, including those inside `each`."""
    digests = []
    for words in ("one", "another"):
        driver = Driver()
        client = driver.do("session.open")
        refuse = Rejection("no", words)
        monkeypatch.setitem(
            driver.machine._registry,
            "put",
            driver.machine._registry["put"]._replace(function=lambda *_, r=refuse: r),
        )
        driver.do(EACH, "put", [["a", b""], ["b", b""]], client=client, seq=1)
        digests.append(driver.machine.digest)
    assert digests[0] == digests[1]


# --- the client port ---


def submitted(node: FakeNode) -> list[list[tuple[int, str]]]:
    """Return the sequence number and name of the requests in each waiting operation."""
    return [
        [(seq, name) for seq, name, _ in requests_of(operation)] for operation, _ in node._submitted
    ]


def write(request_id: int, name: str, seq: int) -> list[Any]:
    """Build a request in session 1."""
    return [request_id, name, {"put": PUT, "publish": PUBLISH}[name], [1, seq, 5_000]]


def series(first_id: int, first_seq: int, name: str, calls: list[Any], client_id: int = 1) -> Any:
    """Build a series, which is several requests sent as one message."""
    return [first_id, "series", [name, msgpack.packb(calls)], [client_id, first_seq, 5_000]]


PUT = ["k", b"v", None, None]
PUBLISH = ["t", None, b"v", None, None]


async def test_a_series_becomes_one_operation_in_order() -> None:
    """Only a series becomes one operation, and all its results are sent as one response."""
    async with served() as port:
        client = await port.open()
        assert await client.request(1, "session.open") == [OK, 1]
        port.node.held = True
        client.send(
            series(2, 1, "publish", [PUBLISH] * 3),
            write(5, "put", 4), write(6, "put", 5),
            [7, "get", ["k", "local"], None],
            series(8, 6, "put", [PUT]),
            [9, "put", PUT, NO_SESSION],
            series(10, 7, "put", [PUT, PUT], client_id=2),
        )  # fmt: skip
        await until(lambda: port.node.waiting == 9)
        assert submitted(port.node) == [
            [(1, "publish"), (2, "publish"), (3, "publish")],
            [(4, "put")], [(5, "put")], [(6, "put")], [(0, "put")],
            [(7, "put"), (8, "put")],
        ]  # fmt: skip
        port.node.release()
        responses = [await client.receive() for _ in range(8)]
        found = {request_id: (status, value) for request_id, status, value in responses}
        assert found[2] == (RESULTS, [1, 2, 3])
        assert (found[5], found[6]) == ((OK, 4), (OK, 5))
        assert found[8] == (RESULTS, [6])
        assert {found[10][0], found[11][0]} == {ERROR}, "there is no session 2"
        assert port.server.callers.inflight_bytes == 0
        assert await client.request(12, "ping") == [OK, None], "the ids of a series are taken"


async def test_responses_are_separate_if_one_request_is_rejected() -> None:
    """A rejected request does not affect the others in its series."""
    async with served() as port:
        client = await port.open()
        assert await client.request(1, "session.open") == [OK, 1]
        bad = ["no topic at all!", *PUBLISH[1:]]
        client.send(series(2, 1, "publish", [PUBLISH, bad, PUBLISH]))
        first, refused, last = [await client.receive() for _ in range(3)]
        assert (first, last) == ([2, OK, 1], [4, OK, 2])
        assert refused[:2] == [3, ERROR]
        assert refused[2][3]["reason"] == "malformed"


async def test_a_split_series_gets_separate_responses() -> None:
    """Clients rely on a combined response covering a whole series, so a split one gets single
    responses."""
    async with served() as port:
        client = await port.open()
        assert await client.request(1, "session.open") == [OK, 1]
        port.server.gate.calls_max = 2
        port.node.held = True
        client.send(series(2, 1, "put", [PUT, PUT, PUT]))
        await until(lambda: port.node.waiting == 3)
        assert submitted(port.node) == [[(1, "put"), (2, "put")], [(3, "put")]]
        port.node.release()
        responses = [await client.receive() for _ in range(3)]
        assert responses == [[2, OK, 1], [3, OK, 2], [4, OK, 3]]


async def test_a_timed_out_request_gets_no_second_response() -> None:
    """The other requests of the series still get their responses."""
    async with served() as port:
        client = await port.open()
        assert await client.request(1, "session.open") == [OK, 1]
        port.node.held = True
        client.send(series(2, 1, "put", [PUT, PUT, PUT]))
        await until(lambda: port.node.waiting == 3)
        (connection,) = port.server.connections
        connection.pending.pop(3)
        port.node.release()
        assert [await client.receive() for _ in range(2)] == [[2, OK, 1], [4, OK, 3]]
        assert not connection.pending


async def test_series_respect_the_pipelining_limit() -> None:
    """The pipelining limit is exceeded only to finish starting a series, and no request is lost."""
    async with served(ServerLimits(pipelined_requests_max=6)) as port:
        client = await port.open()
        assert await client.request(1, "session.open") == [OK, 1]
        port.node.held = True
        client.send(*(series(2 + 4 * n, 1 + 4 * n, "put", [PUT] * 4) for n in range(6)))
        await until(lambda: port.node.waiting == 8)
        await trio.testing.wait_all_tasks_blocked()
        assert port.node.waiting == 8
        port.node.release()
        responses = [await client.receive() for _ in range(6)]
        assert responses == [
            [2 + 4 * n, RESULTS, [1 + 4 * n + i for i in range(4)]] for n in range(6)
        ]


async def test_all_of_a_series_time_out() -> None:
    """Each request gets its own timeout response."""
    async with served() as port:
        client = await port.open()
        assert await client.request(1, "session.open") == [OK, 1]
        port.node.held = True
        request = series(2, 1, "put", [PUT, PUT])
        request[3][2] = 1
        client.send(request)
        responses = [await client.receive() for _ in range(2)]
        assert [(each[0], each[2][1]) for each in responses] == [(2, "timeout"), (3, "timeout")]
        port.node.drop_waiting()


async def test_all_get_the_error_of_their_operation() -> None:
    """None of the requests is known to have been applied."""
    async with served() as port:
        client = await port.open()
        assert await client.request(1, "session.open") == [OK, 1]
        port.node.leader = None
        client.send(series(2, 1, "put", [PUT] * 4))
        responses = [await client.receive() for _ in range(4)]
        assert [(each[0], each[1], each[2][1]) for each in responses] == [
            (i, ERROR, "no_leader") for i in range(2, 6)
        ]


@pytest.mark.parametrize(
    ("args", "meta"),
    [
        (["delete", msgpack.packb([["k"]])], [1, 1, 5_000]),
        (["put", b"no msgpack"], [1, 1, 5_000]),
        (["put", msgpack.packb([PUT])], None),
    ],
)
async def test_a_malformed_series_closes_the_connection(args: list[Any], meta: Any) -> None:
    """The node cannot tell which request ids a malformed series uses."""
    async with served() as port:
        client = await port.open()
        client.send([1, "series", args, meta])
        request_id, status, error = await client.receive()
        assert (request_id, status, error[1]) == (0, ERROR, "malformed")
        assert "series" in error[2]
        assert await client.receive() is None


async def test_requests_are_resubmitted_singly_if_each_is_unknown() -> None:
    """A leader may write a version 1 entry, which has no `each`."""
    async with served() as port:
        client = await port.open()
        assert await client.request(1, "session.open") == [OK, 1]
        submit, together = port.node.submit, []

        def refusing(operation: bytes, done: Any) -> None:
            if len(requests_of(operation)) > 1:
                together.append(operation)
                done(Rejection("unknown_operation", "there is none"))
            else:
                submit(operation, done)

        port.node.submit = refusing  # type: ignore[method-assign]
        client.send(series(2, 1, "put", [PUT] * 3))
        assert [await client.receive() for _ in range(3)] == [[2, OK, 1], [3, OK, 2], [4, OK, 3]]
        assert len(together) == 1
        assert port.server.callers.inflight_bytes == 0


async def test_an_overloaded_node_refuses_each_request() -> None:
    """Above the limit of in-flight bytes, each request gets `overloaded`, as it would alone."""
    async with served() as port:
        client = await port.open()
        assert await client.request(1, "session.open") == [OK, 1]
        port.server.callers.inflight_bytes = port.server.limits.inflight_bytes_max + 1
        client.send(series(2, 1, "put", [PUT, PUT]))
        responses = [await client.receive() for _ in range(2)]
        assert [(each[0], each[2][1]) for each in responses] == [
            (2, "overloaded"),
            (3, "overloaded"),
        ]


def test_each_is_packed_like_any_operation() -> None:
    """`each` takes a name and each call's arguments, and has the first call's sequence number."""
    packed = operations.pack(3, 7, EACH, ["put", [["a", b"1"], ["b", b"2"]]], "ann")
    assert msgpack.unpackb(packed) == [
        3, 7, "each", ["put", [["a", b"1"], ["b", b"2"]]], "ann", None,
    ]  # fmt: skip
    assert [request[:2] for request in requests_of(packed)] == [(7, "put"), (8, "put")]
