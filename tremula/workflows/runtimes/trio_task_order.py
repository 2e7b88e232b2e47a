"""Run the tasks of a trio workflow in a fixed order.

trio shuffles the tasks that are ready. In a replay, another one could then get a lock or an item
of a channel, and pass it to a recorded step. So tasks that resume in the function's own code wait
for a round, and take their turns in the order of their creation.

A trio instrument sees each task that the function starts, and wraps its coroutine in `_drive`. Each
time the task resumes, `_drive` waits for its turn, runs it up to its next await, and passes the
turn on. A round ends when all tasks that were ready at its start have had a turn.
"""

import itertools
import sys
import types
from collections.abc import Callable, Coroutine, Generator
from contextvars import ContextVar
from dataclasses import dataclass
from functools import cache, wraps
from typing import Any, Final

import trio
from trio.lowlevel import Abort, Task

from tremula.workflows.runtimes.loop_clock import check_reader

_ORDER: Final[ContextVar[TaskOrder]] = ContextVar("task_order")


@dataclass(slots=True)
class TaskState:
    """The state of one task of the function."""

    number: int
    inherited_error: BaseException | None  # that was being handled when it was started
    is_in_call: bool = False  # so the scheduler decides when it resumes


class TaskOrder:
    """The tasks of one call of a workflow function."""

    def __init__(self, on_blocked: Callable[[Task], None]) -> None:
        self._on_blocked = on_blocked  # in the function's own code
        self.tasks: dict[Task, TaskState] = {}
        self.round_ended: trio.Event | None = None  # while any task is ready
        self._numbers = itertools.count()
        self._ready: list[Task] = []  # for the next round
        self._round: list[Task] = []  # the rest of this one, in reverse

    async def run_root(self, coroutine: Coroutine[Any, Any, None]) -> None:
        """Run the function in this task, and take charge of the tasks that it starts."""
        trio.lowlevel.add_instrument(_SPAWN_WATCHER)  # it ignores all other tasks
        _watch_clock()
        _ORDER.set(self)
        task = trio.lowlevel.current_task()
        self.tasks[task] = TaskState(next(self._numbers), inherited_error=None)
        await self._drive(task, coroutine)

    def adopt(self, task: Task) -> None:
        """Take charge of a new task, unless a step or a library's own nursery has it."""
        starter = self.tasks.get(trio.lowlevel.current_task())
        if starter is None or starter.is_in_call or task.parent_nursery is None:
            return
        if task.parent_nursery.parent_task not in self.tasks:
            return
        handled = starter.inherited_error if sys.exception() is None else sys.exception()
        self.tasks[task] = TaskState(next(self._numbers), handled)

        async def run(coroutine: Coroutine[Any, Any, Any]) -> None:
            await self._drive(task, coroutine)

        task.coro = run(task.coro)  # type: ignore[assignment]

    @types.coroutine
    def _drive(self, task: Task, coroutine: Coroutine[Any, Any, Any]) -> Generator[Any, Any]:
        """Await a coroutine, and wait for the task's turn whenever it resumes. Hot path."""
        state = self.tasks[task]
        resume: Callable[[Any], Any] = coroutine.send
        value: Any = None
        while True:
            needs_turn = not state.is_in_call and len(self.tasks) > 1
            if needs_turn:
                yield from self._wait_for_turn(task).__await__()
            try:
                trap = resume(value)
            except BaseException as end:
                del self.tasks[task]
                if isinstance(end, StopIteration):
                    return
                raise
            finally:
                if needs_turn:
                    self._pass_turn()
            if not state.is_in_call:
                self._on_blocked(task)
            try:
                value = yield trap
                resume = coroutine.send
            except BaseException as error:
                value = error
                resume = coroutine.throw

    async def _wait_for_turn(self, task: Task) -> None:
        self._ready.append(task)
        if self.round_ended is None:
            self.round_ended = trio.Event()
        else:
            await _block()
            if self._round:
                return
        # There is no round, so this task starts one, once the others that are ready have joined.
        await trio.lowlevel.cancel_shielded_checkpoint()
        self._round = sorted(self._ready, key=lambda each: -self.tasks[each].number)
        self._ready = []
        if self._round[-1] is not task:
            trio.lowlevel.reschedule(self._round[-1])
            await _block()

    def _pass_turn(self) -> None:
        self._round.pop()
        if self._round:
            trio.lowlevel.reschedule(self._round[-1])
            return
        assert self.round_ended is not None, "a round was running"
        self.round_ended.set()
        self.round_ended = None
        if self._ready:
            self.round_ended = trio.Event()
            trio.lowlevel.reschedule(self._ready[0])


@cache
def _watch_clock() -> None:
    """Wrap `trio.current_time` to refuse workflows that read it, because replays get other times.

    The clock of a running loop cannot be replaced, so this replaces the function.
    """
    original = trio.current_time

    @wraps(original)
    def current_time() -> float:
        """Return Trio's time, unless a workflow function reads it. Hot path."""
        order = _ORDER.get(None)
        if order is not None and trio.lowlevel.in_trio_task():
            state = order.tasks.get(trio.lowlevel.current_task())
            if state is not None and not state.is_in_call:
                check_reader(sys._getframe(1), "trio.current_time()", "trio.move_on_after")
        return original()

    trio.current_time = current_time


async def _block() -> None:
    await trio.lowlevel.wait_task_rescheduled(lambda _: Abort.FAILED)


class _SpawnWatcher(trio.abc.Instrument):
    def task_spawned(self, task: Task) -> None:
        order = task.context.get(_ORDER)
        if order is not None:
            order.adopt(task)


_SPAWN_WATCHER: Final = _SpawnWatcher()
