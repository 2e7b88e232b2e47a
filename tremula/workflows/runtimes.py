"""What differs between trio, asyncio and blocking code. All else is written once, as coroutines."""

from __future__ import annotations

import inspect
import threading
import time
from collections.abc import Awaitable, Callable, Coroutine
from concurrent.futures import Future, wait
from contextvars import ContextVar, copy_context
from functools import partial
from queue import SimpleQueue
from typing import Any, TypeVar

import outcome
import trio

from tremula.tasks.callables import NotRun, call_blocking, is_async, resolve

T = TypeVar("T")
Request = Callable[[str, list[Any]], Any]

CALL_IN_LOOP: ContextVar[Callable[[Callable[[], Awaitable[Any]]], Any]] = ContextVar("call_in_loop")
"""Set in the thread of `take_turns`, where the simulator's external calls need it too."""


class Runtime:
    """The event loop of an async workflow."""

    is_concurrent = True

    def __init__(self, request: Request) -> None:
        self._request = request
        self._is_trio = trio.lowlevel.in_trio_task()

    def now(self) -> float:
        return trio.current_time() if self._is_trio else time.monotonic()

    def task(self) -> object:
        return trio.lowlevel.current_task() if self._is_trio else _asyncio().current_task()

    async def sleep(self, seconds: float) -> None:
        await (trio if self._is_trio else _asyncio()).sleep(seconds)

    async def request(self, name: str, args: list[Any]) -> Any:
        return await self._request(name, args)

    async def call(self, function: Callable[[], Any], timeout_s: float | None) -> Any:
        """Run a step. A sync one gets a thread, except on the virtual time of a simulation."""
        is_inline = is_async(function) or (
            self._is_trio and hasattr(trio.lowlevel.current_clock(), "autojump_threshold")
        )
        work = resolve(function() if is_inline else _in_thread(function))
        if self._is_trio:
            if timeout_s is None:
                return await work
            with trio.move_on_after(timeout_s):
                return await work
        else:
            try:
                async with _asyncio().timeout(timeout_s) as scope:
                    return await work
            except _asyncio().CancelledError as error:
                if _asyncio().current_task().cancelling():
                    raise
                raise RuntimeError("the step awaited a task that was cancelled") from error
            except TimeoutError:
                if not scope.expired():
                    raise
        raise _timed_out(timeout_s)


class BlockingRuntime(Runtime):
    """The thread of a sync workflow. Its coroutines never yield, so `finish` can run them."""

    is_concurrent = False

    def task(self) -> object:
        return threading.current_thread()

    async def request(self, name: str, args: list[Any]) -> Any:
        return self._request(name, args)

    async def call(self, function: Callable[[], Any], timeout_s: float | None) -> Any:
        if timeout_s is not None:
            future = _in_thread(function)
            if not wait([future], timeout_s).done:
                raise _timed_out(timeout_s)
            function = future.result
        result = call_blocking(lambda _: function(), None)
        if inspect.isawaitable(result):
            getattr(result, "close", bool)()
            raise NotRun("a sync workflow cannot run an async step: define it with async def")
        return result


def finish(coroutine: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine of a `BlockingRuntime`."""
    try:
        coroutine.send(None)
    except StopIteration as end:
        result: T = end.value
        return result
    raise AssertionError("a blocking runtime has no event loop")


async def take_turns(main: Callable[[Runtime], Coroutine[Any, Any, T]], request: Request) -> T:
    """Run a sync workflow for a node that calls handlers in its own loop, as a simulated one does.

    The loop stands still while the thread runs, and sends its requests, so this is deterministic.
    """
    calls: SimpleQueue[Callable[[], Awaitable[Any]] | None] = SimpleQueue()
    responses: SimpleQueue[outcome.Outcome[Any]] = SimpleQueue()

    def call_in_loop(function: Callable[[], Awaitable[Any]]) -> Any:
        calls.put(function)
        return responses.get().unwrap()

    def run() -> T:
        CALL_IN_LOOP.set(call_in_loop)
        runtime = BlockingRuntime(lambda name, args: call_in_loop(partial(request, name, args)))
        runtime.now = lambda: 0.0  # type: ignore[method-assign]
        return finish(main(runtime))

    future = _in_thread(run)
    future.add_done_callback(lambda _: calls.put(None))
    while (call := calls.get()) is not None:
        responses.put(await outcome.acapture(call))
    return future.result()


def _in_thread(function: Callable[[], T]) -> Future[T]:
    """Start a function in a daemon thread, which is abandoned if the caller stops waiting."""
    future: Future[T] = Future()
    future.set_running_or_notify_cancel()

    def deliver(result: outcome.Outcome[T]) -> None:
        try:
            future.set_result(result.unwrap())
        except StopIteration as error:  # an asyncio future refuses it, and would never complete
            replacement = RuntimeError("the step raised StopIteration")
            future.set_exception(replacement.with_traceback(error.__traceback__))
        except BaseException as error:
            future.set_exception(error)

    trio.lowlevel.start_thread_soon(partial(copy_context().run, function), deliver)
    return future


def _timed_out(timeout_s: float | None) -> TimeoutError:
    return TimeoutError(f"the step did not end within its timeout of {timeout_s:g} s")


def _asyncio() -> Any:
    import asyncio  # slow to import, and already loaded wherever this line runs

    return asyncio
