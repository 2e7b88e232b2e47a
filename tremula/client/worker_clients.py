"""The `job.client` that a worker's function needs. Implements `WorkerSupport`.

A worker runs on trio, but its functions may be sync or use asyncio. `WorkerClients` gives each the
matching kind of client.
"""

from collections.abc import Callable, Sequence
from typing import Any

import trio

from tremula.client.connection.environment import ConnectionSettings
from tremula.client.facades.real_clock import RealClock
from tremula.runtime.api.context import ClientUnavailable, Origin


def real_clock() -> trio.abc.Clock:
    return RealClock()


class WorkerClients:
    """Clients with the worker's credentials, opened on first use. Implements `Clients`."""

    def __init__(self, settings: ConnectionSettings | None, trio_client: Callable[[], Any]) -> None:
        self._settings = settings
        self._trio_client = trio_client
        # Threads may race to add one, and all use the first. A fork could inherit a held lock.
        self._blocking: list[Any] = []
        self._move: Sequence[Any] | None = None  # the last one of the worker
        self._trio_move: Sequence[Any] | None = None  # the last that the trio client has followed

    def follow(self, move: Sequence[Any]) -> None:
        """Leave a node that the worker has left, or an idle client would wait for it again.

        A *move* is the endpoint that the worker has left, and the one that it has reached.
        """
        if move != self._move:
            self._move = move
            for client in self._blocking:
                client._lifetime.affinity.replace(*move)

    def of_async(self, origin: Origin) -> Any:
        client = self._trio_client()
        if self._move and self._trio_move != self._move:  # only its own loop may close its link
            self._trio_move = self._move
            client.dispatcher.connector.affinity.replace(*self._move)
            client.dispatcher.follow()
        return client

    def of_asyncio(self, origin: Origin) -> Any:
        from tremula.client.asyncio import AsyncioClient  # slow to import

        return AsyncioClient(self._open()._lifetime, lambda client: client._caused_by(origin.cause))

    def of_sync(self, origin: Origin) -> Any:
        shared = self._open()
        return type(shared)(shared._lifetime, lambda client: client._caused_by(origin.cause))

    def _open(self) -> Any:
        if self._settings is None:
            raise ClientUnavailable("on a simulated network, only trio functions have a client")
        if not self._blocking:
            from tremula.client.blocking import open_client  # most jobs need no client

            endpoints, tls, options = self._settings
            self._blocking.append(open_client(endpoints, tls=tls, options=options))
        return self._blocking[0]

    def close(self) -> None:
        for client in self._blocking:
            client.close()
