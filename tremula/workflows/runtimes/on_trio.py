"""Run an async workflow under trio."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Coroutine, Iterable, Iterator
from math import inf, isfinite
from typing import Any, TypeVar

import trio
from trio.lowlevel import Task

from tremula.tasks.callables import await_future, is_async, resolve
from tremula.workflows.runtimes.base import Event, LoopRuntime, Request, RunningStep

T = TypeVar("T")


class TrioRuntime(LoopRuntime):
    """See `LoopRuntime`."""

    cancelled_errors = (trio.Cancelled,)

    def __init__(self, request: Request) -> None:
        super().__init__(request)
        self._supervisor = trio.lowlevel.current_task()
        self._is_stopping = False
        self._shields: dict[trio.CancelScope, None] = {}
        self._deadlines: dict[Task, float] = {}
        self._is_simulated = hasattr(trio.lowlevel.current_clock(), "autojump_threshold")

    def now(self) -> float:
        return trio.current_time()

    def current_task(self) -> Task:
        return trio.lowlevel.current_task()

    async def sleep(self, seconds: float) -> None:
        await trio.sleep(seconds)

    def new_event(self) -> Event:
        return trio.Event()

    async def wait(self, event: Event, timeout_s: float) -> None:
        with trio.move_on_after(max(0, timeout_s)):
            await event.wait()

    async def supervise(
        self, main: Callable[[], Coroutine[Any, Any, None]], supervisor: Awaitable[None]
    ) -> None:
        scope = trio.CancelScope(shield=True)

        async def run_root() -> None:
            self.root = self.current_task()
            with scope:
                await main()

        failure = None
        async with trio.open_nursery() as nursery:
            nursery.start_soon(run_root)
            try:
                await supervisor
            except BaseException as error:
                failure = error  # raised below, so that the nursery does not wrap it in a group
            self._is_stopping = True
            scope.cancel()
            for shield in self._shields:
                shield.shield = False
        self._is_stopping = False
        if failure is not None:
            raise failure

    def is_worker_stopping(self) -> bool:
        return self._is_stopping

    async def shield(self, work: Coroutine[Any, Any, T]) -> T:
        if self._is_stopping or self.current_task() is self._supervisor:
            return await work
        with trio.CancelScope(shield=True) as scope:
            self._shields[scope] = None
            try:
                return await work
            finally:
                del self._shields[scope]
        raise AssertionError("nothing cancels the scope")

    async def run_step(self, step: RunningStep) -> Any:
        """A sync function gets a thread, except on the virtual time of a simulation."""
        deadline = inf if step.timeout_s is None else self.now() + step.timeout_s
        with trio.CancelScope(deadline=deadline) as scope:
            if self._is_simulated or is_async(step.function):
                returned = step.function()
            else:
                returned = await await_future(step.start_in_thread())
            step.cancel = scope.cancel
            if step.should_stop:
                scope.cancel()
            return await resolve(returned)
        raise step.error_for_early_end()

    def is_cancel_pending(self) -> bool:
        return trio.current_effective_deadline() == -inf

    def has_timeout(self) -> bool:
        return isfinite(trio.current_effective_deadline())

    def is_root_alone(self) -> bool:
        return not self.root.child_nurseries

    def note_timeout(self) -> None:
        self._deadlines[self.current_task()] = trio.current_effective_deadline()

    def next_timer(self, waiting_tasks: Iterable[Any]) -> float | None:
        waiting_tasks = set(waiting_tasks)
        deadlines = [self._deadlines.get(task, inf) for task in waiting_tasks]
        for task in self.all_tasks():
            if task in waiting_tasks:
                continue
            for frame, _ in task.iter_await_frames():
                if frame is not None and frame.f_code is trio.sleep_until.__code__:
                    deadlines.append(frame.f_locals["deadline"])
        return min(filter(isfinite, deadlines), default=None)

    def all_tasks(self) -> Iterator[Task]:
        pending = [self.root]
        while pending:
            task = pending.pop()
            yield task
            for nursery in task.child_nurseries:
                pending += nursery.child_tasks

    def ancestors(self, task: Any) -> Iterator[Task]:
        while task is not self.root and task.parent_nursery is not None:
            task = task.parent_nursery.parent_task
            yield task
