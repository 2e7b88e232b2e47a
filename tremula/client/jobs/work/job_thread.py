"""A thread for sync job functions, and the job as they see it."""

from __future__ import annotations

import threading
from collections.abc import Awaitable, Callable
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from queue import SimpleQueue
from typing import Any, Final, TypeVar

import trio

from tremula.client.jobs.facade import BlockingJob
from tremula.client.jobs.handle import Job
from tremula.runtime.api.exceptions import Stopped
from tremula.runtime.tasks.interruption import Interruption

T = TypeVar("T")

_BLOCKING_METHODS: Final = [name for name in vars(BlockingJob) if not name.startswith("_")]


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

    async def run(self, function: Callable[[], T]) -> T:
        """Run a function and return its result. A cancellation raises `Stopped` in it."""
        self._finished = trio.Event()
        interruption = Interruption(Stopped)
        self._work.put(partial(interruption.run, function))
        try:
            await self._finished.wait()
        except trio.Cancelled:
            interruption.request()
            self.end()
            raise
        if self._error is not None:
            raise self._error
        result: T = self._result
        return result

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


class _TrioCaller:
    """A `Caller` for the current trio loop, to be used from a function's thread."""

    def __init__(self) -> None:
        self._token = trio.lowlevel.current_trio_token()

    def call(self, function: Callable[[], Awaitable[T]]) -> Future[T]:
        future: Future[T] = Future()
        try:
            future.set_result(trio.from_thread.run(function, trio_token=self._token))
        except Exception as error:
            future.set_exception(error)
        return future


class JobInThread(BlockingJob):
    """A job for a function in a thread. Its calls run in the client's trio loop."""

    _async_job: Any = None

    def __init__(self, job: Job) -> None:
        super().__init__(None, _TrioCaller(), job)

    def become(self, async_job: Any) -> None:
        """Take over the attributes of `async_job`.

        A sync wrapper such as `lambda job: send(job, 1)` has passed this object to async code,
        which is about to start and will await the job's methods.
        """
        self._async_job = async_job
        vars(self).update({name: getattr(async_job, name) for name in _BLOCKING_METHODS})

    def __getattr__(self, name: str) -> Any:
        if self._async_job is None:
            raise AttributeError(f"a job in a sync function has no attribute {name!r}")
        return getattr(self._async_job, name)

    async def __aenter__(self) -> Any:
        return await self._async_job.__aenter__()

    async def __aexit__(self, *error: object) -> Any:
        return await self._async_job.__aexit__(*error)
