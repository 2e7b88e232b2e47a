"""Tests for the client port's limits, protocol violations, disconnects and shutdown."""

import os
import resource
from typing import Any

import pytest
import trio

from cluster.core.server import ServerLimits
from cluster.core.server.counters import LIMIT
from tests.cluster.served_node import BOOKMARK, ERROR, NO_SESSION, OK, served
from tests.harness.waiting import TIMEOUT_S, until

pytestmark = pytest.mark.idle_clock


@pytest.mark.slow
async def test_large_responses_wait_for_their_reader() -> None:
    """Large reads run only as fast as the client receives them, so responses do not pile up."""
    async with served(ServerLimits(unsent_bytes_max=1_000_000)) as port:
        client = await port.open()
        value = bytes(500_000)
        await client.request(1, "put", "k", value, None, None, meta=NO_SESSION)
        client.send(*([i, "get", ["k"], None] for i in range(2, 102)))
        client.send(*([i, "range", ["k", None], None] for i in range(102, 112)))
        await until(lambda: port.server.counts.get("reads_linearizable") == 110)
        (connection,) = port.server.connections
        assert connection.session.buffered_bytes < 10_000_000
        responses = [await client.receive() for _ in range(110)]
        assert sorted(response[0] for response in responses) == list(range(2, 112))
        assert all(response[1] == OK for response in responses)


async def test_a_running_search_outlasts_its_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise a search that takes longer than one attempt would never succeed."""
    started, released = trio.Event(), trio.Event()

    async def blocking(function: Any) -> Any:
        started.set()
        await released.wait()
        return function()

    async with served() as port:
        client = await port.open()
        monkeypatch.setattr(port.node, "blocking", blocking)
        client.send([1, "count", ["", None], [0, 0, 500]])
        await started.wait()
        port.node.held = True
        client.send([2, "put", ["k", b"v"], [0, 0, 600]])
        assert (await client.receive())[:2] == [2, ERROR]
        released.set()
        assert (await client.receive())[:2] == [1, OK]


async def test_a_deadline_that_passes_is_an_unknown_outcome() -> None:
    """A mutation that waits too long gets a timeout, and its late result is discarded."""
    async with served() as port:
        client = await port.open()
        port.node.held = True
        status, error = await client.request(1, "put", "k", b"v", None, None, meta=[0, 0, 20])
        assert status == ERROR
        assert error[:2] == [1, "timeout"]
        assert error[3] == {"timeout_ms": 20}
        port.node.release()
        assert (await client.request(2, "get", "k"))[1][1] == b"v"
        assert port.count("timeouts") == 1
        assert port.server.callers.inflight_bytes == 0


async def test_too_many_requests_in_flight_pause_reading() -> None:
    """Requests beyond the pipelining limit stay unread, and all get a response eventually."""
    async with served(ServerLimits(pipelined_requests_max=8)) as port:
        client = await port.open()
        port.node.held = True
        client.send(*([i, "put", [f"k{i}", b"v", None, None], NO_SESSION] for i in range(1, 101)))
        await until(lambda: port.node.waiting == 8)
        assert port.count("stalls") > 0
        port.node.release()
        responses = [await client.receive() for _ in range(100)]
        assert [response[0] for response in responses] == list(range(1, 101))
        assert port.node.machine.revision == 100


async def test_too_many_bytes_in_flight_pause_reading() -> None:
    """A few large requests hit the limit just as many small ones do."""
    limits = ServerLimits(
        request_bytes_max=100_000, pipelined_bytes_max=200_000, inflight_bytes_max=10_000_000
    )
    async with served(limits) as port:
        client = await port.open()
        port.node.held = True
        value = bytes(90_000)
        client.send(*([i, "put", ["k", value, None, None], NO_SESSION] for i in range(1, 21)))
        await until(lambda: port.count("stalls") > 0)
        assert port.node.waiting < 8
        port.node.release()
        assert [(await client.receive())[1] for _ in range(20)] == [OK] * 20
        assert port.server.callers.inflight_bytes == 0


async def test_a_full_node_responds_with_overloaded() -> None:
    """A request gets `overloaded` if all clients together have too many bytes in flight."""
    limits = ServerLimits(
        request_bytes_max=100_000, pipelined_bytes_max=100_000, inflight_bytes_max=100_000
    )
    async with served(limits) as port:
        first, second, third = [await port.open() for _ in range(3)]
        port.node.held = True
        for client in (first, second):
            client.send([1, "put", ["k", bytes(60_000), None, None], NO_SESSION])
        await until(lambda: port.node.waiting == 2)
        status, error = await third.request(1, "put", "k", b"v", None, None, meta=NO_SESSION)
        assert (status, error[:2]) == (ERROR, [0, "overloaded"])
        first.session.close()
        port.node.release()
        assert (await second.receive())[1] == OK
        await until(lambda: port.server.callers.inflight_bytes == 0)
        assert (await third.request(2, "put", "k", b"v", None, None, meta=NO_SESSION))[0] == OK


async def test_a_client_above_the_connection_limit_is_refused() -> None:
    """The client gets `overloaded` instead of a greeting, and a freed slot can be reused."""
    async with served(ServerLimits(connections_max=1)) as port:
        first = await port.open()
        second = await port.connect()
        word, version, error = await second.greet()
        assert (word, version, error[:2]) == ("tremula", 0, [0, "overloaded"])
        assert "list of clients" in error[2]
        assert await second.receive() is None
        first.session.close()
        await until(lambda: not port.server.connections)
        assert (await (await port.open()).request(1, "ping"))[0] == OK


async def test_clients_cannot_exhaust_file_descriptors() -> None:
    """Clients are refused with a reason before they use up the node's file descriptors."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    # The last quarter is the reserve, so it must lie above what earlier tests have left open.
    highest = max(map(int, os.listdir("/proc/self/fd")))
    limit = 128 * (1 + highest // 64)
    resource.setrlimit(resource.RLIMIT_NOFILE, (limit, hard))
    try:
        async with served() as port:
            refusal = None
            while refusal is None:
                greeting = await (await port.connect()).greet()
                refusal = greeting[2] if greeting[1] == 0 else None
            assert refusal[:2] == [0, "overloaded"]
            assert "open files" in refusal[2]
            assert port.server.connections
            files = [os.open(os.devnull, os.O_RDONLY) for _ in range(limit // 4)]
            for file in files:
                os.close(file)
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


@pytest.mark.parametrize(
    "message",
    [
        5,
        [1, "ping", []],
        ["1", "ping", [], None],
        [1, 2, [], None],
        [1, "ping", {}, None],
        [-1, "ping", [], None],
        [0, "ping", [], None],
        [0, "credit", [], None],
        [True, "ping", [], None],
    ],
    ids=repr,
)
async def test_a_malformed_request_closes_the_connection(message: Any) -> None:
    """The error is sent with id 0, and then the connection is closed and counted."""
    async with served() as port:
        client = await port.open()
        client.send(message)
        request_id, status, error = await client.receive()
        assert (request_id, status, error[1]) == (0, ERROR, "malformed")
        assert await client.receive() is None
        assert port.count("violations") == 1


async def test_a_request_id_cannot_be_reused() -> None:
    """A late response could otherwise be mistaken for that of another request."""
    async with served() as port:
        client = await port.open()
        assert await client.request(5, "ping") == [OK, None]
        client.send([5, "ping", [], None])
        assert (await client.receive())[0] == 0
        assert await client.receive() is None


async def test_an_oversized_request_names_the_limit() -> None:
    """An oversized frame closes the connection with `limit_exceeded` before it has fully arrived.

    The last accepted id identifies the request.
    """
    async with served(ServerLimits(request_bytes_max=100_000)) as port:
        client = await port.open()
        assert await client.request(3, "ping") == [OK, None]
        client.send([5, "put", ["k", bytes(10_000_000), None, None], None])
        request_id, status, error = await client.receive()
        assert (request_id, status, error[1]) == (0, ERROR, "limit_exceeded")
        assert (error[3]["maximum"], error[3]["last_id"]) == (100_000, 3)


@pytest.mark.parametrize(
    ("first", "counter"),
    [
        (b"GET / HTTP/1.1\r\n\r\n", "stranger_greeting"),
        (b"\xc1", "stranger_bytes"),
        (b"\xdb\x00\xff\xff\xff" + bytes(80_000), "stranger_bytes"),
        (b"\x93\xa7tremula\x91\x63\x80", "stranger_greeting"),
        (b"", "stranger_silent"),
    ],
    ids=["http", "unused", "large", "version", "silent"],
)
async def test_peers_without_a_greeting_are_closed_and_counted(first: bytes, counter: str) -> None:
    """A peer without a valid greeting gets an error, is closed in bounded time, and is counted."""
    async with served(ServerLimits(greeting_s=0.05 if not first else TIMEOUT_S)) as port:
        client = await port.connect()
        client.session.send_nowait(first)
        magic, version, _ = await client.receive()
        assert (magic, version) == ("tremula", 0)
        assert await client.receive() is None
        await until(lambda: port.count(counter) == 1)
        await until(lambda: not port.server.connections)


async def test_a_certificate_can_be_required() -> None:
    """A greeting without a certificate gets `unauthorized`."""
    async with served(certificate_required=True) as port:
        client = await port.connect()
        _, version, error = await client.greet()
        assert (version, error[1]) == (0, "unauthorized")
        assert port.count("stranger_certificate") == 1


async def test_draining_completes_requests_in_flight() -> None:
    """A stopping node refuses new requests, completes those in flight, and ends subscriptions."""
    async with served() as port:
        client = await port.open()
        port.node.held = True
        client.send(
            [1, "subscribe", ["t", "latest", 1], None],
            [2, "put", ["k", b"v", None, None], NO_SESSION],
        )
        await until(lambda: port.node.waiting == 1)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(port.server.drain, TIMEOUT_S)
            await until(lambda: port.server.dispatcher.is_stopping)
            client.send([3, "put", ["k", b"w", None, None], NO_SESSION])
            assert (await client.receive())[:2] == [1, BOOKMARK]
            assert (await client.receive())[2][1] == "stopping"
            request_id, _, error = await client.receive()
            assert (request_id, error[1]) == (3, "stopping")
            port.node.release()
            assert await client.receive() == [2, OK, 1]
            assert await client.receive() is None
        with pytest.raises(OSError, match="Connection refused"):
            await port.network.connect("127.0.0.1", port.port)


async def test_a_disconnect_releases_all_resources() -> None:
    """The client's subscriptions end, and its pending responses are discarded."""
    async with served() as port:
        client = await port.open()
        port.node.held = True
        client.send(
            [1, "subscribe", ["t", "latest", 1], None],
            [2, "put", ["k", b"v", None, None], NO_SESSION],
        )
        await until(lambda: port.node.waiting == 1)
        client.session.close()
        await until(lambda: not port.server.connections)
        assert not port.server.streams.active
        port.node.release()
        await until(lambda: port.node.machine.revision == 1)
        assert port.server.callers.inflight_bytes == 0


async def test_small_writes_overtake_large_ones() -> None:
    """Large mutations are submitted a few bytes at a time, taking turns between clients.

    A small one is submitted at once.
    """
    async with served(ServerLimits(large_bytes_max=100_000)) as port:
        greedy, modest, small = [await port.open() for _ in range(3)]
        port.node.held = True
        value = bytes(90_000)
        greedy.send(*([i, "put", ["k", value, None, None], NO_SESSION] for i in range(1, 4)))
        await until(lambda: port.server.callers.inflight_bytes > 3 * len(value))
        modest.send([1, "put", ["k", value, None, None], NO_SESSION])
        await until(lambda: port.server.callers.inflight_bytes > 4 * len(value))
        small.send([1, "put", ["k", b"", None, None], NO_SESSION])
        await until(lambda: port.node.waiting == 2)
        port.node.release()
        assert await small.receive() == [1, OK, 2]
        assert await modest.receive() == [1, OK, 4]
        assert [await greedy.receive() for _ in range(3)] == [[1, OK, 1], [2, OK, 3], [3, OK, 5]]
        assert port.server.callers.inflight_bytes == 0


async def test_a_large_write_that_timed_out_is_not_submitted() -> None:
    """A write whose deadline passes while it is queued is never replicated."""
    async with served(ServerLimits(large_bytes_max=100_000)) as port:
        client = await port.open()
        port.node.held = True
        args = ["k", bytes(90_000), None, None]
        client.send([1, "put", args, NO_SESSION], [2, "put", args, [0, 0, 20]])
        assert (await client.receive())[:2] == [2, ERROR]
        port.node.release()
        assert await client.receive() == [1, OK, 1]
        assert (await client.request(3, "put", "k", b"", None, None, meta=NO_SESSION))[1] == 2
        assert port.server.callers.inflight_bytes == 0


async def test_refusals_caused_by_limits_are_counted() -> None:
    """Refusals are counted by the limit's name, or by the request's name for a cluster-wide
    limit."""
    limits = ServerLimits(
        connections_max=1, batch_operations_max=1, subscriptions_max=1, request_bytes_max=100_000
    )
    async with served(limits) as port:
        client = await port.open()
        await client.request(1, "put", "k" * 2_000, b"", None, None, meta=NO_SESSION)
        await client.request(2, "batch", [["delete", "a"], ["delete", "b"]], meta=NO_SESSION)
        assert (await client.request(3, "subscribe", ">", "latest", 1))[0] == BOOKMARK
        assert (await client.request(4, "subscribe", ">", "latest", 1))[0] == ERROR
        assert (await (await port.connect()).greet())[2][1] == "overloaded"
        client.send([5, "put", ["k", bytes(200_000), None, None], NO_SESSION])
        assert (await client.receive())[:2] == [0, ERROR]
        counts = port.server.counts
        assert {name: n for name, n in counts.items() if name.startswith(LIMIT)} == {
            f"{LIMIT}put": 1,
            f"{LIMIT}batch_operations_max": 1,
            f"{LIMIT}subscriptions_max": 1,
            f"{LIMIT}the node's list of clients": 1,
            f"{LIMIT}message_bytes": 1,
        }
