"""Run an async workflow under asyncio.

The function runs in a task of its own (the root), while the worker's task (the supervisor) runs the
scheduler. This module supplies three things that asyncio lacks:

- Shielding. A write to the run's journal must finish even if the function cancels its task. The
  write runs in another task, and the cancellation is repeated afterwards.
- A task tree. `ancestors` finds the tasks that wait for a task. That reveals *orphans*: tasks that
  run on after their `gather` has raised, and which the scheduler must cancel.
- A list of timers. `asyncio_timers` reports those of the function's own code, so that they can be
  recorded and replayed. Timers inside steps and other calls of the run are ignored.
"""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Iterator
from concurrent.futures import Future
from contextlib import suppress
from contextvars import Context, ContextVar, copy_context
from functools import partial
from math import inf
from typing import Any, Final

from tremula.private_names import of_asyncio as introspection
from tremula.runtime.tasks.callables import is_async, resolve
from tremula.workflows.pending import PendingCall
from tremula.workflows.runtimes import asyncio_timers
from tremula.workflows.runtimes.base import (
    Branch,
    Dropped,
    LoopEvent,
    LoopRuntime,
    LoopTimer,
    Request,
    RunningStep,
    TaskRole,
)

introspection.check_for_workflows()


_FUNCTION_OF: Final[ContextVar[AsyncioRuntime | None]] = ContextVar("function_of", default=None)
"""The runtime whose workflow function is executing. None in steps and in shielded work."""


class AsyncioRuntime(LoopRuntime):
    """The clock, tasks and timers of one attempt of a workflow, on the running loop."""

    cancelled_errors = (asyncio.CancelledError,)

    def __init__(self, request: Request) -> None:
        super().__init__(request)
        self._loop = asyncio.get_running_loop()
        self.is_simulated = hasattr(self._loop, "is_simulated")
        self._supervisor = self.current_task()
        self._shielded: dict[asyncio.Task[Any], None] = {}
        # The tasks whose cancellation `shield` has held back, with their count of cancellations.
        self._deferred: dict[asyncio.Task[Any], int] = {}
        self._inherited: dict[asyncio.Task[Any], BaseException | None] = {}
        self._held: dict[asyncio.Future[Any], BaseException] = {}  # gathers that have yet to raise
        self._has_ended = False
        asyncio_timers.observe(self._loop)

    def now(self) -> float:
        return self._loop.time()

    def current_task(self) -> asyncio.Task[Any]:
        task = asyncio.current_task()
        assert task is not None, "workflow code runs in tasks"
        return task

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    def new_event(self) -> LoopEvent:
        return asyncio.Event()

    async def wait(self, event: LoopEvent, timeout_s: float) -> None:
        # `asyncio.timeout` would cancel the supervisor, which `is_worker_stopping` would see.
        timer = self._loop.call_later(timeout_s, event.set)
        try:
            await event.wait()
        finally:
            timer.cancel()

    async def wait_for(self, future: Future[Any], time_left_s: Callable[[], float]) -> None:
        wrapped = asyncio.wrap_future(future)
        try:
            while not future.done() and (left_s := time_left_s()) > 0:
                await asyncio.wait([wrapped], timeout=None if left_s == inf else left_s)
        finally:
            wrapped.cancel()  # or asyncio would log that its exception was never retrieved

    async def supervise(
        self, main: Callable[[], Coroutine[Any, Any, None]], supervisor: Awaitable[None]
    ) -> None:
        """Run `main` as the root task until `supervisor` ends, and then cancel what is left."""

        async def run_root() -> None:
            self.root = self.current_task()
            asyncio_timers.OBSERVER.set(self.add_timer)
            await main()

        root = self._loop.create_task(run_root(), context=_context_for(self))
        try:
            await supervisor
        finally:
            self._has_ended = True
            for task in self._shielded:
                task.cancel()
            if root.cancel():
                await asyncio.wait([root])

    def start_helper(self, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Start background work, which is cancelled when the supervisor ends."""
        task = self._loop.create_task(work())
        self._shielded[task] = None
        task.add_done_callback(self._shielded.pop)

    def is_worker_stopping(self) -> bool:
        # `asyncio.run` cancels all tasks together, so the supervisor may not have noticed yet.
        return self._supervisor.cancelling() > 0

    async def shield[T](self, work: Coroutine[Any, Any, T]) -> T:
        """Finish `work` even if the function cancels this task, whose next await is cancelled."""
        if _FUNCTION_OF.get() is not self:
            return await work
        return await self._run_shielded(work, cancellations=0)

    async def shield_repeatable[T](self, work: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """Like `shield`, for work that is safe to repeat. It needs no task unless it is cancelled.

        The work first runs unshielded. After a cancellation it starts again, shielded.
        """
        if _FUNCTION_OF.get() is not self:
            return await work()
        token = _FUNCTION_OF.set(None)
        try:
            return await work()
        except asyncio.CancelledError:
            if self.is_worker_stopping():
                raise
            return await self._run_shielded(work(), self.current_task().cancelling())
        finally:
            _FUNCTION_OF.reset(token)

    async def _run_shielded[T](self, work: Coroutine[Any, Any, T], cancellations: int) -> T:
        """Await work in another task, and hold back this task's cancellation until it ends."""
        task = self.current_task()
        inner = self._loop.create_task(work, context=_context_for(None))
        self._shielded[inner] = None
        while True:
            try:
                await asyncio.wait([inner])
                break
            except asyncio.CancelledError:
                cancellations = cancellations or task.cancelling()
        del self._shielded[inner]
        if cancellations:
            self._defer(task, cancellations)
        return inner.result()

    async def wait_while_cancelled(self, event: LoopEvent) -> None:
        while not (event.is_set() or self._has_ended):
            with suppress(asyncio.CancelledError):
                await event.wait()

    def defer_cancellation(self) -> None:
        task = self.current_task()
        self._defer(task, task.cancelling())

    def _defer(self, task: asyncio.Task[Any], cancellations: int) -> None:
        self._deferred[task] = cancellations
        self._loop.call_soon(self._cancel_again, task)

    def _cancel_again(self, task: asyncio.Task[Any]) -> None:
        """Repeat a cancellation, unless the timeout or task group that caused it has exited."""
        if task.cancelling() >= self._deferred.pop(task) and not task.done():
            task.uncancel()
            task.cancel()

    def is_cancel_pending(self) -> bool:
        """Return whether `shield` has held back a cancellation of the current task."""
        return self.current_task() in self._deferred

    async def run_step(self, step: RunningStep) -> Any:
        """Call a step's function under its timeout, a sync one in a thread. Return its result."""
        task = self.current_task()
        cancellations = task.cancelling()
        token = _FUNCTION_OF.set(None)
        is_sync = not is_async(step.function)
        needs_thread = is_sync and not self.is_simulated
        try:
            async with asyncio.timeout(None if needs_thread else step.timeout_s) as timeout:
                if needs_thread:
                    returned = (await self.run_in_thread(step))()
                    if step.timeout_s is not None:  # for an awaitable that it has returned
                        timeout.reschedule(self.now() + step.time_left_s())
                elif is_sync:  # a simulated loop's executor needs no real thread
                    returned = await asyncio.to_thread(step.function)
                else:
                    returned = step.function()
                step.cancel = partial(_expire, timeout)
                if step.should_stop:
                    step.cancel()
                return await resolve(returned)
        except asyncio.CancelledError as error:
            if task.cancelling() > cancellations:
                raise
            raise RuntimeError("the step awaited a task that was cancelled") from error
        except TimeoutError:
            if not timeout.expired():
                raise
        finally:
            step.cancel = None
            _FUNCTION_OF.reset(token)
        raise step.error_for_early_end()

    def has_timeout(self) -> bool:
        return self.next_timer() is not None

    def set_in_call(self, task: Any, is_in_call: bool) -> None:
        """Ignore the timers that a task sets while it is inside a step, a wait or another call."""
        if _FUNCTION_OF.get() is self:  # the garbage collector closes calls in any context
            asyncio_timers.OBSERVER.set(None if is_in_call else self.add_timer)

    def add_timer(self, timer: LoopTimer) -> None:
        if _FUNCTION_OF.get() is self and not self._has_ended:  # a task can outlive the function
            super().add_timer(timer)

    def inherited_error(self, task: Any) -> BaseException | None:
        """Return the exception in whose `except` or `finally` another task waits for this one."""
        if task not in self._inherited:  # as of its first call
            handled = map(introspection.handled_error, self.ancestors(task))
            self._inherited[task] = next((each for each in handled if each is not None), None)
        return self._inherited[task]

    def all_tasks(self) -> Iterable[Any]:
        return asyncio.all_tasks()

    def ancestors(self, task: Any) -> Iterator[Any]:
        """Yield the tasks and futures that wait for a task, directly or through others."""
        pending = [task]
        seen = {task}
        while pending:
            for waiter in introspection.waiters_of(pending.pop()):
                if waiter not in seen:
                    seen.add(waiter)
                    if waiter not in self._held:
                        pending.append(waiter)
                    yield waiter

    def dropped_by(self, waiter: Any) -> Dropped | None:
        """A `gather` raises only its first exception, and a task's own may never be awaited."""
        if not introspection.is_gather(waiter):
            error = introspection.unretrieved_error(waiter)
            return None if error is None else Dropped([error], None)
        raised = _error_of(waiter)
        if raised is None:
            return None
        errors = map(_error_of, introspection.children_of(waiter))
        others = [each for each in errors if each is not None and each is not raised]
        return Dropped(others, None if isinstance(raised, asyncio.CancelledError) else raised)

    def role_of(self, task: Any) -> TaskRole:
        """Return whether the root awaits a task, a failed `gather` has left it, or neither."""
        ancestors = [task, *self.ancestors(task)]
        if self.root in ancestors:
            return TaskRole.AWAITED
        if any(map(self._is_failed_gather, ancestors)):
            return TaskRole.ORPHAN
        return TaskRole.BACKGROUND

    def branch_of(self, orphan: Any) -> Branch:
        """Return the child of a failed `gather` that waits for an orphan, and the error."""
        outermost = orphan
        for waiter in self.ancestors(orphan):
            if waiter in self._held:
                return Branch(outermost, self._held[waiter])
            if self._is_failed_gather(waiter):
                return Branch(outermost, waiter.exception())
            outermost = waiter
        return Branch(outermost, None)

    def _is_failed_gather(self, waiter: asyncio.Future[Any]) -> bool:
        return waiter in self._held or (waiter.done() and introspection.is_gather(waiter))

    def may_discard_result(self, task: Any) -> bool:
        parent = self._parent_of(task)
        if parent is None or not parent.cancelling() or parent in introspection.waiters_of(task):
            return False
        return isinstance(task.get_coro(), PendingCall)

    def _parent_of(self, future: asyncio.Future[Any]) -> asyncio.Task[Any] | None:
        tasks = (each for each in self.ancestors(future) if isinstance(each, asyncio.Task))
        return next(tasks, None)

    def intercept_gathers(self, task: Any, hold: Callable[[Callable[[], None]], None]) -> None:
        def on_failure(gather: asyncio.Future[Any], error: BaseException) -> None:
            self._held[gather] = error
            hold(partial(self._release, gather))

        for gather in filter(introspection.is_gather, self.ancestors(task)):
            introspection.intercept_failure(gather, partial(on_failure, gather))

    def _release(self, gather: asyncio.Future[Any]) -> None:
        """Let a gather raise. If its error would hide a cancellation, that follows afterwards."""
        error = self._held.pop(gather)
        parent = self._parent_of(gather)
        introspection.fail(gather, error)
        if isinstance(error, asyncio.CancelledError) or not introspection.was_cancelled(gather):
            return
        if parent is not None and parent.cancelling() and parent not in self._deferred:
            self._defer(parent, parent.cancelling())

    def cancel(self, task: Any) -> None:
        # A task group ignores a cancelled child, and would continue as if it had succeeded.
        for each in [task, *self.ancestors(task)]:
            if isinstance(each, asyncio.Task):
                each.cancel()

    def raise_in_root(self, error: BaseException) -> None:
        """Raise an error in the function, by failing the future on which it is blocked."""
        blocker = introspection.blocker_of(self.root)
        if blocker is not None and introspection.handled_error(self.root) is None:
            introspection.fail(blocker, error)

    def discard_result(self, task: Any) -> None:
        """Keep asyncio from logging that the task's exception was never retrieved."""
        task.add_done_callback(lambda done: done.cancelled() or done.exception())


def _context_for(runtime: AsyncioRuntime | None) -> Context:
    context = copy_context()
    context.run(_FUNCTION_OF.set, runtime)
    return context


def _error_of(future: asyncio.Future[Any]) -> BaseException | None:
    return future.exception() if future.done() and not future.cancelled() else None


def _expire(timeout: asyncio.Timeout) -> None:
    if not timeout.expired():
        timeout.reschedule(0)
