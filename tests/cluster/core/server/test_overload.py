"""Clients that send more than a node can apply, on an in-memory network with a mock clock."""

from collections import Counter
from collections.abc import AsyncIterator, Awaitable
from contextlib import AsyncExitStack, asynccontextmanager
from random import Random

import pytest
import trio
from trio.testing import MockClock

from cluster.core.server import Server
from tests.cluster.core.raft.transport.memory_network import MemoryNetwork
from tests.cluster.fake_node import FakeNode
from tremula.client import TrioClient, open_trio_client
from tremula.errors import Overloaded

RATE = 50  # operations per second
VALUE = bytes(20_000)


class SlowNode(FakeNode):
    """Applies RATE operations per second, in order."""

    async def run(self) -> None:
        while True:
            await trio.sleep(1 / RATE)
            if not self.held:
                later = self._submitted[1:]
                del self._submitted[1:]
                self.tick()
                self._submitted[:0] = later


@asynccontextmanager
async def connected(count: int) -> AsyncIterator[tuple[SlowNode, Server, list[TrioClient]]]:
    node, network = SlowNode(), MemoryNetwork()
    server = Server(node)
    async with trio.open_nursery() as nursery:
        await nursery.start(server.run, network, "a", 1)
        nursery.start_soon(node.run)
        async with AsyncExitStack() as stack:
            clients = []
            for number in range(count):
                opening = open_trio_client([("a", 1)], network=network, random=Random(number))
                clients.append(await stack.enter_async_context(opening))
                await clients[-1].get("warm")
                next(iter(server.connections)).principal = "first"  # the others share one
                await clients[-1].put("warm", b"")
            node.operations = 0
            yield node, server, clients
        nursery.cancel_scope.cancel()


def put_many(client: TrioClient, count: int, results: list[object]) -> None:
    for _ in range(count):
        client.request_nowait("put", ["k", VALUE, None, None], results.append)


async def flood(clients: list[TrioClient], times: int, seconds: int, results: list[object]) -> None:
    """Send a multiple of the capacity, without waiting for results."""
    for number in range(seconds * RATE):
        put_many(clients[number % len(clients)], times, results)
        await trio.sleep(1 / RATE)


async def seconds_of(call: Awaitable[object]) -> float:
    began = trio.current_time()
    await call
    return trio.current_time() - began


@pytest.mark.slow
@pytest.mark.parametrize("count", [1, 5])
async def test_a_backlog_of_half_the_timeout_is_applied_once_at_full_rate(
    autojump_clock: MockClock, count: int
) -> None:
    """No write fails, and none reaches the log twice."""
    async with connected(count) as (node, _, clients):
        results: list[object] = []
        for client in clients:
            put_many(client, 5 * RATE // count, results)
        await trio.sleep(5.5)
        assert Counter(map(type, results)) == {int: 5 * RATE}
        assert node.operations == 5 * RATE


@pytest.mark.slow
@pytest.mark.parametrize("times", [3, 10])
@pytest.mark.parametrize("count", [1, 8])
async def test_overload_keeps_the_rate_and_fails_definitely(
    autojump_clock: MockClock, times: int, count: int
) -> None:
    """Nothing is applied without being acknowledged, and the backlog ends soon after the load."""
    async with connected(count) as (node, server, clients):
        results: list[object] = []
        await flood(clients, times, 15, results)
        assert node.operations > 0.95 * 15 * RATE
        await trio.sleep(5)
        refused = times * 15 * RATE - node.operations
        assert Counter(map(type, results)) == {int: node.operations, Overloaded: refused}
        assert server.counts["limit_write queue"] < 2 * node.operations  # the clients back off
        assert server.callers.inflight_bytes == 0


@pytest.mark.slow
async def test_other_clients_and_urgent_requests_pass_a_flood(autojump_clock: MockClock) -> None:
    """That includes the urgent requests of the flooding client itself."""
    async with connected(2) as (_, _, (heavy, light)), trio.open_nursery() as nursery:
        lease = await heavy.leases.grant("1h")
        await heavy.group("g").create("t")
        await heavy.request("group.join", ["g", "m", 60_000])
        nursery.start_soon(flood, [heavy], 10, 12, [])
        for _ in range(8):
            assert await seconds_of(light.put("small", b"")) < 0.5
            assert await seconds_of(light.put("large", VALUE)) < 0.5
            assert await seconds_of(heavy.leases.renew(lease)) < 0.5
            assert await seconds_of(heavy.request("group.keepalive", ["m"])) < 0.5
            assert await seconds_of(heavy.request("group.pause", ["g"])) < 0.5


@pytest.mark.slow
async def test_urgent_requests_are_no_way_around_the_limit(autojump_clock: MockClock) -> None:
    """A flood of them is refused too, and delays no other client."""
    async with connected(2) as (_, server, (heavy, light)):
        for _ in range(500):
            heavy.request_nowait("group.settle", ["g", "m", [], [VALUE]], lambda result: None)
        for _ in range(20):
            assert await seconds_of(light.put("k", VALUE)) < 1
        assert server.counts["limit_write queue"]


@pytest.mark.slow
async def test_more_connections_give_a_principal_no_larger_share(autojump_clock: MockClock) -> None:
    """One connection gets about as much as the six of another principal."""
    async with connected(7) as (_, _, (alone, *many)):
        results: list[object] = []
        async with trio.open_nursery() as nursery:
            nursery.start_soon(flood, many, 6, 5, [])
            await flood([alone], 1, 5, results)
        assert Counter(map(type, results))[int] > 0.4 * 5 * RATE


async def test_a_retry_joins_its_original(autojump_clock: MockClock) -> None:
    """An attempt times out. The second, which has more time, gets the result of the first."""
    async with connected(1) as (node, server, (client,)):
        results: list[object] = []
        node.held = True
        put_many(client, 1, results)
        await trio.sleep(8)
        node.held = False
        await trio.sleep(1)
        assert server.counts["timeouts"] == 1
        assert (results, node.operations) == ([2], 1)


async def test_queued_writes_do_not_start_after_their_caller_has_left(
    autojump_clock: MockClock,
) -> None:
    """They wait in the client or in the node."""
    async with connected(1) as (node, _, (client,)):
        node.held = True
        with trio.move_on_after(0.1):
            async with trio.open_nursery() as nursery:
                for _ in range(300):
                    nursery.start_soon(client.put, "k", VALUE)
        started = node.waiting
        client.dispatcher.link.session.close()
        node.held = False
        await trio.sleep(10)
        assert node.operations == started < 20


@pytest.mark.slow
async def test_the_backlog_of_an_outage_is_not_shed(autojump_clock: MockClock) -> None:
    """Its oldest writes expire, but those that have time left are applied."""
    async with connected(1) as (node, _, (client,)):
        results: list[object] = []
        node.leader = None
        for tick in range(1_100):
            done = results.append if tick > 300 else lambda result: None
            client.request_nowait("put", ["k", b"", None, None], done)
            await trio.sleep(0.01)
        node.leader = "a"
        for _ in range(100):
            await trio.sleep(0.05)
            node.tick()
        assert Counter(map(type, results)) == {int: 799}


async def test_fetches_are_no_way_around_the_limit(autojump_clock: MockClock) -> None:
    """Those of an unknown group do not wait for events, so each one is an operation."""
    async with connected(1) as (node, _, (client,)):
        node.held = True
        for number in range(1, 1_000):
            args = ["g" * 200, "m" * 200, 1, 1_000]
            client.request_nowait("group.fetch", args, lambda result: None, identity=(1, number))
        await trio.sleep(0.2)
        assert 0 < node.waiting < 600
