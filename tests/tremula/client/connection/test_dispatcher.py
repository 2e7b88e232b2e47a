"""The order in which a client sends queued requests, on an in-memory network with a mock clock."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from random import Random

import pytest
import trio
from trio.testing import MockClock

from cluster.core.server import Server
from tests.cluster.client_cluster import expire_sessions
from tests.cluster.core.raft.transport.memory_network import MemoryNetwork, MemorySession
from tests.cluster.fake_node import FakeNode
from tremula.client import ClientOptions, TrioClient, open_trio_client
from tremula.errors import NoLeader, NoMajority, Overloaded, Timeout
from tremula.protocol import LOCAL

OPTIONS = ClientOptions()
BUSY = 3 * OPTIONS.mutations_in_flight_max  # more than can have a sequence number at once
OUTAGE_S = 2.0
BACK_S = 2 * OPTIONS.backoff_s_max


@asynccontextmanager
async def client_and_node(*, warm: bool = True) -> AsyncIterator[tuple[TrioClient, FakeNode]]:
    """Yield a client and its node. With `warm`, the client already has a session."""
    async with trio.open_nursery() as nursery:
        node, network = FakeNode(), MemoryNetwork()
        await nursery.start(Server(node).run, network, "a", 1)
        nursery.start_soon(node.run)
        async with open_trio_client([("a", 1)], network=network, random=Random(1)) as client:
            if warm:
                await client.put("warm", b"")
            yield client, node
        nursery.cancel_scope.cancel()


def put_many(client: TrioClient, results: list[object], timeout_ms: int | None = None) -> None:
    """Start more puts than the window allows, and append their results to `results`."""
    for number in range(BUSY):
        args = [f"k{number}", b"", None, None]
        client.request_nowait("put", args, results.append, timeout_ms=timeout_ms)


@pytest.mark.slow
async def test_a_busy_client_resumes_after_an_election(autojump_clock: MockClock) -> None:
    """Writes refused with `no_leader` are retried before new ones, which get no sequence number
    until then. All complete soon after the election."""
    async with client_and_node() as (client, node):
        results: list[object] = []
        node.leader = None
        put_many(client, results)
        await trio.sleep(OUTAGE_S)
        assert results == []
        node.leader = "a"
        await trio.sleep(BACK_S)
        assert sorted(map(str, results)) == sorted(map(str, range(2, BUSY + 2)))


@pytest.mark.slow
async def test_a_new_session_does_not_hold_up_the_old_one(autojump_clock: MockClock) -> None:
    """If the session expired during an outage, writes that wait for a new session do not block
    writes that still use the old one."""
    async with client_and_node() as (client, node):
        results: list[object] = []
        node.leader = None
        put_many(client, results)
        await trio.sleep(OUTAGE_S)
        node.leader = "a"
        await expire_sessions(node)
        await trio.sleep(BACK_S)
        assert sorted(map(str, results)) == sorted(map(str, range(2, BUSY + 2)))


@pytest.mark.slow
async def test_a_first_put_names_the_lost_majority(autojump_clock: MockClock) -> None:
    """A partitioned node is first silent and then reports no leader.

    A write that waits for a session gets the matching error, even while local reads succeed.
    """
    async with client_and_node(warm=False) as (client, node):
        node.held = True
        async with trio.open_nursery() as nursery:
            nursery.start_soon(read_locally, client)
            with pytest.raises(NoMajority, match="within 300 ms; nothing was sent"):
                await client.put("k", b"", timeout="300ms")
            node.leader = None
            node.drop_waiting()
            with pytest.raises(NoLeader):
                await client.put("k", b"", timeout="5s")
            nursery.cancel_scope.cancel()


@pytest.mark.slow
async def test_queued_writes_report_why_earlier_ones_failed(autojump_clock: MockClock) -> None:
    """Writes that never got a sequence number fail with the reason that blocked the earlier
    ones."""
    async with client_and_node() as (client, node):
        results: list[object] = []
        node.held = True
        await trio.sleep(BACK_S)
        put_many(client, results)
        await trio.sleep(OPTIONS.timeout_ms / 1000 + BACK_S)
        assert [type(result) for result in results].count(
            Timeout
        ) == OPTIONS.mutations_in_flight_max
        assert {type(result) for result in results} == {Timeout, NoMajority}
        results.clear()
        node.leader = None
        node.drop_waiting()
        put_many(client, results, 1_000)
        await trio.sleep(1 + BACK_S)
        assert {type(result) for result in results} == {NoLeader}


@pytest.mark.slow
async def test_a_client_that_sends_too_much_is_overloaded(autojump_clock: MockClock) -> None:
    """If the cluster is making progress, writes that were never sent fail with `Overloaded`."""
    async with client_and_node() as (client, node):
        results: list[object] = []
        node.held = True
        put_many(client, results)
        await trio.sleep(OPTIONS.timeout_ms / 2000)
        node.tick()
        await trio.sleep(OPTIONS.timeout_ms / 1000)
        assert {type(result) for result in results} == {int, Timeout, Overloaded}


async def test_large_writes_are_sent_a_few_at_a_time(autojump_clock: MockClock) -> None:
    """Only a few are in flight at a time, and all complete."""
    async with client_and_node() as (client, node):
        results: list[object] = []
        node.held = True
        for number in range(20):
            client.request_nowait("put", [f"k{number}", bytes(500_000), None, None], results.append)
        await trio.sleep(1)
        link = client.dispatcher.link
        assert link is not None
        assert 0 < link.large_bytes < OPTIONS.large_bytes_in_flight_max + 600_000
        node.release()
        await trio.sleep(1)
        assert sorted(map(str, results)) == sorted(map(str, range(2, 22)))
        assert link.large_bytes == 0


async def test_a_slow_link_is_not_mistaken_for_a_silent_node(autojump_clock: MockClock) -> None:
    """A node cannot respond while it is receiving a large value, so the client must not
    disconnect."""
    async with client_and_node() as (client, _):
        assert client.dispatcher.link is not None
        session = client.dispatcher.link.session
        assert isinstance(session, MemorySession)
        assert session.other is not None
        session.other.held = True
        results: list[object] = []
        client.request_nowait("put", ["k", bytes(1_000_000), None, None], results.append)
        await trio.sleep(1.5 * OPTIONS.silence_s_max)
        session.other.release()
        await trio.sleep(1)
        assert results == [2]
        assert not session.closed


async def read_locally(client: TrioClient) -> None:
    """Send local reads forever."""
    while True:
        await client.get("k", level=LOCAL)
        await trio.sleep(0.01)
