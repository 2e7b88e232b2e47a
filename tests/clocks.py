"""A pytest plugin that keeps the outcome of trio tests independent of the machine's speed.

A test uses one of three clocks:

- `autojump_clock` (a fixture) if everything runs in the test's own trio loop. This clock jumps as
  soon as all tasks wait, so a deadline would pass at once during a wait for a thread, a socket or
  a process. A test that combines them fails.
- The idle clock (`pytest.mark.idle_clock`) if both ends of real sockets are in the test's loop.
  Short timeouts then never expire because the machine is busy.
- The real clock if other processes or threads take part. Deadlines must be generous there.
"""

import inspect
import math
import time
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any

import pytest
import trio
from trio.abc import Clock, Instrument
from trio.testing import MockClock


class IdleClock(Clock, Instrument):
    """A clock that advances only while the loop waits, and no further than its next deadline."""

    def __init__(self) -> None:
        self._now = 0.0
        self._wait_started = 0.0

    def start_clock(self) -> None:
        pass

    def current_time(self) -> float:
        self._now += 1e-6  # so that a loop that never waits still reaches its deadline
        return self._now

    def deadline_to_sleep_time(self, deadline: float) -> float:
        return deadline - self._now

    def before_io_wait(self, timeout: float) -> None:
        self._wait_started = time.monotonic()

    def after_io_wait(self, timeout: float) -> None:
        self._now += min(timeout, time.monotonic() - self._wait_started)


class RealWaitDetector(Instrument):
    """Records the tasks that wait for a thread or a file descriptor while the clock can jump."""

    def __init__(self, clock: MockClock) -> None:
        self._clock = clock
        self.tasks: set[str] = set()

    def after_task_step(self, task: trio.lowlevel.Task) -> None:
        if self._clock.autojump_threshold == math.inf or task.name.startswith("<TrioToken"):
            return
        calls = {frame.f_code.co_name for frame, _ in task.iter_await_frames()}
        if calls & {"to_thread_run_sync", "wait_readable", "wait_writable"}:
            self.tasks.add(task.name)


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "idle_clock: run on a clock that stops while tasks run")


def pytest_itemcollected(item: pytest.Item) -> None:
    """Make pytest-trio run every async test through `_run_test`."""
    if isinstance(item, pytest.Function) and inspect.iscoroutinefunction(item.function):
        use_idle_clock = item.get_closest_marker("idle_clock") is not None
        item.add_marker(pytest.mark.trio(run=partial(_run_test, use_idle_clock)))


def _run_test(
    use_idle_clock: bool,
    test: Callable[[], Awaitable[Any]],
    *,
    clock: Clock | None,
    instruments: Sequence[Instrument],
) -> Any:
    __tracebackhide__ = True
    if not isinstance(clock, MockClock):
        if clock is None and use_idle_clock:
            clock = IdleClock()
            instruments = [*instruments, clock]
        return trio.run(test, clock=clock, instruments=instruments)
    detector = RealWaitDetector(clock)
    try:
        return trio.run(test, clock=clock, instruments=[*instruments, detector])
    finally:
        assert not detector.tasks, (
            f"{sorted(detector.tasks)} waited for a thread, a socket or a process while the mock "
            "clock could jump. Do the work inline, or use another clock (see tests/clocks.py)."
        )
