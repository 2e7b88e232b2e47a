"""Run an async workflow under trio.

The function runs in a task of its own (the root), while the worker's task (the supervisor) runs the
scheduler. A later attempt replays the function from its journal, and must take the same path. That
needs three things here:

- Task order. trio runs ready tasks in random order, so `TaskOrder` makes them take turns. In one
  *round*, each ready task runs once.
- Deadlines. A `move_on_after` in the function must wake a suspended run, and fire early in a
  replay. Whenever a task blocks or calls the run, the deadlines of its cancel scopes are noted as
  timers.
- Shields. A write to the journal must finish even if the function cancels its task. The shields are
  lifted when the supervisor ends, so that the worker can always stop.
"""

from collections.abc import Awaitable, Callable, Coroutine, Iterable, Iterator
from concurrent.futures import Future
from contextlib import suppress
from math import inf, isfinite
from typing import Any, Final

import trio
from trio.lowlevel import Task

from tremula.private_names import of_trio
from tremula.runtime.tasks.callables import is_async, resolve
from tremula.workflows.runtimes.base import LoopEvent, LoopRuntime, LoopTimer, Request, RunningStep
from tremula.workflows.runtimes.trio_task_order import TaskOrder

of_trio.check_for_workflows()


_ROUNDS_MAX: Final = 32  # so that a task that polls cannot hold up the scheduler


class _Deadline(LoopTimer):
    """The deadline of a cancel scope. trio's sleeps are such scopes too."""

    def __init__(self, scope: trio.CancelScope) -> None:
        super().__init__(scope.deadline)
        self._scope = scope

    def is_pending(self) -> bool:
        scope = self._scope
        if not of_trio.is_entered(scope) or scope.cancel_called:
            return False
        return scope.deadline == self.due_at

    def has_expired(self) -> bool:
        scope = self._scope
        return scope.cancel_called and scope.deadline == self.due_at <= trio.current_time()

    def fire(self) -> None:
        self._scope.cancel()


class TrioRuntime(LoopRuntime):
    """The clock, tasks and timers of one attempt of a workflow, under trio."""

    cancelled_errors = (trio.Cancelled,)

    def __init__(self, request: Request) -> None:
        super().__init__(request)
        self._supervisor = trio.lowlevel.current_task()
        self._is_stopping = False
        self._nursery: trio.Nursery | None = None
        self._shields: dict[trio.CancelScope, None] = {}
        self._order = TaskOrder(on_blocked=self._find_scopes)
        self._scope = trio.CancelScope(shield=True)  # around the function
        self._deadlines: dict[
            trio.CancelScope, float
        ] = {}  # of the function's scopes, as last seen
        self._clock = trio.lowlevel.current_clock()
        self.is_simulated = hasattr(self._clock, "autojump_threshold")

    def now(self) -> float:
        return self._clock.current_time()

    def current_task(self) -> Task:
        return trio.lowlevel.current_task()

    async def sleep(self, seconds: float) -> None:
        await trio.sleep(seconds)

    async def next_round(self) -> None:
        """Let the function's ready tasks run, for a limited number of rounds."""
        await trio.lowlevel.checkpoint()
        for _ in range(_ROUNDS_MAX):
            if self._order.round_ended is None:
                return
            await self._order.round_ended.wait()
            await trio.lowlevel.checkpoint()  # in which the tasks that it has woken get ready

    def new_event(self) -> LoopEvent:
        return trio.Event()

    async def wait(self, event: LoopEvent, timeout_s: float) -> None:
        with trio.move_on_after(max(0, timeout_s)):
            await event.wait()

    async def wait_for(self, future: Future[Any], time_left_s: Callable[[], float]) -> None:
        done = trio.Event()
        token = trio.lowlevel.current_trio_token()

        def wake(_: Future[Any]) -> None:
            with suppress(trio.RunFinishedError):
                token.run_sync_soon(done.set)

        future.add_done_callback(wake)
        await self.wait(done, time_left_s())
        while not future.done() and (left_s := time_left_s()) > 0:
            await self.wait(done, left_s)

    async def supervise(
        self, main: Callable[[], Coroutine[Any, Any, None]], supervisor: Awaitable[None]
    ) -> None:
        """Run `main` as the root task until `supervisor` ends, and then cancel what is left."""

        async def run_root() -> None:
            self.root = self.current_task()
            with self._scope:
                await self._order.run_root(main())

        failure = None
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            nursery.start_soon(run_root)
            try:
                await supervisor
            except BaseException as error:
                failure = error  # raised below, so that the nursery does not wrap it in a group
            self._is_stopping = True
            if self.root is None or self._order.tasks:
                self._scope.cancel()
            for shield in self._shields:
                shield.shield = False
            nursery.cancel_scope.cancel()  # the helpers; the function has a scope of its own
        self._is_stopping = False
        if failure is not None:
            raise failure

    def start_helper(self, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        assert self._nursery is not None, "the supervisor is running"
        self._nursery.start_soon(work)

    def is_worker_stopping(self) -> bool:
        return self._is_stopping

    async def shield[T](self, work: Coroutine[Any, Any, T]) -> T:
        """Finish `work` even if the function cancels this task."""
        if self._is_stopping or self.current_task() is self._supervisor:
            return await work
        with trio.CancelScope(shield=True) as scope:
            self._shields[scope] = None
            try:
                return await work
            finally:
                del self._shields[scope]
        raise AssertionError("nothing cancels the scope")

    async def shield_repeatable[T](self, work: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """Run work that is safe to repeat, and only after a cancellation again with a shield."""
        try:
            return await work()
        except trio.Cancelled:
            return await self.shield(work())

    async def wait_while_cancelled(self, event: LoopEvent) -> None:
        await self.shield(event.wait())

    async def run_step(self, step: RunningStep) -> Any:
        """A sync function gets a thread, except on the virtual time of a simulation."""
        function = step.function
        if not (self.is_simulated or is_async(function)):
            function = await self.run_in_thread(step)
        with trio.CancelScope(deadline=self.now() + step.time_left_s()) as scope:
            returned = function()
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
        return len(self._order.tasks) == 1

    def set_in_call(self, task: Any, is_in_call: bool) -> None:
        """Note that a task enters or leaves a step, a wait or another call of the run."""
        state = self._order.tasks.get(task)
        if state is not None:
            state.is_in_call = is_in_call
            if is_in_call:
                self._find_scopes(task)

    def _find_scopes(self, task: Task) -> None:
        """Note the deadlines of the cancel scopes that the function has put around a task."""
        for scope in of_trio.scopes_around(task, within=self._scope):
            self._note_deadline(scope)

    def _note_deadline(self, scope: trio.CancelScope) -> None:
        if self._deadlines.get(scope) != scope.deadline:
            self._deadlines[scope] = scope.deadline
            if isfinite(scope.deadline):
                self.add_timer(_Deadline(scope))

    def pending_timers(self) -> list[LoopTimer]:
        for scope in list(self._deadlines):
            if of_trio.is_entered(scope):
                self._note_deadline(scope)  # another task may have moved it
            else:
                del self._deadlines[scope]
        return super().pending_timers()

    def inherited_error(self, task: Any) -> BaseException | None:
        """Return the exception that was being handled when a task was started."""
        state = self._order.tasks.get(task)
        return None if state is None else state.inherited_error

    def all_tasks(self) -> Iterable[Task]:
        return self._order.tasks

    def ancestors(self, task: Any) -> Iterator[Task]:
        while task is not self.root and task.parent_nursery is not None:
            task = task.parent_nursery.parent_task
            yield task
