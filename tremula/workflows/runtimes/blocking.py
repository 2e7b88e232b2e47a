"""Run a sync workflow in a thread. Its coroutines never yield, so they need no event loop.

The workflow engine is written as coroutines against `Runtime`. `BlockingRuntime` implements each of
its methods by blocking, so `finish` can run the engine to its end like a plain function.

`take_turns` is for simulated nodes, where requests work only on the node's trio loop. The workflow
then gets a thread, which hands each request and sleep to that loop.
"""

from __future__ import annotations

import inspect
import threading
import time
from collections.abc import Awaitable, Callable, Coroutine
from concurrent.futures import Future, wait
from contextvars import ContextVar
from functools import partial
from queue import SimpleQueue
from typing import Any, Final

import outcome

from tremula.lazy_imports import trio
from tremula.runtime.api.exceptions import Stopped
from tremula.runtime.tasks.callables import NotRun, call_blocking
from tremula.runtime.tasks.coroutines import finish
from tremula.workflows.runtimes.base import Request, RunningStep, Runtime
from tremula.workflows.runtimes.step_thread import StepThread, start_thread

_STOP_POLL_S: Final = 0.05
CALL_IN_LOOP: ContextVar[Callable[[Callable[[], Awaitable[Any]]], Any]] = ContextVar("call_in_loop")
"""Set in the thread of `take_turns`, where the simulator's external calls need it too."""


class BlockingRuntime(Runtime):
    """The clock, requests and steps of one attempt of a sync workflow."""

    def now(self) -> float:
        return time.monotonic()

    def current_task(self) -> Any:
        return threading.current_thread()

    async def sleep(self, seconds: float) -> None:
        time.sleep(seconds)  # noqa: ASYNC251 (there is no loop to block)

    async def request(self, name: str, args: list[Any]) -> Any:
        return self._request(name, args)

    def start_helper(self, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        start_thread(lambda: finish(work()), name="tremula-helper")

    async def wait_for(self, future: Future[Any], time_left_s: Callable[[], float]) -> None:
        while not future.done() and (left_s := time_left_s()) > 0:
            wait([future], min(_STOP_POLL_S, left_s))  # a thread gets `Stopped` only between waits

    async def join(self, thread: StepThread, timeout_s: float) -> None:
        deadline = time.monotonic() + timeout_s
        try:
            await self.wait_for(thread.ended, lambda: deadline - time.monotonic())
        except Stopped:
            _stop_and_join(thread)
            raise

    async def run_step(self, step: RunningStep) -> Any:
        """Call a step's function: in this thread, or in another one if it has a timeout."""
        function: Callable[[], Any] = partial(step.turn.run, step.function)
        if step.timeout_s is not None:
            try:
                function = await self.run_in_thread(step)
            except Stopped:
                if step.thread is not None:
                    _stop_and_join(step.thread)
                raise
        result = call_blocking(lambda _: function(), None)
        if inspect.iscoroutine(result):
            result.close()
        if inspect.isawaitable(result):
            raise NotRun("a sync workflow cannot run an async step: define it with async def")
        return result


def _stop_and_join(thread: StepThread) -> None:
    """Pass `Stopped` on to a step. The job keeps its lease until that has ended too."""
    thread.stop()
    wait([thread.ended])


class _TurnTakingRuntime(BlockingRuntime):
    """Sends requests and sleeps in the loop. Its time passes only while it sleeps."""

    is_simulated = True
    _slept_s = 0.0

    def now(self) -> float:
        return self._slept_s

    async def sleep(self, seconds: float) -> None:
        CALL_IN_LOOP.get()(partial(trio.sleep, seconds))
        self._slept_s += seconds

    async def request(self, name: str, args: list[Any]) -> Any:
        return CALL_IN_LOOP.get()(partial(self._request, name, args))

    def start_helper(self, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Skip it, because a second thread would not be deterministic."""


async def take_turns[T](main: Callable[[Runtime], Coroutine[Any, Any, T]], request: Request) -> T:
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
        return finish(main(_TurnTakingRuntime(request)))

    thread = start_thread(run)
    thread.add_done_callback(lambda _: calls.put(None))
    while (call := calls.get()) is not None:
        responses.put(await outcome.acapture(call))
    return thread.result()
