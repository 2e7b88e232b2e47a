"""`job.client` in a worker program."""

from __future__ import annotations

from collections.abc import Callable
from importlib import import_module
from typing import Any

from tremula.client.environment import ConnectionSettings
from tremula.runtime.api.context import ClientUnavailable, Origin


class WorkerClients:
    """Clients with the worker's credentials, opened on first use. Implements `Clients`."""

    def __init__(
        self, settings: ConnectionSettings | None, trio_client: Callable[[], object]
    ) -> None:
        self._settings = settings
        self._trio_client = trio_client
        # Threads may race to add one, and all use the first. A fork could inherit a held lock.
        self._blocking: list[Any] = []

    def of_async(self, origin: Origin) -> Any:
        return self._trio_client()

    def of_asyncio(self, origin: Origin) -> Any:
        facade = import_module("tremula.client.asyncio").AsyncioClient
        return facade(self.of_sync(origin)._lifetime, lambda client: client)

    def of_sync(self, origin: Origin) -> Any:
        if self._settings is None:
            raise ClientUnavailable("on a simulated network, only trio functions have a client")
        if not self._blocking:
            endpoints, tls, options = self._settings
            blocking = import_module("tremula.client.blocking")  # it is built on this package
            self._blocking.append(blocking.open_client(endpoints, tls=tls, options=options))
        return self._blocking[0]

    def close(self) -> None:
        for client in self._blocking:
            client.close()
