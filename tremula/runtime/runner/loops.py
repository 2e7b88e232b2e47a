"""The event loops of a runner. Each has a thread, which starts on first use.

A runner is a process for user code, and may need both trio and asyncio. Other threads hand tasks to
a loop with `start`. Waking a loop is slow, so tasks wait in a queue, and `_is_scheduled` says that
a wake-up is already on its way. If a loop fails, the process exits.
"""

import os
import threading
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine
from concurrent.futures import Future
from math import inf
from typing import Any, Final, NoReturn

import trio

from tremula.runtime.calls.logs import log
from tremula.runtime.project import Loop
from tremula.runtime.tasks.callables import ON_ASYNCIO, resolve

Task = Callable[[], Coroutine[Any, Any, None]]  # it never raises


class _TrioLoop:
    def __init__(self) -> None:
        self._has_thread = threading.Lock()  # acquired once
        self._started: Future[tuple[trio.lowlevel.TrioToken, trio.Nursery]] = Future()
        self._waiting: deque[Task] = deque()
        self._is_scheduled = False

    @property
    def nursery(self) -> trio.Nursery:
        """A nursery that lasts as long as the process."""
        if self._has_thread.acquire(blocking=False):
            threading.Thread(target=self._run, name="tremula-trio", daemon=True).start()
        return self._started.result()[1]

    def call_soon(self, function: Callable[..., object], *args: object) -> None:
        self._started.result()[0].run_sync_soon(function, *args)

    def start(self, task: Task) -> None:
        """Start tasks in order, from any thread. Hot path."""
        self._waiting.append(task)
        if not self._is_scheduled:
            self._is_scheduled = True
            self.call_soon(self.nursery.start_soon, self._run_waiting)

    async def _run_waiting(self) -> None:
        """Run the queued tasks one after another, which saves a trio task for each.

        A second call is always scheduled first, and takes over the queue if a task suspends.
        """
        self._is_scheduled = False
        while self._waiting:
            task = self._waiting.popleft()
            if self._waiting and not self._is_scheduled:
                self._is_scheduled = True
                self.nursery.start_soon(self._run_waiting)
            await task()

    def _run(self) -> NoReturn:
        async def main() -> None:
            async with trio.open_nursery() as nursery:
                self._started.set_result((trio.lowlevel.current_trio_token(), nursery))
                await trio.sleep_forever()

        try:
            trio.run(main)
        except BaseException as error:
            _exit_after("trio", error)
        raise AssertionError("it runs forever")


class _AsyncioLoop:
    def __init__(self) -> None:
        self._loop: Any = None
        self._thread_id: int | None = None  # of the loop
        self._waiting: deque[Task] = deque()
        self._is_scheduled = False
        self._tasks: set[object] = set()  # the loop has only weak references

    def call_soon(self, function: Callable[[], object]) -> None:
        if self._loop is None:
            from tremula.runtime.tasks.asyncio_thread import watched_loop  # slow to import

            self._loop = watched_loop(lambda error: _exit_after("asyncio", error))
        self._loop.call_soon_threadsafe(function)

    def start(self, task: Task) -> None:
        """Start tasks in order, from any thread. Hot path."""
        self._waiting.append(task)
        if threading.get_ident() == self._thread_id:  # waking the loop takes three system calls
            self._start_waiting()
        elif not self._is_scheduled:
            self._is_scheduled = True
            self.call_soon(self._start_waiting)

    def _start_waiting(self) -> None:
        self._thread_id = threading.get_ident()
        self._is_scheduled = False
        try:
            while self._waiting:
                task = self._loop.create_task(self._waiting.popleft()())
                self._tasks.add(task)
                task.add_done_callback(self._tasks.discard)
        except Exception as error:  # from a task factory that the user's code has set
            _exit_after("asyncio", error)


TRIO: Final = _TrioLoop()
ASYNCIO: Final = _AsyncioLoop()


def wait(loop: Loop, awaitable: Awaitable[object], timeout_s: float = inf) -> bool:
    """Block until an awaitable has ended on a loop. Return False if it ran out of time."""
    ended: Future[bool] = Future()

    async def on_trio() -> bool:
        with trio.move_on_after(timeout_s) as scope:
            await resolve(awaitable)
        return not scope.cancelled_caught

    async def on_asyncio() -> bool:
        import asyncio  # slow to import

        ON_ASYNCIO.set(True)
        try:
            async with asyncio.timeout(timeout_s) as timeout:
                await resolve(awaitable)
        except TimeoutError:
            if not timeout.expired():
                raise
        return not timeout.expired()

    async def run() -> None:
        try:
            ended.set_result(await (on_trio if loop == "trio" else on_asyncio)())
        except BaseException as error:
            ended.set_exception(error)

    (TRIO if loop == "trio" else ASYNCIO).start(run)
    return ended.result()


def _exit_after(loop: Loop, error: BaseException | None) -> NoReturn:
    """The supervisor then settles the attempts, and replaces this process."""
    try:
        # Formatting a traceback may need an import, which fails if descriptors have run out.
        log.error("the %s event loop has failed: %r", loop, error)
        log.error("its traceback follows", exc_info=error)
    finally:
        os._exit(1)
