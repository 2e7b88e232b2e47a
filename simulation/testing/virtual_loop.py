"""An asyncio loop on the simulator's clock (docs/adr/0076).

Each simulated process has one. A trio task of the process's host runs it one iteration at a time,
so the seed decides when it runs, and it stands still while the host is frozen.
"""

import asyncio
import math
import threading
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from itertools import count
from typing import Any, Final, NoReturn
from unittest.mock import patch

import outcome
import trio

from simulation.node.determinism import as_library
from simulation.node.hosts import Hosts
from tremula.private_names import of_asyncio
from tremula.runtime.tasks import causes

of_asyncio.check_for_simulator()


CLEANUP_S: Final = 30.0
"""Virtual seconds for which a cancelled function may clean up before it is abandoned."""
_UNWIND_ITERATIONS_MAX: Final = 100  # a task may ignore every cancellation
_TIMER_STEP_S: Final = 1e-11  # far below the resolution of the loop's clock


class _Task(asyncio.Task[Any]):
    """asyncio iterates over sets of tasks, whose order must not depend on memory addresses."""

    def __init__(self, coroutine: Any, *, number: int, **options: Any) -> None:
        self._number = number
        super().__init__(coroutine, **options)

    def __hash__(self) -> int:
        return self._number


class _Future(asyncio.Future[Any]):
    """Like `_Task`, for the sets that `asyncio.wait` returns."""

    def __init__(self, *, number: int, loop: VirtualLoop) -> None:
        self._number = number
        super().__init__(loop=loop)

    def __hash__(self) -> int:
        return self._number


class _GatheringFuture(asyncio.tasks._GatheringFuture):  # type: ignore[name-defined,misc]
    def __hash__(self) -> int:
        return hash(self._children[0])


class _NoSelector:
    def select(self, timeout: float | None) -> list[object]:
        return []


class VirtualLoop(asyncio.BaseEventLoop):
    """asyncio's own tasks and timers, without sockets or threads. It starts on first use."""

    is_simulated: Final = True  # read by the workflow runtime
    _ready: deque[asyncio.Handle]
    _scheduled: list[asyncio.TimerHandle]

    def __init__(self, run: Hosts, host: str) -> None:
        super().__init__()
        self._site = run.site
        self._host = host
        self._clock = trio.lowlevel.current_clock()
        self._token = trio.lowlevel.current_trio_token()
        self._thread = threading.current_thread()
        self._selector = _NoSelector()
        self._numbers = count()
        self._for_trio: deque[Callable[[], object]] = deque()
        self._idle = trio.CancelScope()
        self._is_started = False
        self._is_killed = False

    # --- between trio and asyncio ---

    async def run[T](self, function: Callable[[], Awaitable[T]]) -> T:
        """Await a function on this loop, from trio. A cancellation waits for its cleanup."""
        __tracebackhide__ = True
        await trio.lowlevel.checkpoint_if_cancelled()
        ended = trio.Event()
        task: asyncio.Task[outcome.Outcome[T]] = self.create_task(outcome.acapture(function))
        task.add_done_callback(lambda _: ended.set())
        try:
            await ended.wait()
        except trio.Cancelled:
            task.cancel()
            with trio.move_on_after(CLEANUP_S, shield=True):
                await ended.wait()
            has_ended = task.done() and not task.cancelled()
            if not (has_ended and isinstance(task.result(), outcome.Value)):  # it has caught that
                raise
        try:
            return task.result().unwrap()
        except asyncio.CancelledError as error:
            await trio.lowlevel.checkpoint_if_cancelled()
            raise RuntimeError("the function's asyncio task was cancelled") from error

    async def run_in_trio[T](self, function: Callable[[], Awaitable[T]]) -> T:
        """Await a trio function on this host, from a task of this loop."""
        __tracebackhide__ = True
        ended: asyncio.Future[outcome.Outcome[T]] = self.create_future()
        scope = trio.CancelScope()

        async def call() -> None:
            with scope:
                result = await outcome.acapture(function)
                await trio.lowlevel.checkpoint_if_cancelled()
                if not ended.done():
                    ended.set_result(result)

        self.call_in_trio(lambda: self._site.nursery.start_soon(call))
        try:
            return (await ended).unwrap()
        finally:
            scope.cancel()

    def call_in_trio(self, function: Callable[[], object]) -> None:
        """Call a function in the loop's trio task, after the current iteration."""
        self._for_trio.append(function)
        self._wake()

    # --- life cycle ---

    def kill(self) -> None:
        """Close the loop before it runs anything else. Its own tasks may call this."""
        self._is_killed = True
        self._idle.cancel()

    def close(self) -> None:
        """Unwind all tasks now, without waiting for anything that they await."""
        self.kill()
        if self.is_closed():
            return
        for _ in range(_UNWIND_ITERATIONS_MAX):
            tasks = sorted(asyncio.all_tasks(self), key=hash)
            if not tasks and not self._ready:
                break
            for task in tasks:
                task.cancel()
            self._iterate()
        super().close()

    def _wake(self) -> None:
        self._idle.cancel()
        if not self._is_started and not self._is_killed:
            self._is_started = True
            with self._site.scheduler.on_host(self._host):
                self._site.nursery.start_soon(self._drive)

    async def _drive(self) -> None:
        causes.CURRENT.set(None)  # it serves all hooks, and not the one that has started it
        try:
            while not self._is_killed:
                self._iterate()
                while self._for_trio and not self._is_killed:
                    self._for_trio.popleft()()
                await self._wait_for_work()
        finally:
            self.close()

    async def _wait_for_work(self) -> None:
        if self._ready or self._is_killed:
            await trio.lowlevel.checkpoint()
            return
        due = self._scheduled[0].when() if self._scheduled else math.inf
        with trio.move_on_at(due) as self._idle:
            await trio.sleep_forever()

    def _iterate(self) -> None:
        """Run one iteration. After `stop`, `run_forever` runs the ready callbacks and returns."""
        outer = asyncio._get_running_loop()  # of an async test
        asyncio._set_running_loop(None)
        try:
            with as_library("asyncio"), suppress(SystemExit):  # its task has the exception too
                self.stop()
                self.run_forever()
        finally:
            asyncio._set_running_loop(outer)

    # --- asyncio's interface ---

    def time(self) -> float:
        return self._clock.current_time()

    def create_task(self, coro: Any, **options: Any) -> asyncio.Task[Any]:
        return _Task(coro, number=next(self._numbers), loop=self, **options)

    def create_future(self) -> asyncio.Future[Any]:
        return _Future(number=next(self._numbers), loop=self)

    def call_soon(self, callback: Any, *args: Any, context: Any = None) -> asyncio.Handle:  # type: ignore[override]
        self._wake()
        return super().call_soon(callback, *args, context=context)

    def call_at(  # type: ignore[override]
        self, when: float, callback: Any, *args: Any, context: Any = None
    ) -> asyncio.TimerHandle:
        """Equal delays end in the order in which they began, as on a clock that keeps moving."""
        self._wake()
        when += next(self._numbers) * _TIMER_STEP_S
        return super().call_at(when, callback, *args, context=context)

    def run_in_executor(self, executor: Any, func: Any, *args: Any) -> asyncio.Future[Any]:  # type: ignore[override]
        """Call the function between two iterations, where it sees no event loop, as in a thread."""
        future: Future[Any] = Future()

        def call() -> None:
            if not future.set_running_or_notify_cancel():
                return
            try:
                with as_library(None):
                    future.set_result(func(*args))
            except StopIteration:  # an asyncio future refuses it, and would never complete
                future.set_exception(RuntimeError("the function raised StopIteration"))
            except BaseException as error:
                future.set_exception(error)

        self.call_in_trio(call)
        return asyncio.wrap_future(future, loop=self)

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        if not self._is_killed:
            super().call_exception_handler(context)

    def _refuse_io(self, *args: Any, **kwargs: Any) -> NoReturn:
        raise NotImplementedError(
            "simulated asyncio has no sockets or subprocesses: replace this call through `outside`,"
            " or use the fixture local_cluster"
        )

    create_connection = create_unix_connection = create_server = _refuse_io
    getaddrinfo = sock_connect = add_reader = add_writer = _refuse_io  # type: ignore[assignment]
    subprocess_exec = subprocess_shell = _refuse_io

    def _write_to_self(self) -> None:
        if threading.current_thread() is self._thread:
            self._wake()
        else:
            with suppress(trio.RunFinishedError):
                self._token.run_sync_soon(self._wake)

    def _process_events(self, events: list[object]) -> None:
        """There are no sockets."""

    def _check_closed(self) -> None:
        """Other processes may still complete the futures of a dead one, which has no effect."""


def current_loop() -> VirtualLoop | None:
    """Return the loop of the calling asyncio task, or None under trio."""
    loop = asyncio._get_running_loop()
    return loop if isinstance(loop, VirtualLoop) else None


async def in_trio[T](function: Callable[[], Awaitable[T]]) -> T:
    """Await a trio function from trio or from asyncio."""
    __tracebackhide__ = True
    loop = current_loop()
    return await (function() if loop is None else loop.run_in_trio(function))


@contextmanager
def repeatable_asyncio() -> Iterator[None]:
    """Keep memory addresses from ordering the coroutines of `as_completed`, or sets of gathers."""
    original = asyncio.as_completed

    def as_completed(awaitables: Iterable[Awaitable[Any]], **options: Any) -> Any:
        return original(list(map(asyncio.ensure_future, dict.fromkeys(awaitables))), **options)

    with (
        patch.object(asyncio, "as_completed", as_completed),
        patch.object(asyncio.tasks, "_GatheringFuture", _GatheringFuture),
    ):
        yield
