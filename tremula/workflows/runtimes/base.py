"""What a workflow needs from the thread or the event loop that it runs on.

The workflow engine is written once, as coroutines, against `Runtime`: a clock, requests, and a way
to run a step. `BlockingRuntime` implements that for sync workflows.

Async workflows need `LoopRuntime`, which exists for asyncio and for trio. Their functions may start
tasks and set timeouts, and a replay has to repeat what those did. So it also lets the scheduler
inspect the function's tasks, and list and fire its timers.
"""

from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from concurrent.futures import Future
from enum import Enum, auto
from functools import partial
from math import inf
from typing import Any, Final, NamedTuple, Protocol

from tremula.workflows.runtimes.step_thread import StepThread
from tremula.workflows.runtimes.turns import Turn

Request = Callable[[str, list[Any]], Any]

_THREAD_POLL_S: Final = 0.02


class StepStopped(Exception):
    """An async step was cancelled together with its run."""

    def __str__(self) -> str:
        return "the run was cancelled"


class RunningStep:
    """One attempt of a step, which can be asked to stop."""

    def __init__(self, function: Callable[[], Any], timeout_ms: int | None) -> None:
        self.function = function
        self.timeout_s = None if timeout_ms is None else timeout_ms / 1000
        self.should_stop = False
        self.cancel: Callable[[], object] | None = None  # while an async function runs
        self.turn = Turn()  # of a sync function
        self.thread: StepThread | None = None
        self.is_cooperative = False  # it checks `current_step().cancelled`

    @property
    def is_async(self) -> bool:
        """Whether its code is being awaited, also if a sync function has returned that code."""
        return self.cancel is not None

    def stop(self) -> None:
        """Cancel an async function. A sync one can only notice `should_stop`."""
        if not self.should_stop and self.cancel is not None:
            self.cancel()
        self.should_stop = True

    def time_left_s(self) -> float:
        """Return how much of its timeout the sync function has left."""
        return inf if self.timeout_s is None else self.timeout_s - self.turn.counted_s

    def error_for_early_end(self) -> Exception:
        """Return the error of an attempt that was stopped or has timed out."""
        if self.should_stop:
            return StepStopped()
        self.should_stop = True
        return TimeoutError(f"the step did not end within its timeout of {self.timeout_s:g} s")


class Dropped(NamedTuple):
    """Exceptions that have ended their tasks, and were never raised in a task that waited."""

    errors: list[BaseException]
    raised_instead: BaseException | None  # by their `gather`, unless that was cancelled


class Runtime(ABC):
    """The event loop or thread in which one attempt of a run executes."""

    cancelled_errors: tuple[type[BaseException], ...] = ()
    """The exceptions that a cancelled task raises."""
    is_simulated = False
    """Whether its time is virtual. Sync steps then run one after another, and need no turns."""

    def __init__(self, request: Request) -> None:
        self._request = request
        self.root: Any = None  # the function's own task, on an event loop

    @abstractmethod
    def now(self) -> float:
        """Return the monotonic time in seconds."""

    @abstractmethod
    def current_task(self) -> Any: ...

    @abstractmethod
    async def sleep(self, seconds: float) -> None: ...

    @abstractmethod
    async def run_step(self, step: RunningStep) -> Any:
        """Call a step's function, and return its result."""

    @abstractmethod
    async def wait_for(self, future: Future[Any], time_left_s: Callable[[], float]) -> None:
        """Wait for a future that is running, or until no time is left. That time may grow."""

    async def run_in_thread(self, step: RunningStep) -> Callable[[], Any]:
        """Call a sync step under its timeout. Return a function that repeats its outcome."""
        step.thread = StepThread(partial(step.turn.run, step.function))
        await self.wait_for(step.thread.ended, step.time_left_s)
        if not step.thread.ended.done():
            raise step.error_for_early_end()
        return step.thread.ended.result

    @abstractmethod
    def start_helper(self, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Start short background work. An event loop cancels it when the supervisor ends."""

    async def join(self, thread: StepThread, timeout_s: float) -> None:
        """Wait for the end of a sync step, or return at the timeout."""
        deadline = self.now() + timeout_s
        while not thread.ended.done() and self.now() < deadline:
            await self.sleep(_THREAD_POLL_S)

    async def request(self, name: str, args: list[Any]) -> Any:
        return await self._request(name, args)

    async def shield[T](self, work: Coroutine[Any, Any, T]) -> T:
        """Finish `work` even if the function cancels this task, which its next await notices."""
        return await work

    async def shield_repeatable[T](self, work: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """Like `shield`, but cheaper: only a cancellation starts `work` again, shielded."""
        return await work()

    def is_worker_stopping(self) -> bool:
        """Check whether the worker, as opposed to the function, has cancelled the attempt."""
        return False

    def has_timeout(self) -> bool:
        """Check whether a timer of the function may cancel the current task."""
        return False

    def inherited_error(self, task: Any) -> BaseException | None:
        """Return the exception that a task was started to handle, as by a `gather` in `except`."""
        return None

    def all_tasks(self) -> Iterable[Any]:
        """Return the function's tasks, and perhaps others."""
        return ()

    def ancestors(self, task: Any) -> Iterable[Any]:
        """Return the tasks that wait for a task, directly or through others."""
        return ()

    def dropped_by(self, waiter: Any) -> Dropped | None:
        """Return the exceptions that a task, or one of its `ancestors`, has not passed on."""
        return None


class LoopEvent(Protocol):
    """The common interface of trio's and asyncio's events."""

    def set(self) -> None: ...
    def is_set(self) -> bool: ...
    async def wait(self) -> object: ...


class TaskRole(Enum):
    """A task's relation to the workflow function."""

    AWAITED = auto()
    BACKGROUND = auto()  # nothing awaits it at the moment
    ORPHAN = auto()  # its `gather` has raised the exception of a sibling


class Branch(NamedTuple):
    """The outermost task around an orphan, and the error with which its `gather` has left it."""

    task: Any
    error: BaseException | None


class LoopTimer(ABC):
    """A timer of the event loop that the function has set outside of its steps."""

    def __init__(self, due_at: float) -> None:
        self.due_at = due_at

    @abstractmethod
    def is_pending(self) -> bool:
        """Check that it has neither fired nor been cancelled."""

    @abstractmethod
    def has_expired(self) -> bool:
        """Check whether it has fired."""

    @abstractmethod
    def fire(self) -> None:
        """Act as if its time had come."""


class LoopRuntime(Runtime):
    """An event loop, on which the function can start tasks.

    The function gets a task of its own, `root`. The worker's task supervises it, so a cancellation
    by the worker is never mistaken for one by the function's own timeouts and task groups.
    """

    def __init__(self, request: Request) -> None:
        super().__init__(request)
        self.on_timer: list[Callable[[LoopTimer], None]] = []
        self.has_set_timer = False
        self._timers: list[LoopTimer] = []

    @abstractmethod
    async def supervise(
        self, main: Callable[[], Coroutine[Any, Any, None]], supervisor: Awaitable[None]
    ) -> None:
        """Run `main` in the root task. If `supervisor` ends first, cancel it and wait for it."""

    @abstractmethod
    def new_event(self) -> LoopEvent: ...

    @abstractmethod
    async def wait(self, event: LoopEvent, timeout_s: float) -> None:
        """Wait for an event, or return at the timeout."""

    @abstractmethod
    def is_cancel_pending(self) -> bool:
        """Check whether the current task will be cancelled at its next await."""

    @abstractmethod
    async def wait_while_cancelled(self, event: LoopEvent) -> None:
        """Wait for an event in a task that is handling its cancellation."""

    def defer_cancellation(self) -> None:
        """Repeat the cancellation that this task has caught at its next await, as trio does."""

    def add_timer(self, timer: LoopTimer) -> None:
        self.has_set_timer = True
        self._timers.append(timer)
        for callback in self.on_timer:
            callback(timer)

    def pending_timers(self) -> list[LoopTimer]:
        self._timers = [timer for timer in self._timers if timer.is_pending()]
        return list(self._timers)

    def next_timer(self) -> float | None:
        """Return when the first timer is due."""
        return min((timer.due_at for timer in self.pending_timers()), default=None)

    async def next_round(self) -> None:
        """Let each of the function's tasks that is ready run once."""
        await self.sleep(0)

    def set_in_call(self, task: Any, is_in_call: bool) -> None:
        """Note that a task enters or leaves a call of the run."""

    def is_root_alone(self) -> bool:
        """Check whether the function certainly has no other tasks."""
        return False

    # Only asyncio lets a task outlive the code that waits for it.

    def role_of(self, task: Any) -> TaskRole:
        return TaskRole.AWAITED

    def branch_of(self, orphan: Any) -> Branch:
        return Branch(orphan, None)

    def may_discard_result(self, task: Any) -> bool:
        """Check whether a task is only a call, whose result goes to a cancelled waiter."""
        return False

    def intercept_gathers(self, task: Any, hold: Callable[[Callable[[], None]], None]) -> None:
        """If a `gather` around a task fails, pass `hold` the function that lets it raise."""

    def cancel(self, task: Any) -> None:
        """Cancel a task that the function has left behind, and the rest of its branch."""

    def raise_in_root(self, error: BaseException) -> None:
        """Raise an error in the function, which is blocked on something that has ended with it."""

    def discard_result(self, task: Any) -> None:
        """Keep the loop from reporting the exception with which a task is about to unwind."""
