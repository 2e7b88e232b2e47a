"""`job.client` in a worker program."""

from __future__ import annotations

import threading
from collections.abc import Callable
from importlib import import_module
from typing import Any

from tremula.client.environment import ConnectionSettings
from tremula.handlers.context import ClientUnavailable, Origin


class WorkerClients:
    """Clients with the worker's credentials, opened on first use. Implements `Clients`."""

    def __init__(
        self, settings: ConnectionSettings | None, trio_client: Callable[[], object]
    ) -> None:
        self._settings = settings
        self._trio_client = trio_client
        self._blocking: Any = None
        self._lock = threading.Lock()

    def of_async(self, origin: Origin) -> Any:
        return self._trio_client()

    def of_asyncio(self, origin: Origin) -> Any:
        facade = import_module("tremula.client.asyncio").AsyncioClient
        return facade(self.of_sync(origin)._lifetime, lambda client: client)

    def of_sync(self, origin: Origin) -> Any:
        if self._settings is None:
            raise ClientUnavailable("on a simulated network, only trio functions have a client")
        with self._lock:
            if self._blocking is None:
                endpoints, tls, options = self._settings
                blocking = import_module("tremula.client.blocking")  # it is built on this package
                self._blocking = blocking.open_client(endpoints, tls=tls, options=options)
            return self._blocking

    def close(self) -> None:
        if self._blocking is not None:
            self._blocking.close()
