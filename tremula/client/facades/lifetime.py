"""The connections of a blocking or asyncio client, each of which is opened on first use.

Plain requests use a *driver*, which does the I/O in the caller's thread or event loop.
Subscriptions, leases and workers use the *portal*, a trio client in a background thread. A *link*
is the current connection of either.

A forked child opens its own connections, so a client opened before gunicorn starts its workers
works in each of them. Processes are told apart by their *depth*, a count that grows with each fork.
"""

import atexit
import threading
import warnings
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from importlib import import_module
from random import Random
from typing import NoReturn

from tremula.client.api.client import TrioClient
from tremula.client.connection import forks
from tremula.client.connection.connector import Affinity
from tremula.client.connection.drivers import CallerDriver
from tremula.client.connection.drivers.engine import Engine
from tremula.client.connection.environment import ConnectionSettings
from tremula.client.connection.link import Link
from tremula.client.facades.portal import Portal, require_threads
from tremula.client.facades.proxy import wait_for_result
from tremula.errors import Closed, TremulaError

FIRST_LINK_WAIT_MS = 1_000
DROPPED = "a client of Tremula was dropped and not closed: use `with`, or its `close()`"


class _Connections:
    """A client's connections in one process. A forked child never uses them."""

    def __init__(self) -> None:
        self.portal: Portal | None = None
        self.drivers: list[CallerDriver] = []
        self.clients: dict[type[CallerDriver], TrioClient] = {}
        self.affinity = Affinity()
        self.lock = threading.RLock()  # a signal handler may use the client too
        self.is_closed = False
        self.is_starting_portal = False
        self._depth = forks.depth()
        atexit.register(self.close)  # end the session even if the client is never closed

    def close(self, error: BaseException | None = None, *, wait: bool = True) -> None:
        if self._depth != forks.checked_depth():
            return
        with self.lock:
            self.is_closed = True
        for driver in self.drivers:
            driver.close()
        atexit.unregister(self.close)
        if self.portal is not None and wait:
            self.portal.stop(error)
        elif self.portal is not None:
            self.portal.stop_soon()


class Lifetime:
    """Shared by all parts of a client. The client closes when this is garbage collected."""

    def __init__(
        self,
        make_portal: Callable[[], Portal],
        settings: ConnectionSettings | None = None,
        server_name: str | None = None,
    ) -> None:
        """Without `settings`, requests use the portal too. `server_name` is verified by TLS."""
        self._make_portal = make_portal
        self._settings = settings
        self._server_name = server_name
        self._by_process = {forks.checked_depth(): _Connections()}

    def direct(self, kind: type[CallerDriver]) -> TrioClient | None:
        """Return the client on this kind of driver, or None to use the portal. Hot path."""
        connections = self._by_process.get(forks.checked_depth()) or self._connections()
        settings, portal = self._settings, connections.portal
        if settings is None or not kind.is_usable() or (portal and portal.takes_requests):
            return None
        if kind not in connections.clients:
            make_engine = partial(Engine, settings, connections.affinity, self._server_name)
            with connections.lock:
                if connections.is_closed:
                    raise Closed
                if kind not in connections.clients:
                    driver = kind(make_engine)
                    connections.drivers.append(driver)
                    connections.clients[kind] = TrioClient(driver, Random())
        return connections.clients[kind]

    @property
    def portal(self) -> Portal:
        """The portal of this process, started on first use."""
        connections = self._connections()
        if connections.portal is not None:
            return connections.portal
        with connections.lock:
            if connections.is_closed:
                raise Closed
            if connections.portal is None:
                portal = self._make_portal()
                portal.start(connections.affinity)
                connections.portal = portal
            return connections.portal

    @property
    def affinity(self) -> Affinity:
        return self._connections().affinity

    @property
    def has_portal(self) -> bool:
        """Whether `close` has a portal to wait for."""
        return self._connections().portal is not None

    @property
    def link(self) -> Link | None:
        """One of the client's links, if any.

        Without one, this starts the portal, which keeps connecting: a program may poll `node`.
        """
        if self._find_link() is None and self._settings is not None and not self.has_portal:
            with suppress(TremulaError, RuntimeError):  # RuntimeError: under gevent
                ping = partial(
                    self.portal.client.request, "ping", timeout=f"{FIRST_LINK_WAIT_MS}ms"
                )
                wait_for_result(self.portal.call(ping))
        return self._find_link()

    @property
    def link_nowait(self) -> Link | None:
        """Like `link`, for an event loop. Even starting the portal would block it."""
        link, connections = self._find_link(), self._connections()
        needs_portal = link is None and self._settings is not None and not self.has_portal
        if needs_portal and not (connections.is_closed or connections.is_starting_portal):
            connections.is_starting_portal = True
            with suppress(RuntimeError):  # too many threads, or the interpreter is exiting
                threading.Thread(target=self._start_portal, name="tremula-connect").start()
        return link

    def _start_portal(self) -> None:
        with suppress(TremulaError, RuntimeError, OSError):
            require_threads()
            import_module("tremula.client.connection.drivers.trio")  # slow, so not under the lock
            _ = self.portal

    def _find_link(self) -> Link | None:
        """Prefer the portal's link, which is never stale."""
        connections = self._connections()
        dispatchers = [driver.dispatcher for driver in connections.drivers]
        if connections.portal is not None and connections.portal.is_open:
            dispatchers.insert(0, connections.portal.client.dispatcher)
        return next(filter(None, (dispatcher.link for dispatcher in dispatchers)), None)

    def close(self, error: BaseException | None = None) -> None:
        """Close the client and wait for it. `error` is the cause, if any."""
        self._connections().close(error)

    def _connections(self) -> _Connections:
        depth = forks.checked_depth()
        if depth not in self._by_process:
            connections = _Connections()
            connections.is_closed = self._by_process[max(self._by_process)].is_closed
            self._by_process.setdefault(depth, connections)  # another thread may have been faster
        return self._by_process[depth]

    def __reduce__(self) -> NoReturn:
        raise TypeError("a client and its handles cannot be pickled; open a client in each process")

    def __del__(self) -> None:
        connections = self._by_process.get(forks.checked_depth())
        if connections is not None and not connections.is_closed:
            connections.close(wait=False)  # first, because the warning may be raised as an error
            if connections.drivers or connections.portal:
                warnings.warn(DROPPED, ResourceWarning, stacklevel=2, source=self)
