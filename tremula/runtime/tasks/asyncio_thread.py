"""An asyncio loop in its own thread, for user functions in a process that runs trio."""

import asyncio
import os
import threading
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from typing import Any

from tremula.runtime.tasks.callables import ON_ASYNCIO, await_future, resolve

_Ended = Future[asyncio.Task[object]]


class _LoopThread:
    """Starts the loop on first use. If the loop fails, so do its callers, and a new one starts."""

    def __init__(self) -> None:
        self._lock = threading.RLock()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._waiting: set[_Ended] = set()

    def loop(self) -> asyncio.AbstractEventLoop:
        with self._lock:
            if self._loop is None:
                loop = asyncio.new_event_loop()
                run = partial(self._run, loop)
                threading.Thread(target=run, name="tremula-asyncio", daemon=True).start()
                self._loop = loop
            return self._loop

    def loop_for(self, ended: _Ended) -> asyncio.AbstractEventLoop:
        """Return the loop, and fail `ended` if the loop fails first."""
        with self._lock:
            loop = self.loop()
            self._waiting.add(ended)
            ended.add_done_callback(self._waiting.discard)
            return loop

    def _run(self, loop: asyncio.AbstractEventLoop) -> None:
        try:
            while True:
                with suppress(SystemExit, KeyboardInterrupt):  # in a task, these also stop its loop
                    loop.run_forever()
        except BaseException as error:
            with self._lock:
                self._loop = None
                waiting = list(self._waiting)
            for ended in waiting:
                ended.set_exception(RuntimeError(f"the asyncio event loop has failed: {error!r}"))
            raise


_threads: dict[int, _LoopThread] = {}  # by process ID, because a fork does not copy the thread


def _thread() -> _LoopThread:
    pid = os.getpid()
    return _threads.get(pid) or _threads.setdefault(pid, _LoopThread())


def asyncio_loop() -> asyncio.AbstractEventLoop:
    """Return the loop, which starts on first use and runs until the process exits."""
    return _thread().loop()


def watched_loop(on_failure: Callable[[BaseException | None], object]) -> asyncio.AbstractEventLoop:
    """Like `asyncio_loop`, and call `on_failure` if the loop fails."""
    failed: _Ended = Future()
    failed.add_done_callback(lambda _: on_failure(failed.exception()))
    return _thread().loop_for(failed)


class AsyncioTask:
    """A function that is awaited on an asyncio loop, as seen from another thread."""

    def __init__(
        self, function: Callable[[], object], loop: asyncio.AbstractEventLoop | None = None
    ) -> None:
        """Start it on `loop`, or by default on the one of `asyncio_loop`."""
        self.ended: _Ended = Future()
        self.ended.set_running_or_notify_cancel()  # so that `await_future` cannot cancel it
        self._function = function
        self._task: asyncio.Task[object] | None = None
        self._loop = loop or _thread().loop_for(self.ended)
        self._loop.call_soon_threadsafe(self._start)

    def cancel(self) -> None:
        with suppress(RuntimeError):  # The program has closed its loop.
            self._loop.call_soon_threadsafe(lambda: self._task and self._task.cancel())

    async def wait(self) -> None:
        """Wait under trio until it has ended."""
        with suppress(Exception):  # `result` raises it
            await await_future(self.ended)

    def result(self) -> Any:
        """Return the function's result, or raise its exception."""
        try:
            return self.ended.result().result()
        except asyncio.CancelledError as error:
            raise RuntimeError("the function's asyncio task was cancelled") from error

    def _start(self) -> None:
        try:
            self._task = self._loop.create_task(self._run())
        except Exception as error:  # from a task factory that the user's code has set
            self.ended.set_exception(error)
        else:
            self._task.add_done_callback(self.ended.set_result)

    async def _run(self) -> object:
        ON_ASYNCIO.set(True)
        return await resolve(self._function())
