"""The production asyncio client on the simulated network.

It passes every call to a trio client, as it does for subscriptions in production. Here that client
runs in the same thread.

In production a `Portal` carries those calls to a trio thread, and a `Lifetime` opens and closes the
connections. The two subclasses here replace them, so that a test's asyncio code stays
deterministic.
"""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import Any

import trio

from simulation.testing.virtual_loop import VirtualLoop
from tremula.client import TrioClient
from tremula.client.asyncio import AsyncioClient
from tremula.client.connection.link import Link
from tremula.client.facades.lifetime import Lifetime
from tremula.client.facades.portal import Portal
from tremula.runtime.api.context import Clients, Origin


class _SameThreadPortal(Portal):
    def __init__(self, client: TrioClient, loop: VirtualLoop) -> None:
        super().__init__([])
        self._client = client
        self._nursery = client.nursery
        self._loop = loop
        self._started.set_result(None)

    def call_soon(self, function: Callable[[], object]) -> None:
        self._loop.call_in_trio(function)

    def add_barrier(self) -> None:
        """Do nothing, because all requests use one connection and are already in order."""


class _BorrowedLifetime(Lifetime):
    """Opens and closes nothing, because the trio client has an owner."""

    def __init__(self, portal: Portal) -> None:
        self._portal = portal

    def direct(self, kind: object) -> None:
        return None

    @property
    def portal(self) -> Portal:
        return self._portal

    @property
    def has_portal(self) -> bool:
        return False

    @property
    def link(self) -> Link | None:
        return self._portal.client.dispatcher.link

    @property
    def link_nowait(self) -> Link | None:
        return self.link

    def close(self, error: BaseException | None = None) -> None:
        pass

    def __del__(self) -> None:
        pass


def asyncio_client(client: TrioClient, loop: VirtualLoop) -> AsyncioClient:
    """Return a view of a trio client for the tasks of a loop."""
    return AsyncioClient(_BorrowedLifetime(_SameThreadPortal(client, loop)), lambda found: found)


@asynccontextmanager
async def open_on_asyncio(
    opening: AbstractAsyncContextManager[TrioClient], loop: VirtualLoop
) -> AsyncIterator[AsyncioClient]:
    """Keep a trio client open, in a trio task, during a block of an asyncio task."""
    opened: asyncio.Future[TrioClient] = loop.create_future()
    block_ended = trio.Event()

    async def keep_open() -> None:
        async with opening as client:
            opened.set_result(client)
            await block_ended.wait()

    keeper = loop.create_task(loop.run_in_trio(keep_open))
    try:
        yield asyncio_client(await asyncio.shield(opened), loop)
    finally:
        block_ended.set()
        await keeper


class HandlerClients:
    """Adds the asyncio client to those of a node. Implements `Clients`."""

    def __init__(self, clients: Clients, loop: VirtualLoop) -> None:
        self._clients = clients
        self._loop = loop

    def of_async(self, origin: Origin) -> Any:
        return self._clients.of_async(origin)

    def of_asyncio(self, origin: Origin) -> AsyncioClient:
        return asyncio_client(self._clients.of_async(origin), self._loop)

    def of_sync(self, origin: Origin) -> Any:
        return self._clients.of_sync(origin)
