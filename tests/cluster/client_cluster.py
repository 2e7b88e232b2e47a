"""Servers on one fake node, and options with short timeouts, for client tests."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from random import Random
from typing import Any

import trio

from cluster.core.machine.operations import pack
from cluster.core.net.network import Listener, TcpNetwork
from cluster.core.server import Server, ServerLimits
from tests.cluster.fake_node import FakeNode
from tests.harness.waiting import TIMEOUT_S, until
from tremula.client import ClientOptions, TrioClient, open_trio_client
from tremula.errors import TremulaError
from tremula.limits.keys import SESSION_IDLE_MS, SESSION_TOUCH_MS

QUICK = ClientOptions(
    backoff_s=0.001,
    backoff_s_max=0.01,
    ping_after_s=0.05,
    silence_s_max=0.2,
    refusals_s_max=0.02,
    attempt_timeout_ms=200,
)


# With this backoff, no retry is in flight when a short timeout expires.
LONG_BACKOFF = replace(QUICK, backoff_s=0.2, backoff_s_max=0.2)


class Cluster:
    """Several client ports that share one state, which a client sees as a cluster."""

    def __init__(self, nursery: trio.Nursery) -> None:
        self.node = FakeNode()
        self.network = TcpNetwork(nursery)
        self.servers: list[Server] = []
        self.listeners: list[Listener] = []
        self._nursery = nursery

    async def add_port(self, limits: ServerLimits | None = None) -> None:
        """Open one more client port."""
        server = Server(self.node, limits=limits)
        listener = await self._nursery.start(server.run, self.network, "127.0.0.1", 0)
        self.servers.append(server)
        self.listeners.append(listener)

    @property
    def endpoints(self) -> list[tuple[str, int]]:
        return [("127.0.0.1", listener.port) for listener in self.listeners]

    def cut(self) -> None:
        """Break every connection."""
        for server in self.servers:
            for connection in list(server.connections):
                connection.session.close("cut by the test")

    @property
    def connection_counts(self) -> list[int]:
        """The number of connections on each port."""
        return [len(server.connections) for server in self.servers]


@asynccontextmanager
async def cluster_of(ports: int, limits: ServerLimits | None = None) -> AsyncIterator[Cluster]:
    """Run a cluster with `ports` client ports during the block."""
    async with trio.open_nursery() as nursery:
        cluster = Cluster(nursery)
        for _ in range(ports):
            await cluster.add_port(limits)
        nursery.start_soon(cluster.node.run)
        with trio.fail_after(TIMEOUT_S):
            yield cluster
        nursery.cancel_scope.cancel()


@asynccontextmanager
async def client_of(cluster: Cluster, options: ClientOptions = QUICK) -> AsyncIterator[TrioClient]:
    """Open a client with a fixed random seed."""
    async with open_trio_client(cluster.endpoints, options=options, random=Random(1)) as client:
        yield client


async def outcome_of(client: TrioClient, name: str, *args: Any, **options: Any) -> Any:
    """Return the result of a request, or its error."""
    try:
        return await client.request(name, args, **options)
    except TremulaError as error:
        return error


async def expire_sessions(node: FakeNode) -> None:
    """Advance the cluster's clock by ten minutes, and expire the idle sessions."""
    node.clock_ms += SESSION_IDLE_MS + SESSION_TOUCH_MS + 1
    results: list[object] = []
    node.submit(pack(0, 0, "session.expire", [node.clock_ms]), results.append)
    await until(lambda: bool(results))
