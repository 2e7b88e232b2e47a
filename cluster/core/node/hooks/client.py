"""Create `context.client`, the client that handlers use to reach their own node.

A handler host is a separate process. It imports this module when a handler first needs a client,
and connects to its node's client port. Handlers that run in the node's process (simulation,
embedding) get a client on the node's own network. A handler's requests name its event as their
cause and count one more hop, so the node stops a handler that triggers itself through requests just
as it does for effects.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import cache
from pathlib import Path
from random import Random
from ssl import SSLContext
from typing import TYPE_CHECKING, Any

import trio

from cluster.core.net.network import Network, TcpNetwork
from hooks.ports import ClientFactory
from tremula.client import TrioClient
from tremula.client.api.client import make_client
from tremula.client.blocking import BlockingClient
from tremula.client.connection.connector import Endpoint
from tremula.client.connection.environment import ConnectionSettings
from tremula.client.connection.options import ClientOptions
from tremula.client.facades.lifetime import Lifetime
from tremula.client.facades.portal import Portal
from tremula.net.dialer import Dialer, Session
from tremula.net.reloading import ReloadingContext
from tremula.runtime.api.context import ClientUnavailable, Origin

if TYPE_CHECKING:
    from cluster.core.config import NodeConfig

FACTORY = "cluster.core.node.hooks.client:HostClients"


def factory(config: NodeConfig, token: str) -> ClientFactory:
    """Describe how a handler host creates its clients, which authenticate with `token`."""
    tls = config.tls
    files = [str(file) for file in (tls.ca, tls.certificate, tls.key)] if tls.enabled else None
    host, port = _own_endpoint(config)
    arguments = {
        "node": config.node.name, "host": host, "port": port, "tls": files, "token": token,
    }  # fmt: skip
    return ClientFactory(FACTORY, arguments)


class HostClients:
    """One client for the event loop of a handler host, and one for all of its threads."""

    def __init__(self, nursery: trio.Nursery, arguments: Mapping[str, Any]) -> None:
        """Take the arguments of `factory`. The clients connect on first use."""
        tls = None
        if arguments["tls"] is not None:
            from cluster.core.security.node_files import watch_node_files  # slow to import

            files = watch_node_files(arguments["node"], *map(Path, arguments["tls"]))
            tls = ReloadingContext.following(lambda: files.current().client)

        def dialer(nursery: trio.Nursery) -> Dialer:
            return _NodeNameDialer(TcpNetwork(nursery), arguments["node"])

        own = [(arguments["host"], arguments["port"])]
        options = ClientOptions(token=arguments["token"])
        self._client = cache(
            lambda: make_client(nursery, own, tls=tls, options=options, network=dialer(nursery))
        )
        self._lifetime = Lifetime(
            lambda: Portal(own, tls=tls, options=options, network=dialer),
            ConnectionSettings(own, tls, options),
            server_name=arguments["node"],
        )

    def of_async(self, origin: Origin) -> TrioClient:
        """Return the client for an async handler, in the host's event loop."""
        return _view(self._client(), origin)

    def of_asyncio(self, origin: Origin) -> Any:
        """Return the client for an asyncio handler."""
        from tremula.client.asyncio import AsyncioClient  # slow to import

        return AsyncioClient(self._lifetime, lambda client: _view(client, origin))

    def of_sync(self, origin: Origin) -> BlockingClient:
        """Return the client for a sync handler.

        It has its own connection, because an async handler may block the host's event loop.
        """
        return BlockingClient(self._lifetime, lambda client: _view(client, origin))


class InlineClients:
    """The clients of handlers that run in their node's event loop."""

    def __init__(
        self,
        nursery: trio.Nursery,
        config: NodeConfig,
        network: Network,
        random: Random,
        token: str,
    ) -> None:
        endpoints, options = [_own_endpoint(config)], ClientOptions(token=token)
        self._client = cache(
            lambda: make_client(nursery, endpoints, options=options, network=network, random=random)
        )

    def of_async(self, origin: Origin) -> TrioClient:
        """Return a client on the node's own network."""
        return _view(self._client(), origin)

    def of_asyncio(self, origin: Origin) -> Any:
        raise ClientUnavailable("handlers that run in the loop of their node must use trio")

    def of_sync(self, origin: Origin) -> Any:
        """Raise ClientUnavailable: a blocking client would block the loop that has to serve it."""
        raise ClientUnavailable(
            f'handler "{origin.handler}" is sync and runs in the loop of its node, where nothing '
            "can wait for an answer: make it async, or return effects"
        )


class _NodeNameDialer:
    """A network that verifies the node's name in TLS, because its certificate need not list every
    address that it listens on."""

    def __init__(self, network: Dialer, node: str) -> None:
        self._network = network
        self._node = node

    async def connect(
        self,
        host: str,
        port: int,
        tls: SSLContext | None = None,
        server_name: str | None = None,
    ) -> Session:
        return await self._network.connect(host, port, tls, server_name or self._node)


def _view(client: TrioClient, origin: Origin) -> TrioClient:
    """Link a handler's requests to the event that caused them."""
    return client._caused_by(origin.cause).with_meta(
        correlation_id=origin.correlation_id,
        causation_id=origin.causation_id,
        hops=origin.hops,
        traceparent=origin.traceparent,
    )


def _own_endpoint(config: NodeConfig) -> Endpoint:
    """Return the address of the node's client port from its own machine."""
    listen = config.listen.client
    everywhere = {"0.0.0.0": "127.0.0.1", "::": "::1"}
    return everywhere.get(listen.host, listen.host), listen.port
