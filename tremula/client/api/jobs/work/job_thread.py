"""A thread for the sync functions of jobs and hooks."""

import threading
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from queue import SimpleQueue
from typing import Any

import trio

from tremula.runtime.api.exceptions import Stopped
from tremula.runtime.tasks.interruption import Interruption


class JobThread:
    """Runs functions one at a time. It exits after one has raised or was stopped."""

    def __init__(self) -> None:
        self._token = trio.lowlevel.current_trio_token()
        self._finished = trio.Event()
        self._result: Any = None
        self._error: BaseException | None = None
        self._work: SimpleQueue[Callable[[], object] | None] = SimpleQueue()
        self._thread = threading.Thread(target=self._run, name="tremula-job", daemon=True)
        self._thread.start()

    async def run[T](self, function: Callable[[], T], on_interrupt: Callable[[], None]) -> T:
        """Run a function and return its result. A cancellation raises `Stopped` in it."""
        interruption = Interruption(Stopped)
        self.start(partial(interruption.run, function))
        try:
            await self._finished.wait()
        except trio.Cancelled:
            interruption.request(on_interrupt)
            self.end()
            raise
        result: T = self.result()
        return result

    def start(self, function: Callable[[], object]) -> None:
        """Start a function that nothing interrupts."""
        self._finished = trio.Event()
        self._work.put(function)

    def result(self) -> Any:
        """Return the result of the function that has ended, or raise its exception."""
        if self._error is not None:
            raise self._error
        return self._result

    async def wait(self) -> None:
        """Wait until the last function has ended."""
        await self._finished.wait()

    def end(self) -> None:
        """Let the thread exit."""
        self._work.put(None)

    def _run(self) -> None:
        try:
            while (work := self._work.get()) is not None:
                self._result = work()
                self._token.run_sync_soon(self._finished.set)
        except BaseException as error:
            self._error = error
            with suppress(trio.RunFinishedError):  # The client is closed.
                self._token.run_sync_soon(self._finished.set)
