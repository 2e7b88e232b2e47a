"""A server for a fake node, and client connections that are closed together with it."""

import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import trio

from cluster.core.access.identity_provider import IdentityProvider
from cluster.core.net.network import TcpNetwork
from cluster.core.server import Server, ServerLimits
from tests.cluster.fake_node import FakeNode
from tests.cluster.raw_client import RawClient

OK, ERROR, EVENTS, BOOKMARK, CHANGE, RESULTS = 0, 1, 2, 3, 4, 5


NO_SESSION = [0, 0, 5_000]


class Port:
    """The client port of a fake node."""

    def __init__(self, node: FakeNode, server: Server, network: TcpNetwork, port: int) -> None:
        self.node = node
        self.server = server
        self.network = network
        self.port = port
        self.clients: list[RawClient] = []

    async def connect(self, tls: ssl.SSLContext | None = None) -> RawClient:
        """Open a connection without a handshake."""
        client = RawClient(await self.network.connect("127.0.0.1", self.port, tls))
        self.clients.append(client)
        return client

    async def open(self) -> RawClient:
        """Open a connection and complete the handshake."""
        client = await self.connect()
        greeting = await client.greet()
        assert greeting[:2] == ["tremula", 1]
        return client

    def count(self, name: str) -> int:
        """Return one of the server's counters."""
        return self.server.counts.get(name, 0)


@asynccontextmanager
async def served(
    limits: ServerLimits | None = None,
    tls: ssl.SSLContext | None = None,
    certificate_required: bool = False,
    provider: IdentityProvider | None = None,
) -> AsyncIterator[Port]:
    """Serve a new fake node for the duration of the block."""
    node = FakeNode()
    server = Server(
        node, limits=limits, certificate_required=certificate_required, provider=provider
    )
    node.gate = server.gate
    async with trio.open_nursery() as nursery:
        network = TcpNetwork(nursery)
        listener = await nursery.start(server.run, network, "127.0.0.1", 0, tls)
        nursery.start_soon(node.run)
        port = Port(node, server, network, listener.port)
        try:
            yield port
        finally:
            for client in port.clients:
                client.session.close()
        nursery.cancel_scope.cancel()
    assert node.on_flush == []
    assert node.on_applied == []


def parked_fetches(server: Server) -> int:
    """Count the fetches that wait at a server."""
    return sum(len(group.parked) for group in server.fetches._groups.values())
