"""The nodes behind a gateway: open a client for a caller, or query each node separately.

A caller's client connects to one node at a time, and normally runs on the gateway's event loop
(`trio_guest.py`). `query_nodes` opens a connection to every node, in a thread of its own.
"""

import asyncio
import ssl
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any, Final

import trio

from cluster.core.net.network import TcpNetwork
from cluster.gateway.backend.callers import GatewayCaller
from cluster.gateway.backend.probe import probe_nodes
from cluster.gateway.backend.trio_guest import SameThreadClient, receive_on_loop
from tremula.client import ClientOptions, Endpoint, open_trio_client
from tremula.client.asyncio import AsyncioClient
from tremula.client.facades.lifetime import Lifetime
from tremula.client.facades.portal import Portal, TrioStarter
from tremula.errors import TremulaError
from tremula.net.dialer import Dialer, Session

NODE_TIMEOUT_MS: Final = 2_000
NODE_QUERIES_MAX: Final = 16  # a gateway's threads for the routes that query every node

NodeRequest = tuple[str, Sequence[Any]]
NodeResults = dict[str, Any]
"""A node's results by request name. The last may be a TremulaError."""


Names = Mapping[Endpoint, str | None]
"""The address of each node, and the name in its certificate if that differs from the host."""


class _NamedDialer:
    """A dialer that expects the certificate of the node at each address."""

    def __init__(self, network: Dialer, names: Names) -> None:
        self._network = network
        self._names = names

    async def connect(
        self,
        host: str,
        port: int,
        tls: ssl.SSLContext | None = None,
        server_name: str | None = None,
    ) -> Session:
        """Open a connection, and verify the certificate against the name of that address's node."""
        name = server_name or self._names.get((host, port))
        return await self._network.connect(host, port, tls, name)


class _GuestDialer(_NamedDialer):
    """The dialer of clients that live on the gateway's event loop. See `TrioDriver`."""

    receive_all = staticmethod(receive_on_loop)


class Nodes:
    """The nodes of the cluster."""

    def __init__(self, names: Names, tls: ssl.SSLContext | None) -> None:
        """Clients use the first node that responds."""
        self.names = names
        # Called when the list of nodes changes.
        self.on_changed: Callable[[], object] = lambda: None
        self._tls = tls
        # Not the default executor: admitting a new caller needs a thread of that one.
        self._threads = ThreadPoolExecutor(NODE_QUERIES_MAX, "node queries")
        self.host: TrioStarter | None = None  # until the event loop runs and can host the clients

    def update(self, names: Names) -> None:
        """Replace the list of nodes for new clients."""
        if names != self.names:
            self.names = names
            self.on_changed()

    def client(
        self, token: str, certificate: tuple[str, str] | None = None, shares_tickets: bool = False
    ) -> AsyncioClient:
        """Open a client that uses a caller's token and certificate.

        The `Portal` runs the trio client behind the asyncio one: in `host`, or else in its own
        thread.
        """
        options = ClientOptions(
            token=token or None,
            for_others=True,
            caller_certificate=certificate,
            shares_tickets=shares_tickets,
        )

        def portal() -> Portal:
            names = self.names

            def network(nursery: trio.Nursery) -> Dialer:
                dialer = _NamedDialer if self.host is None else _GuestDialer
                return dialer(TcpNetwork(nursery), names)

            return Portal([*names], tls=self._tls, options=options, network=network, host=self.host)

        lifetime = Lifetime(portal)
        _ = lifetime.portal  # start it now
        return SameThreadClient(lifetime, lambda client: client)

    async def problem(self, needs_ready: bool) -> str | None:
        """Return why no node responds, or with `needs_ready` why none can serve. None if one does.

        It uses a thread of the default executor, so that it never waits behind `query_nodes`.
        """
        return await asyncio.to_thread(trio.run, self._probe, self.names, needs_ready)

    async def _probe(self, names: Names, needs_ready: bool) -> str | None:
        async with trio.open_nursery() as nursery:
            dialer = _NamedDialer(TcpNetwork(nursery), names)
            problem = await probe_nodes(dialer, [*names], self._tls, needs_ready=needs_ready)
            nursery.cancel_scope.cancel()
        return problem

    async def query_nodes(
        self, caller: GatewayCaller, members: Names, requests: Sequence[NodeRequest]
    ) -> dict[Endpoint, NodeResults]:
        """Send requests to each of `members`, or to the configured nodes if that is empty."""
        token = caller.token or None
        options = ClientOptions(timeout=f"{NODE_TIMEOUT_MS}ms", token=token, for_others=True)
        has_names = any(self.names.values())
        queried = {each: name if has_names else None for each, name in members.items()}
        if not queried:
            queried = dict(self.names)
        query_all = partial(trio.run, self._query_all, queried, options, requests)
        async with caller.node_queries:
            return await asyncio.get_running_loop().run_in_executor(self._threads, query_all)

    async def _query_all(
        self,
        queried: Names,
        options: ClientOptions,
        requests: Sequence[NodeRequest],
    ) -> dict[Endpoint, NodeResults]:
        found: dict[Endpoint, NodeResults] = {endpoint: {} for endpoint in queried}

        async def query(endpoint: Endpoint) -> None:
            name = requests[0][0]
            try:
                async with connect([endpoint]) as client:
                    for name, arguments in requests:
                        found[endpoint][name] = await client.request(name, arguments)
            except TremulaError as error:
                found[endpoint][name] = error

        async with trio.open_nursery() as outer:
            network = _NamedDialer(TcpNetwork(outer), queried)
            connect = partial(open_trio_client, tls=self._tls, options=options, network=network)
            async with trio.open_nursery() as nursery:
                for endpoint in queried:
                    nursery.start_soon(query, endpoint)
            outer.cancel_scope.cancel()
        return found
