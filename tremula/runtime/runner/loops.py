"""The event loops of a runner. Each has a thread, which starts on first use."""

from __future__ import annotations

import os
import threading
from collections.abc import Awaitable, Callable, Generator
from concurrent.futures import Future
from contextvars import copy_context
from functools import cached_property, partial
from types import coroutine
from typing import Any, TypeVar

import trio

from tremula.runtime.api.decorators import Loop
from tremula.runtime.calls.logs import log
from tremula.runtime.runner.protocol import Board
from tremula.runtime.tasks.callables import resolve

T = TypeVar("T")
OnEnd = Callable[[Callable[[], Any]], object]
"""Gets a function that returns a task's result, or raises its exception."""


class Loops:
    """Starts tasks from the runner's main thread."""

    def start(
        self, loop: Loop, function: Callable[[], object], scope: trio.CancelScope, on_end: OnEnd
    ) -> Callable[[], None]:
        """Await `function()`, under trio in `scope`. Return a function that cancels it."""
        if loop == "asyncio":
            from tremula.runtime.tasks.asyncio_thread import AsyncioTask  # slow to import

            task = AsyncioTask(function)
            task.ended.add_done_callback(lambda _: on_end(task.result))
            return task.cancel
        token, nursery = self._trio
        variables = copy_context()
        token.run_sync_soon(
            variables.run, lambda: nursery.start_soon(_run, function, scope, on_end)
        )
        return partial(token.run_sync_soon, scope.cancel)

    def wait(self, loop: Loop, awaitable: Awaitable[object]) -> None:
        """Block until an awaitable has ended on a loop."""
        ended: Future[Callable[[], Any]] = Future()
        self.start(loop, lambda: awaitable, trio.CancelScope(), ended.set_result)
        result = ended.result()
        result()

    @property
    def nursery(self) -> trio.Nursery:
        """A nursery that lasts as long as the process."""
        return self._trio[1]

    @cached_property
    def _trio(self) -> tuple[trio.lowlevel.TrioToken, trio.Nursery]:
        started: Future[tuple[trio.lowlevel.TrioToken, trio.Nursery]] = Future()

        async def main() -> None:
            async with trio.open_nursery() as nursery:
                started.set_result((trio.lowlevel.current_trio_token(), nursery))
                await trio.sleep_forever()

        threading.Thread(target=_run_trio, args=[main], name="tremula-trio", daemon=True).start()
        return started.result()


def _run_trio(main: Callable[[], Awaitable[None]]) -> None:
    """Exit if the loop fails. The supervisor then settles the jobs, and replaces this process."""
    try:
        trio.run(main)
    except BaseException as error:
        # Formatting a traceback may need an import, which fails if descriptors have run out.
        log.error("the trio event loop has failed: %r", error)
        log.exception("its traceback follows")
    finally:
        os._exit(1)


async def _run(function: Callable[[], object], scope: trio.CancelScope, on_end: OnEnd) -> None:
    ended: Future[object] = Future()
    try:
        with scope:
            ended.set_result(await resolve(function()))
        if scope.cancelled_caught:
            raise RuntimeError("the function's cancel scope was cancelled")
    except BaseException as error:
        ended.set_exception(error)
    on_end(ended.result)


@coroutine
def shown_on(board: Board, job_id: int, awaitable: Awaitable[T]) -> Generator[Any, Any, T]:
    """Await a job, and show its id whenever it runs, so that a blocked loop has a known cause."""
    steps = awaitable.__await__()
    step: Callable[[], Any] = partial(steps.send, None)
    while True:
        board.on_loop = job_id
        try:
            trap = step()
        except StopIteration as end:
            result: T = end.value
            return result
        finally:
            board.on_loop = 0
        try:
            step = partial(steps.send, (yield trap))
        except BaseException as error:
            step = partial(steps.throw, error)
