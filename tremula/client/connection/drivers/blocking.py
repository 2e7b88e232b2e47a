"""Drive an engine in the threads that call the client.

An `Engine` is the client's connection on non-blocking sockets. It never waits, but says what it
needs next, and there is no background thread to do that waiting. An *exchange* is the requests of
one calling thread, with their results.

One of the waiting threads is the *reader*: it waits for the socket, and wakes each of the others
when its results have arrived. Once it has its own, another one takes over. No thread waits while it
holds the lock, so a slow call delays no other. Greenlets work as threads do, because all waiting is
done by functions that gevent patches.

Threads that are woken together tend to make their next requests together. Nothing is sent until
each of them has had its turn, so that these requests share one write and one fsync.

A signal handler can raise at any line. While a thread waits, that only ends its own call. Under the
lock it may leave the engine in any state, so the next holder has the engine recover.
"""

import _thread
import threading
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import closing, suppress
from math import inf
from typing import Any

from tremula.client.connection import forks
from tremula.client.connection.drivers import CALLING_BACK, REENTERED
from tremula.client.connection.drivers.engine import Engine, Wait
from tremula.client.connection.drivers.exchange import Exchange, Request
from tremula.client.connection.drivers.poller import Poller, seconds_until
from tremula.errors import Closed


def complete[T](awaitable: Awaitable[T]) -> T:
    """Run a client method on a `BlockingDriver`, which blocks and so never suspends it."""
    try:
        next(awaitable.__await__())
    except StopIteration as stop:
        result: T = stop.value
        return result
    raise AssertionError("this method needs an event loop, so it must use the portal")


def release_if_held(lock: _thread.RLock | threading.Condition) -> None:
    """Release a lock after an exception, if this thread has it.

    `with` is not enough: Python 3.14 may run a signal handler between `__enter__` and the block.
    """
    with suppress(RuntimeError):
        lock.release()


class _Exchange(Exchange):
    signal: threading.Lock | None = None  # only if its thread has had to wait for another one
    deadline = inf

    def __init__(self, requests: Sequence[Request], runnable: set[_Exchange]) -> None:
        super().__init__(requests)
        self._runnable = runnable

    def wake(self) -> None:
        self._runnable.add(self)
        if self.signal is not None and self.signal.locked():
            self.signal.release()

    def prepare_to_sleep(self) -> None:
        self.deadline = self.unfinished()[0].deadline
        self.signal = threading.Lock()
        self.signal.acquire()


class BlockingDriver:
    """A thread-safe `CallerDriver`."""

    def __init__(self, make_engine: Callable[..., Engine]) -> None:
        self._make_engine = make_engine
        self._engine = make_engine(may_block=True)
        self.dispatcher = self._engine.dispatcher
        self._depth = forks.depth()
        self._threads: set[int] = set()  # those that are inside this driver
        self._is_closing = False
        self._lock = threading.RLock()  # for the engine and for all below
        self._needs_recovery = False
        self._exchanges: dict[_Exchange, None] = {}
        self._runnable: set[_Exchange] = set()  # woken, and about to take the lock
        self._reader: _Exchange | None = None
        self._reader_wait = Wait(inf)
        self._poller = Poller()

    @staticmethod
    def is_usable() -> bool:
        """Return True: any thread can block."""
        return True

    async def request(self, request: Request) -> Any:
        """Send a request, and return its result or its error."""
        return (await self.request_all((request,)))[0]

    async def request_all(self, requests: Sequence[Request]) -> list[Any]:
        """Send requests, and block until each has a result or an error. Hot path."""
        if forks.depth() != self._depth:
            raise Closed(forks.FORKED)
        if self._is_closing:
            raise Closed
        if CALLING_BACK.get() is self:
            raise RuntimeError(REENTERED)
        thread = threading.get_ident()
        if thread in self._threads:
            # A signal handler or a finalizer. The call that it has interrupted may hold the lock.
            with closing(BlockingDriver(self._make_engine)) as nested:
                return await nested.request_all(requests)
        exchange = _Exchange(requests, self._runnable)
        try:
            self._threads.add(thread)
            self._locked(self._enter, exchange)
            while exchange in self._exchanges:
                if self._reader is exchange:
                    self._poller.wait(self._reader_wait)
                elif exchange.signal is not None:
                    exchange.signal.acquire(timeout=seconds_until(exchange.deadline))
                self._locked(self._resume, exchange)
            self._threads.discard(thread)
        except BaseException:
            self._run(self._abandon, exchange)
            raise
        return exchange.results

    async def sleep(self, seconds: float) -> None:
        """Block this thread, as for a backoff."""
        time.sleep(seconds)  # noqa: ASYNC251 - see `complete`

    def send_oneway(self, name: str, args: list[Any]) -> None:
        """Send a request if there is a connection, and ignore the response."""
        if threading.get_ident() not in self._threads:
            self._run(self.dispatcher.send_oneway, name, args)

    def close(self) -> None:
        """Close the connection and fail the unfinished calls, from any thread."""
        self._is_closing = True
        if threading.get_ident() in self._threads:
            self._poller.interrupt()  # the call that a signal handler has interrupted does the rest
        else:
            self._run(self._engine.close)

    def _run(self, action: Callable[..., None], *args: object) -> None:
        """Like `_locked`, as the last thing that this thread does inside the driver."""
        thread = threading.get_ident()
        try:
            self._threads.add(thread)
            self._locked(action, *args)
        finally:
            self._threads.discard(thread)

    def _locked(self, action: Callable[..., None], *args: object) -> None:
        """Call a function that uses the engine, and ensure that the other threads make progress."""
        try:
            self._lock.acquire()
            if self._needs_recovery:
                self._engine.recover(self._exchanges)
                self._runnable.clear()
            self._needs_recovery = True
            action(*args)
            if self._is_closing:
                self._engine.close()
            if not self._runnable or self._reader in self._runnable:
                self._direct_reader()
            self._needs_recovery = False
            self._lock.release()
        except BaseException:
            release_if_held(self._lock)
            raise

    def _direct_reader(self) -> None:
        """Make sure that a thread waits for what the engine needs now."""
        if self._reader is not None:
            self._engine.flush()
            if not self._reader.missing or self._engine.wait() != self._reader_wait:
                self._poller.interrupt()
        elif self._exchanges:
            next(iter(self._exchanges)).wake()
        elif self._is_closing:
            self._poller.close()
        else:
            self._engine.flush()

    def _enter(self, exchange: _Exchange) -> None:
        if not self._exchanges:
            self._engine.catch_up()
        self._exchanges[exchange] = None
        exchange.start(self.dispatcher)
        if not self._runnable:
            self._engine.flush()  # first, so that the rest overlaps with the node's work
        self._take_role(exchange)

    def _resume(self, exchange: _Exchange) -> None:
        """Continue after a wait. The reader steps the engine, as does a thread that timed out."""
        if self._reader is exchange:
            self._reader = None
            self._engine.step()
        elif exchange not in self._runnable:
            # Another thread may be stuck, in a DNS lookup or in a signal handler.
            self._runnable.clear()
            self._engine.step()
        self._take_role(exchange)

    def _take_role(self, exchange: _Exchange) -> None:
        """Let a thread leave if it has all results, or else become the reader, or else sleep."""
        self._runnable.discard(exchange)
        if not exchange.missing:
            del self._exchanges[exchange]
        elif self._reader is None and not self._runnable:
            self._poller.open()
            self._reader = exchange
            self._reader_wait = self._engine.wait()
        else:
            exchange.prepare_to_sleep()

    def _abandon(self, exchange: _Exchange) -> None:
        self.dispatcher.abandon(exchange.unfinished())
        self._exchanges.pop(exchange, None)
        self._runnable.discard(exchange)
        if self._reader is exchange:
            self._reader = None
