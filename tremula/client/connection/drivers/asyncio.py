"""Drive an engine with callbacks of the caller's asyncio loop. There are no tasks to clean up.

An `Engine` is the client's connection on non-blocking sockets. It never waits, but says which
sockets and which time it needs next. `_Connection` registers those with the loop, whose callbacks
step the engine. An *exchange* is the requests of one caller, with a future for their results.

A client may outlive a loop, and loops in several threads may share it. Each running loop has its
own connection. A new loop takes over that of a finished one, with its session.
"""

import asyncio
import sys
import threading
from asyncio import AbstractEventLoop, get_running_loop
from collections.abc import Callable, Sequence
from contextlib import suppress
from math import inf
from typing import Any, Final

from tremula.client.connection import forks
from tremula.client.connection.drivers.engine import Engine, Wait, now
from tremula.client.connection.drivers.exchange import Exchange, Request
from tremula.errors import Closed

TIMER_RESOLUTION_S: Final = 0.001  # uvloop's timers may be this much early
OPENING_WAIT_S: Final = 0.25


class AsyncioDriver:
    """A `CallerDriver` for any number of event loops."""

    def __init__(self, make_engine: Callable[..., Engine]) -> None:
        self._make_engine = make_engine
        self._depth = forks.depth()
        self._is_closed = False
        self._lock = threading.RLock()
        first = _Connection(make_engine, get_running_loop())
        self._connections = {first.loop: first}
        self.dispatcher = first.engine.dispatcher

    @staticmethod
    def is_usable() -> bool:
        """Return whether the running loop can watch sockets. The default one of Windows cannot."""
        if sys.platform == "win32":
            return not isinstance(get_running_loop(), asyncio.ProactorEventLoop)
        return True

    async def request(self, request: Request) -> Any:
        """Send a request, and return its result or its error."""
        return (await self.request_all((request,)))[0]

    async def request_all(self, requests: Sequence[Request]) -> list[Any]:
        """Send requests on this loop's connection. Return their results or errors. Hot path."""
        if forks.depth() != self._depth:
            raise Closed(forks.FORKED)
        loop = get_running_loop()
        connection = self._connections.get(loop) or self._connect(loop)
        exchange = _Exchange(requests, loop)
        try:
            connection.run(connection.start, exchange)
            await exchange.finished
        except asyncio.CancelledError:
            for call in exchange.unfinished():
                call.give_up()
            raise
        finally:
            connection.exchanges.pop(exchange, None)
        return exchange.results

    async def open(self) -> None:
        """Start to connect, and wait for about as long as a healthy node needs."""
        loop = get_running_loop()
        connection = self._connections.get(loop) or self._connect(loop)
        dispatcher = connection.engine.dispatcher
        deadline = now() + min(OPENING_WAIT_S, dispatcher.options.timeout_ms / 4000)
        connection.run(connection.engine.step)
        while now() < deadline:
            if dispatcher.link is not None or dispatcher.connector.has_tried_all:
                return
            await asyncio.sleep(TIMER_RESOLUTION_S)

    async def sleep(self, seconds: float) -> None:
        """Wait on the caller's loop, as for a backoff."""
        await asyncio.sleep(seconds)

    def send_oneway(self, name: str, args: list[Any]) -> None:
        """Send a request if this loop is connected, and ignore the response."""
        if connection := self._connections.get(get_running_loop()):
            connection.run(connection.engine.dispatcher.send_oneway, name, args)

    def close(self) -> None:
        """Close all connections from any thread, each on its own loop if that is running."""
        with self._lock:
            self._is_closed = True
            connections, self._connections = self._connections, {}
        for loop, connection in connections.items():
            if loop.is_running():
                with suppress(RuntimeError):  # it has closed just now
                    loop.call_soon_threadsafe(connection.close)
                    continue
            connection.close()

    def _connect(self, loop: AbstractEventLoop) -> _Connection:
        with self._lock:
            if self._is_closed:
                raise Closed
            for connection in self._connections.values():
                if connection.is_left_over:
                    del self._connections[connection.loop]
                    connection.move_to(loop)
                    break
            else:
                connection = _Connection(self._make_engine, loop)
            self._connections[loop] = connection
            self.dispatcher = connection.engine.dispatcher
            return connection


class _Exchange(Exchange):
    __slots__ = ("finished",)

    def __init__(self, requests: Sequence[Request], loop: AbstractEventLoop) -> None:
        super().__init__(requests)
        self.finished: asyncio.Future[None] = loop.create_future()

    def wake(self) -> None:
        if not self.finished.done() and not self.finished.get_loop().is_closed():
            self.finished.set_result(None)


class _Connection:
    """An engine whose sockets and timer one loop watches."""

    def __init__(self, make_engine: Callable[..., Engine], loop: AbstractEventLoop) -> None:
        self.engine = make_engine(
            may_block=False, flush_soon=self._flush_soon, unwatch=self._unwatch
        )
        self.loop = loop
        self.exchanges: dict[_Exchange, None] = {}
        self._thread = threading.current_thread()
        self._watched = Wait(inf)
        self._timer: asyncio.Handle | None = None
        self._timer_at = inf
        self._flush: asyncio.Handle | None = None

    @property
    def is_left_over(self) -> bool:
        """Whether its loop is closed, or is idle and no other thread is about to run it."""
        if self.loop.is_closed():
            return True
        if self.loop.is_running() or self.exchanges:
            return False
        return self._thread is threading.current_thread() or not self._thread.is_alive()

    def move_to(self, loop: AbstractEventLoop) -> None:
        self._leave_loop()
        self.loop = loop
        self._thread = threading.current_thread()
        self.exchanges.clear()
        self._flush_soon()

    def close(self) -> None:
        self.engine.close()
        self._leave_loop()

    def start(self, exchange: _Exchange) -> None:
        if not self.exchanges:
            self.engine.catch_up()
        self.exchanges[exchange] = None
        exchange.start(self.engine.dispatcher)

    def run(self, action: Callable[..., None], *args: object) -> None:
        """Call a function that uses the engine, and then watch what it waits for. Hot path."""
        try:
            action(*args)
            self._watch()
        except BaseException:  # such as KeyboardInterrupt, after which the loop may run again
            self._leave_loop()
            self.engine.recover(self.exchanges)
            self._watch()
            raise

    def _watch(self) -> None:
        """Register the sockets and the time that the engine now waits for with the loop."""
        wait = self.engine.wait()
        if wait is self._watched and wait.until >= self._timer_at:
            return
        if wait.readable != self._watched.readable or wait.writable != self._watched.writable:
            self._unwatch()
            self._watched = wait  # first, in case the next lines are interrupted
            for channel in wait.readable:
                self.loop.add_reader(channel.fileno(), self.run, self.engine.step)
            for sock in wait.writable:
                self.loop.add_writer(sock.fileno(), self.run, self.engine.step)
        self._watched = wait
        if wait.until < self._timer_at:
            if self._timer is not None:
                self._timer.cancel()
            self._timer_at = wait.until
            delay_s = max(wait.until - now() + TIMER_RESOLUTION_S, 0)
            self._timer = self.loop.call_later(delay_s, self.run, self._on_timer)

    def _unwatch(self) -> None:
        if not self.loop.is_closed():
            for channel in self._watched.readable:
                self.loop.remove_reader(channel.fileno())
            for sock in self._watched.writable:
                self.loop.remove_writer(sock.fileno())
        self._watched = Wait(inf)

    def _leave_loop(self) -> None:
        self._unwatch()
        for handle in (self._timer, self._flush):
            if handle is not None:
                handle.cancel()
        self._timer_at = inf

    def _on_timer(self) -> None:
        self._timer_at = inf
        self.engine.step()

    def _flush_soon(self) -> None:
        if self._flush is not None:
            self._flush.cancel()
        if not self.loop.is_closed():
            self._flush = self.loop.call_soon(self.run, self.engine.flush)
