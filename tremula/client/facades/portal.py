"""Run a trio client in its own thread, for the subscriptions, leases and workers of other clients.

A portal accepts calls from any thread and returns a `concurrent.futures.Future` for each. Every
call is a trio task, and cancelling its future cancels the task.

The blocking and the asyncio client send their plain requests on another connection. So after a new
subscription, a *barrier* routes those through the portal until the node has seen the subscription.
"""

from __future__ import annotations

import atexit
import sys
import threading
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import Future
from functools import partial
from operator import attrgetter
from typing import TYPE_CHECKING, Any, Final, Protocol

from tremula.client.api.client import TrioClient, open_trio_client, record_exit_error
from tremula.client.api.groups.delivery import Delivery, Effect, verdict_of
from tremula.client.connection import forks
from tremula.client.connection.call import HAS_WRITTEN, is_permanent
from tremula.client.connection.connector import Affinity, Endpoint
from tremula.client.connection.drivers import REENTERED
from tremula.client.connection.options import ClientOptions
from tremula.errors import Closed, ConnectionLost, TremulaError, explain, unwrap_single
from tremula.lazy_imports import trio
from tremula.runtime.tasks import causes, tracing

if TYPE_CHECKING:
    from ssl import SSLContext

    from tremula.net.dialer import Dialer


TrioStarter = Callable[[Callable[[], Awaitable[None]]], Callable[[], object]]
"""Starts an async function under trio, and returns a function that waits for it to finish."""

BATCH_MAX: Final = 64
"""The maximum number of items that cross between threads at once."""


UNDER_GEVENT: Final = (
    "subscriptions, consumers, leases, locks and workers need a real thread, which gevent or "
    "eventlet has replaced; run them in a process without monkey-patching"
)


def require_threads() -> None:
    """Raise RuntimeError if trio cannot run in a background thread of this process."""
    gevent = sys.modules.get("gevent.monkey")
    if gevent and any(map(gevent.is_module_patched, ("threading", "select", "socket"))):
        raise RuntimeError(UNDER_GEVENT)
    eventlet = sys.modules.get("eventlet.patcher")
    if eventlet and any(map(eventlet.is_monkey_patched, ("thread", "select", "socket"))):
        raise RuntimeError(UNDER_GEVENT)


class _Condition(threading.Condition):
    # The inherited methods are Python code, in which KeyboardInterrupt leaves the lock held.
    __enter__ = property(attrgetter("_lock.__enter__"))
    __exit__ = property(attrgetter("_lock.__exit__"))


def _new_future() -> Future[Any]:
    """Return a future that an interrupted caller cannot leave locked."""
    future: Future[Any] = Future()
    future._condition = _Condition()
    return future


class Portal:
    """One client in one thread. `call` may be used from any thread between `start` and `stop`."""

    def __init__(
        self,
        endpoints: Sequence[Endpoint],
        *,
        tls: SSLContext | None = None,
        options: ClientOptions | None = None,
        network: Callable[[trio.Nursery], Dialer] | None = None,
        host: TrioStarter | None = None,
    ) -> None:
        """`network` replaces the real network while its nursery runs, and `host` the thread."""
        self._open = partial(open_trio_client, endpoints, tls=tls, options=options)
        self._network = network
        self._client: TrioClient | None = None
        self._nursery: trio.Nursery | None = None
        self._token: trio.lowlevel.TrioToken | None = None
        self._stop: trio.Event | None = None
        self._started: Future[None] = _new_future()
        self._depth = forks.checked_depth()
        self._waiting: deque[Callable[[], object]] = deque()
        self._unfinished: set[Future[Any]] = set()  # they fail when the portal ends
        self._barriers: set[Future[None]] = set()
        self._problem = ""  # the error that ended the portal
        self._is_woken = False  # the thread has been woken for waiting calls
        self._is_closed = False
        self._host = host
        self._thread_id: int | None = None  # only while the portal runs in its own thread
        self._wait: Callable[[], object] = lambda: None  # waits for the thread to exit

    @property
    def client(self) -> TrioClient:
        """The client. Use it only in the portal's thread."""
        if self._client is None or self._nursery is None or self.is_inherited:
            raise self._closed_error()
        return self._client

    @property
    def is_open(self) -> bool:
        """Whether the portal accepts calls."""
        return not self._is_closed and self._client is not None and not self.is_inherited

    @property
    def is_inherited(self) -> bool:
        """Whether the portal belongs to a parent of this forked process."""
        return not self._is_closed and self._depth != forks.checked_depth()

    @property
    def takes_requests(self) -> bool:
        """Whether a plain request must go through `call`, to be ordered or refused there."""
        return bool(self._barriers) or self._thread_id == threading.get_ident()

    def start(self, affinity: Affinity) -> None:
        """Start the thread, and wait until the client accepts calls."""
        if self._host is not None:
            self._wait = self._host(partial(self._run, affinity))
        else:
            require_threads()
            try:
                from tremula.client.facades.real_clock import (
                    RealClock,  # imports trio in this thread
                )
            except OSError as error:  # the process is out of descriptors
                self._end(error)
                raise self._closed_error() from error

            run = partial(trio.run, self._run, affinity, clock=RealClock())
            thread = threading.Thread(
                target=self._run_thread, args=(run,), name="tremula-client", daemon=True
            )
            thread.start()
            self._wait = thread.join
        self._started.result()

    def call[T](self, function: Callable[[], Awaitable[T]]) -> Future[T]:
        """Run an async function in the portal's thread."""
        future: Future[T] = _new_future()
        if self.is_inherited:
            future.set_exception(self._closed_error())
            return future
        if self._thread_id == threading.get_ident():  # waiting for the result would deadlock
            raise RuntimeError(REENTERED)
        if (traceparent := tracing.current()) is not None:
            function = partial(_with_traceparent, traceparent, function)
        if (hook := causes.CURRENT.get()) is not None:
            function = partial(_within_hook, hook, function)
        self._unfinished.add(future)  # first, so that either `_end` or the next line fails it
        if self._is_closed:
            self._resolve(future, error=self._closed_error())
            return future
        try:
            self.call_soon(partial(self._begin, function, future))
        except BaseException:  # interrupted, so the caller cannot cancel it
            future.cancel()
            raise
        return future

    def call_soon(self, function: Callable[[], object]) -> None:
        """Schedule a function in the portal's thread, unless the portal is closed."""
        if self._token is None or self._is_closed or self.is_inherited:
            return
        self._waiting.append(function)
        if not self._is_woken:  # one wake-up for a whole burst of calls
            try:
                self._is_woken = True
                self._token.run_sync_soon(self._run_waiting_calls)
            except trio.RunFinishedError:
                pass
            except BaseException:  # interrupted, perhaps before the wake-up
                self._is_woken = False
                raise

    def add_barrier(self) -> None:
        """Take the client's plain requests until the node has seen all that was sent so far.

        On another connection, a publish could overtake the subscription that expects its event.
        """
        if self._host is None:  # otherwise there is no other connection
            barrier = self.call(self._round_trip)
            self._barriers.add(barrier)
            barrier.add_done_callback(self._barriers.discard)

    async def _round_trip(self) -> None:
        while True:
            try:
                await self.client.request("ping")
                return
            except TremulaError as error:
                if is_permanent(error):
                    return
            await trio.sleep(self.client.dispatcher.options.backoff_s_max)

    def _run_waiting_calls(self) -> None:
        self._is_woken = False  # reset first, so that later calls wake the thread again
        while self._waiting:
            try:
                self._waiting.popleft()()
            except BaseException as error:  # trio would crash without closing the consumers
                self._record(error)
                self.stop_soon()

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
        if self._stop is not None and self.is_open:
            atexit.register(self._wait)  # until then, the thread may have acks to commit
            self.call_soon(self._stop.set)

    def _record(self, error: BaseException) -> None:
        """Keep the reason why the portal ends, for the errors of its callers."""
        cause = unwrap_single(error)
        if not isinstance(cause, trio.Cancelled):
            self._problem = explain(cause) or repr(cause)

    def _closed_error(self) -> Closed:
        problem = "" if self._client is None else self._client.dispatcher.problem
        return Closed(forks.FORKED if self.is_inherited else problem or self._problem)

    def _begin[T](self, function: Callable[[], Awaitable[T]], future: Future[T]) -> None:
        try:
            if self._nursery is None:
                raise self._closed_error()
            self._nursery.start_soon(self._work, function, future)
        # RuntimeError: the client failed and its nursery just closed.
        except Closed, RuntimeError:
            self._resolve(future, error=self._closed_error())

    async def _work[T](self, function: Callable[[], Awaitable[T]], future: Future[T]) -> None:
        HAS_WRITTEN.set(False)
        try:
            with trio.CancelScope() as scope:
                future.add_done_callback(partial(self._abandon, scope))
                if future.cancelled():
                    scope.cancel()
                try:
                    result = await function()
                except Exception as error:
                    self._resolve(future, error=error)
                else:
                    self._resolve(future, result=result)
        except BaseException as error:
            self._record(error)
            raise
        finally:
            if future in self._unfinished:
                closed = self._closed_error()
                lost = ConnectionLost(closed.message())
                self._resolve(future, error=lost if HAS_WRITTEN.get() else closed)

    def _resolve(
        self, future: Future[Any], *, result: Any = None, error: Exception | None = None
    ) -> None:
        """Complete a future, unless it was cancelled or another thread does."""
        try:
            self._unfinished.remove(future)
        except KeyError:
            return
        if not future.set_running_or_notify_cancel():
            return
        if error is not None:
            future.set_exception(error)
        else:
            future.set_result(result)

    def _abandon(self, scope: trio.CancelScope, future: Future[Any]) -> None:
        """Cancel the task if its future was cancelled."""
        if future.cancelled():
            self.call_soon(scope.cancel)

    def _run_thread(self, run: Callable[[], None]) -> None:
        self._thread_id = threading.get_ident()
        try:
            run()
        except BaseException as error:  # trio could not start, or has crashed
            self._end(error)

    async def _run(self, affinity: Affinity) -> None:
        self._token = trio.lowlevel.current_trio_token()
        self._stop = trio.Event()
        try:
            async with trio.open_nursery() as outer:
                network = None if self._network is None else self._network(outer)
                await self._serve(network, affinity, self._stop)
                outer.cancel_scope.cancel()
        except BaseException as error:
            self._end(error)
        else:
            self._end(None)

    def _end(self, error: BaseException | None) -> None:
        """Fail all that waits for the portal, however it has ended."""
        if error is not None:
            self._record(error)
        self._is_closed = True
        self._thread_id = None
        atexit.unregister(self._wait)
        if not self._started.done():
            self._started.set_exception(self._closed_error())
        for future in list(self._unfinished):
            self._resolve(future, error=self._closed_error())

    async def _serve(self, network: Dialer | None, affinity: Affinity, stop: trio.Event) -> None:
        async with self._open(network=network) as client:
            client.dispatcher.connector.affinity = affinity
            try:
                async with trio.open_nursery() as nursery:
                    self._client, self._nursery = client, nursery
                    self._started.set_result(None)
                    await stop.wait()
                    self._nursery = None
                    nursery.cancel_scope.cancel()
            finally:
                self._nursery = None


async def _with_traceparent[T](traceparent: str, function: Callable[[], Awaitable[T]]) -> T:
    """Call a function in the trace of the calling thread. The task has its own context."""
    tracing.CURRENT.set(traceparent)
    return await function()


async def _within_hook[T](hook: causes.Hook, function: Callable[[], Awaitable[T]]) -> T:
    """Call a function for the hook that runs in the calling thread."""
    causes.CURRENT.set(hook)
    return await function()


class PortalIterator[T](Protocol):
    """An iterator that runs in the portal's thread."""

    async def __anext__(self) -> T:
        """Wait for the next item."""

    def next_nowait(self) -> T | None:
        """Return the next buffered item, or None."""


class CrossThreadBuffer[T]:
    """Transfers the items of a `PortalIterator` to another thread in batches."""

    def __init__(self, portal: Portal, make: Callable[[], PortalIterator[T]]) -> None:
        """`make` creates the source in the portal's thread, before any later call runs."""
        self._portal = portal
        self._sources: list[PortalIterator[T]] = []
        portal.call_soon(lambda: self._sources.append(make()))
        self._items: deque[T] = deque()

    def pop(self) -> T | None:
        """Return the next buffered item, or None."""
        try:
            return self._items.popleft()
        except IndexError:  # `take_all` runs in the other thread
            return None

    def take_all(self) -> list[T]:
        """Remove the buffered items. Each goes either here or to `pop`."""
        return [*iter(self.pop, None)]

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
