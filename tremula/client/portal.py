"""Run the trio client in its own thread, for programs that do not use trio.

A portal accepts calls from any thread and returns a `concurrent.futures.Future` for each. Every
call is a trio task, and cancelling its future cancels the task.
"""

from __future__ import annotations

import atexit
import threading
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from ssl import SSLContext
from typing import Any, Final, Generic, Protocol, TypeVar

from tremula.client import forks
from tremula.client.client import Client, open_client, record_exit_error
from tremula.client.connector import Endpoint
from tremula.client.delivery import Delivery, Effect, verdict_of
from tremula.client.options import ClientOptions
from tremula.errors import Closed, TremulaError, unwrap_single
from tremula.lazy_imports import trio
from tremula.net.dialer import Dialer
from tremula.tasks import tracing

T = TypeVar("T")
T_co = TypeVar("T_co", covariant=True)

Host = Callable[[Callable[[], Awaitable[None]]], Callable[[], object]]
"""Starts an async function under trio, and returns a function that waits for it to finish."""

BATCH_MAX: Final = 64
"""The maximum number of items that cross between threads at once."""


def own_thread(function: Callable[[], Awaitable[None]]) -> Callable[[], object]:
    """Run the function in a new thread. This is the default `Host`."""
    thread = threading.Thread(target=trio.run, args=(function,), name="tremula-client", daemon=True)
    thread.start()
    return thread.join


class Portal:
    """One client in one thread. `call` may be used from any thread between `start` and `stop`."""

    def __init__(
        self,
        endpoints: Sequence[Endpoint],
        *,
        tls: SSLContext | None = None,
        options: ClientOptions | None = None,
        network: Callable[[trio.Nursery], Dialer] | None = None,
        host: Host = own_thread,
    ) -> None:
        """`network` replaces the real network for the lifetime of a nursery."""
        self._open = partial(open_client, endpoints, tls=tls, options=options)
        self._network = network
        self._client: Client | None = None
        self._nursery: trio.Nursery | None = None
        self._token: trio.lowlevel.TrioToken | None = None
        self._stop: trio.Event | None = None
        self._started: Future[None] = Future()
        self._depth = forks.depth()
        self._waiting: deque[tuple[Callable[[], object], Future[Any] | None]] = deque()
        self._is_woken = False  # the thread has been woken for waiting calls
        self._is_closed = False
        self._host = host
        self._thread_id: int | None = None  # only while the portal runs in its own thread
        self._wait: Callable[[], object] = lambda: None  # waits for the thread to exit

    @property
    def client(self) -> Client:
        """The client. Use it only in the portal's thread."""
        if self._client is None or self._nursery is None or self.is_inherited:
            raise self._closed_error()
        return self._client

    @property
    def is_open(self) -> bool:
        """Whether the portal accepts calls."""
        return not self._is_closed and self._started.done() and self._depth == forks.depth()

    @property
    def is_inherited(self) -> bool:
        """Whether the portal belongs to a parent of this forked process."""
        return not self._is_closed and self._depth != forks.depth()

    def start(self) -> Future[None]:
        """Start the thread. The future completes when the client accepts calls."""
        atexit.register(self.stop)  # commit acks even if the client is never closed
        self._wait = self._host(self._run)
        return self._started

    def call(self, function: Callable[[], Awaitable[T]]) -> Future[T]:
        """Run an async function in the portal's thread."""
        if self._thread_id == threading.get_ident():  # waiting for the result would deadlock
            raise RuntimeError("a function that the client calls must not call that client")
        future: Future[T] = Future()
        if (traceparent := tracing.current()) is not None:
            function = partial(_with_traceparent, traceparent, function)
        self.call_soon(partial(self._begin, function, future), future)
        return future

    def call_soon(self, function: Callable[[], object], future: Future[Any] | None = None) -> None:
        """Schedule a function in the portal's thread. `future` fails if the portal is closed."""
        try:
            if self._token is None or self.is_inherited:
                raise Closed
            self._waiting.append((function, future))
            if not self._is_woken:  # one wake-up for a whole burst of calls
                self._is_woken = True
                self._token.run_sync_soon(self._run_waiting_calls)
        except Closed:
            if future is not None:
                future.set_exception(self._closed_error())
        except trio.RunFinishedError:
            self._is_woken = False  # reset first, so that later callers see the error too
            while self._waiting:
                with suppress(IndexError):  # another thread may be draining too
                    _, waiting = self._waiting.popleft()
                    if waiting is not None:
                        _resolve(waiting, error=self._closed_error())

    def _run_waiting_calls(self) -> None:
        self._is_woken = False  # reset first, so that later calls wake the thread again
        while self._waiting:
            self._waiting.popleft()[0]()

    def settle_soon(self, delivery: Delivery, effects: list[Effect]) -> None:
        """Schedule an ack in the portal's thread. Invalid effects raise here.

        A delivery that is lost in the meantime is redelivered.
        """
        verdict = verdict_of(effects) if effects else None

        def ack() -> None:
            if not delivery.is_settled:
                try:
                    delivery.holder.settle(delivery, verdict, None)
                except TremulaError:
                    pass  # Fenced: the event is redelivered.

        self.call_soon(ack)

    def stop(self, error: BaseException | None = None) -> None:
        """Close the consumers and the client, and wait for the thread.

        `error` is the cause, if any.
        """
        if error is not None and self._client is not None:
            self.call_soon(partial(record_exit_error, self._client, error))
        self.stop_soon()
        if not self.is_inherited:
            self._wait()

    def stop_soon(self) -> None:
        """Start to stop, without waiting."""
        if self._stop is not None:
            self.call_soon(self._stop.set)

    def _closed_error(self) -> Closed:
        problem = "" if self._client is None else self._client.dispatcher.problem
        return Closed(forks.FORKED if self.is_inherited else problem)

    def _begin(self, function: Callable[[], Awaitable[T]], future: Future[T]) -> None:
        try:
            if self._nursery is None:
                raise self._closed_error()
            self._nursery.start_soon(self._work, function, future)
        # RuntimeError: the client failed and its nursery just closed.
        except (Closed, RuntimeError):
            _resolve(future, error=self._closed_error())

    async def _work(self, function: Callable[[], Awaitable[T]], future: Future[T]) -> None:
        try:
            with trio.CancelScope() as scope:
                future.add_done_callback(partial(self._abandon, scope))
                try:
                    result = await function()
                except Exception as error:
                    _resolve(future, error=error)
                else:
                    _resolve(future, result=result)
        finally:
            if not future.done():
                _resolve(future, error=self._closed_error())

    def _abandon(self, scope: trio.CancelScope, future: Future[Any]) -> None:
        """Cancel the task if its future was cancelled."""
        if future.cancelled():
            self.call_soon(scope.cancel)

    async def _run(self) -> None:
        self._token = trio.lowlevel.current_trio_token()
        self._stop = trio.Event()
        if self._host is own_thread:
            self._thread_id = threading.get_ident()
        try:
            async with trio.open_nursery() as outer:
                await self._serve(
                    None if self._network is None else self._network(outer), self._stop
                )
                outer.cancel_scope.cancel()
        except BaseException as error:
            if not self._started.done():
                self._started.set_exception(unwrap_single(error))
        finally:
            self._is_closed = True
            self._thread_id = None
            atexit.unregister(self.stop)

    async def _serve(self, network: Dialer | None, stop: trio.Event) -> None:
        async with self._open(network=network) as client:
            try:
                async with trio.open_nursery() as nursery:
                    self._client, self._nursery = client, nursery
                    self._started.set_result(None)
                    await stop.wait()
                    self._nursery = None
                    nursery.cancel_scope.cancel()
            finally:
                self._nursery = None


async def _with_traceparent(traceparent: str, function: Callable[[], Awaitable[T]]) -> T:
    """Call a function in the trace of the calling thread. The task has its own context."""
    tracing.CURRENT.set(traceparent)
    return await function()


def _resolve(future: Future[Any], *, result: Any = None, error: Exception | None = None) -> None:
    """Complete a future, unless it was cancelled."""
    if future.cancelled() or not future.set_running_or_notify_cancel():
        return
    if error is not None:
        future.set_exception(error)
    else:
        future.set_result(result)


class Source(Protocol[T_co]):
    """An iterator that runs in the portal's thread."""

    async def __anext__(self) -> T_co:
        """Wait for the next item."""

    def next_nowait(self) -> T_co | None:
        """Return the next buffered item, or None."""


class CrossThreadBuffer(Generic[T]):
    """Transfers the items of a `Source` to another thread in batches."""

    def __init__(self, portal: Portal, make: Callable[[], Source[T]]) -> None:
        """`make` creates the source in the portal's thread, before any later call runs."""
        self._portal = portal
        self._sources: list[Source[T]] = []
        portal.call_soon(lambda: self._sources.append(make()))
        self._items: deque[T] = deque()

    def pop(self) -> T | None:
        """Return the next buffered item, or None."""
        return self._items.popleft() if self._items else None

    @property
    def is_empty(self) -> bool:
        """Whether no item is buffered."""
        return not self._items

    def refill(self) -> Future[None]:
        """Fetch at least one item. The future fails with the error that ended the source."""
        return self._portal.call(self._refill)

    async def _refill(self) -> None:
        (source,) = self._sources
        self._items.append(await source.__anext__())
        while len(self._items) < BATCH_MAX and (item := source.next_nowait()) is not None:
            self._items.append(item)
