"""Run trio on virtual time, with a seeded task order and hosts that can stall.

A task belongs to the host named in its context. A blocking call such as fsync can take virtual
time: the clock runs ahead for the rest of the step, and the host's tasks then wait until real
virtual time catches up. A frozen host (SIGSTOP) is a longer stall.

This is the only file that uses trio's private settings. tests/simulation/node/test_canary.py names
the trio version that it was written for.
"""

import heapq
from collections import deque
from collections.abc import Awaitable, Callable, Iterator, MutableSequence
from contextlib import contextmanager
from contextvars import ContextVar
from math import inf
from random import Random
from typing import Any

import trio
import trio._core._run as trio_run
from trio.testing import MockClock

from tremula.private_names import of_trio
from tremula.runtime.calls import tracebacks

of_trio.check_for_simulator(MockClock())


_HOST: ContextVar[str] = ContextVar("host", default="")


@contextmanager
def as_library(name: str | None) -> Iterator[None]:
    """Hide the current trio task from code that would run in another thread in production."""
    task = trio_run.GLOBAL_RUN_CONTEXT.task
    del trio_run.GLOBAL_RUN_CONTEXT.task
    library = trio_run.sniffio_library  # type: ignore[attr-defined]
    library.name = name
    try:
        yield
    finally:
        trio_run.GLOBAL_RUN_CONTEXT.task = task
        library.name = "trio"


class _RunQueue(deque[trio.lowlevel.Task]):
    """The run queue, which holds back the tasks of stalled hosts."""

    def __init__(self) -> None:
        super().__init__()
        self.stalled: dict[str, list[trio.lowlevel.Task]] = {}
        self.on_wake: Callable[[str], None] | None = None  # gets the host of each task

    def append(self, task: trio.lowlevel.Task) -> None:
        if self.on_wake is not None:
            self.on_wake(task.context.get(_HOST, ""))
        if self.stalled:
            kept = self.stalled.get(task.context.get(_HOST, ""))
            if kept is not None:
                kept.append(task)
                return
        super().append(task)


class _TaskShuffler(Random):
    """The seeded task order, which also exposes the batch that trio has taken from the queue."""

    def __init__(self) -> None:
        super().__init__()
        self.batch: MutableSequence[trio.lowlevel.Task] = []  # trio pops each task as it runs it

    def shuffle(self, batch: Any) -> None:
        self.batch = batch
        super().shuffle(batch)


class _Deadlines(trio_run.Deadlines):
    """trio's deadlines, and one alarm that wakes its task without a cancellation.

    A third of all task steps wait for the next timer, and a cancel scope costs more than the step.
    """

    def __init__(self) -> None:
        super().__init__()
        self.is_expiring = False
        self._alarm_at = inf
        self._sleeper: trio.lowlevel.Task | None = None

    async def sleep_until(self, deadline: float) -> None:
        """Wait until the deadline, or until `wake` is called."""
        self._alarm_at, self._sleeper = deadline, trio.lowlevel.current_task()
        await trio.lowlevel.wait_task_rescheduled(self._abort)

    def wake(self) -> None:
        if self._sleeper is not None:
            trio.lowlevel.reschedule(self._sleeper)
            self._alarm_at, self._sleeper = inf, None

    def _abort(self, raise_cancel: object) -> trio.lowlevel.Abort:
        self._alarm_at, self._sleeper = inf, None
        return trio.lowlevel.Abort.SUCCEEDED

    def next_deadline(self) -> float:
        return min(super().next_deadline(), self._alarm_at)

    def expire(self, now: float) -> bool:
        if self._alarm_at <= now:
            self.wake()
        self.is_expiring = True
        has_expired = super().expire(now)
        self.is_expiring = False
        return has_expired


class VirtualLock:
    """Replaces a `threading.Lock`. A simulated thread runs ahead of the clock and releases the lock
    in the future, so the next holder is charged the time until then."""

    def __init__(self, spend: Callable[[float], None]) -> None:
        self._spend = spend
        self._free_at = -inf

    def acquire(self, blocking: bool = True) -> bool:
        wait_s = self._free_at - trio.current_time()
        if wait_s > 0 and blocking:
            self._spend(wait_s)
        return blocking or wait_s <= 0

    def release(self) -> None:
        self._free_at = trio.current_time()

    def __enter__(self) -> None:
        self.acquire()

    def __exit__(self, *exception: object) -> None:
        self.release()


class Scheduler(trio.abc.Instrument):
    """Virtual time, timers and stalls for a simulated world."""

    def __init__(self) -> None:
        self._ahead_s = 0.0  # virtual time spent in the current step
        self._clock = MockClock(autojump_threshold=0)
        self._clock.current_time = self._now  # type: ignore[method-assign]
        self._clock._autojump = self._jump  # type: ignore[method-assign]
        self._queue = _RunQueue()
        self._shuffler = _TaskShuffler()
        self._until: dict[str, float] = {}  # host -> when its stall ends
        self._stalls: dict[str, tuple[float, float]] = {}  # host -> its last unbroken stall
        self._busy_until: dict[str, float] = {}  # host -> the time that its last step has reached
        self._timers: list[tuple[float, int, Callable[[], None]]] = []
        self._timers_made = 0
        self._timers_late_s: dict[str, float] = {}  # by host
        self._deadlines = _Deadlines()

    def _now(self) -> float:
        return self._clock._virtual_base + self._ahead_s

    def _jump(self) -> None:
        """Jump to the next deadline, without computing trio's expensive statistics."""
        seconds = self._deadlines.next_deadline() - self._now()
        if 0 < seconds < inf:
            self._clock.jump(seconds)
            self._deadlines.expire(self._now())  # saves an empty turn of the run loop

    def run[T](self, seed: int, main: Callable[[], Awaitable[T]]) -> T:
        """Run `main` on a clock that jumps to the next deadline as soon as every task waits."""

        async def begin() -> T:
            runner = trio_run.GLOBAL_RUN_CONTEXT.runner
            self._queue.extend(runner.runq)
            runner.runq = self._queue
            runner.deadlines = self._deadlines  # trio has set none yet
            trio.lowlevel.spawn_system_task(self._run_timers)
            return await main()

        was = trio_run._ALLOW_DETERMINISTIC_SCHEDULING, trio_run._r
        trio_run._ALLOW_DETERMINISTIC_SCHEDULING = True  # type: ignore[misc]
        trio_run._r = self._shuffler
        self._shuffler.seed(seed)
        tracebacks.shows_folders = False
        try:
            return trio.run(begin, clock=self._clock, instruments=[self])
        finally:
            tracebacks.shows_folders = True
            trio_run._ALLOW_DETERMINISTIC_SCHEDULING, trio_run._r = was  # type: ignore[misc]

    @contextmanager
    def on_host(self, host: str) -> Iterator[None]:
        """Assign the tasks that start in this block to `host`."""
        token = _HOST.set(host)
        try:
            yield
        finally:
            _HOST.reset(token)

    def after(self, delay_s: float, action: Callable[[], None]) -> None:
        """Call `action` after a delay. It must not raise."""
        self._timers_made += 1
        heapq.heappush(self._timers, (self._now() + delay_s, self._timers_made, action))
        if self._timers[0][1] == self._timers_made:
            self._deadlines.wake()

    # --- stalls ---

    def spend(self, seconds: float) -> None:
        """Charge virtual time to the current step."""
        self._ahead_s += seconds

    def host_time(self, host: str | None = None) -> float:
        """Return the latest time that a host has seen, by default that of the current task.

        `resume` can end a stall before the time that a blocking call has reached. The host's
        messages must not leave before that time, or they would carry timestamps of the future.
        """
        return max(self._now(), self._busy_until.get(host or _HOST.get(), 0.0))

    def run_as_thread[T](self, work: Callable[[], T]) -> tuple[T, float]:
        """Run work as if in a thread. Return its result and the virtual time that it took."""
        before = self._ahead_s
        try:
            return work(), self._ahead_s - before
        finally:
            self._ahead_s = before

    def stall(self, host: str, seconds: float) -> None:
        """Stop all tasks of a host for this long."""
        until = self._now() + seconds
        if until <= self._until.get(host, 0.0):
            return
        self._until[host] = until
        self._stalls[host] = (self._now() - self.stalled_s(host), until)
        self._queue.stalled.setdefault(host, [])
        self.after(seconds, lambda: self._wake(host))

    def delay_timers(self, host: str, seconds: float) -> None:
        """Stall a host for this long whenever a deadline wakes one of its tasks."""
        self._timers_late_s[host] = seconds
        self._queue.on_wake = self._stall_if_late if any(self._timers_late_s.values()) else None

    def _stall_if_late(self, host: str) -> None:
        seconds = self._timers_late_s.get(host)
        if seconds and self._deadlines.is_expiring and host not in self._until:
            self.stall(host, seconds)

    def stalled_s(self, host: str) -> float:
        """Return how long the host has been stalled, if the stall lasts or has just ended."""
        began, until = self._stalls.get(host, (0.0, -1.0))
        return self._now() - began if self._now() <= until + 0.001 else 0.0

    def resume(self, host: str) -> None:
        """End a host's stall now."""
        self._until.pop(host, None)
        for task in self._queue.stalled.pop(host, []):
            self._queue.append(task)

    def _wake(self, host: str) -> None:
        until = self._until.get(host)
        if until is not None and until <= self._now():
            self.resume(host)

    # --- for trio ---

    def after_task_step(self, task: trio.lowlevel.Task) -> None:
        host = task.context.get(_HOST, "") if self._ahead_s else ""
        if host:
            self._busy_until[host] = max(self._now(), self._busy_until.get(host, 0.0))
            ahead_s, self._ahead_s = self._ahead_s, 0.0
            self.stall(host, ahead_s)
            self._hold_runnable_tasks(host)

    def _hold_runnable_tasks(self, host: str) -> None:
        """Include the tasks that are already scheduled in a stall, or their clock would go back."""
        for runnable in (self._shuffler.batch, self._queue):
            for task in [each for each in runnable if each.context.get(_HOST) == host]:
                runnable.remove(task)
                self._queue.stalled[host].append(task)

    async def _run_timers(self) -> None:
        while True:
            now = self._now()
            while self._timers and self._timers[0][0] <= now:
                heapq.heappop(self._timers)[2]()
            await self._deadlines.sleep_until(self._timers[0][0] if self._timers else inf)
