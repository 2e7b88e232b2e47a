"""A pytest plugin that gives every test a timeout, and ends a hung trio test cleanly.

pytest-timeout raises an exception wherever its signal arrives. In a waiting trio test that is
inside trio's scheduler: no `finally` block runs, child processes stay alive, and later tests in
the same process fail. This plugin cancels the test's tasks first.
"""

import signal
import traceback
from collections.abc import Generator, Iterator
from types import FrameType
from typing import Any, Final

import pytest
import pytest_timeout
import trio

TEST_TIMEOUT_S: Final = 300
SLOW_TEST_TIMEOUT_S: Final = 900
CLEANUP_S: Final = 20.0  # after that, a test that ignores cancellation is interrupted


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Set the default timeouts. A test's own marker and `--timeout` take precedence."""
    if config.getoption("timeout") is not None:
        return
    for item in items:
        if item.get_closest_marker("timeout") is None:
            is_slow = any(map(item.get_closest_marker, ("slow", "full")))
            item.add_marker(pytest.mark.timeout(SLOW_TEST_TIMEOUT_S if is_slow else TEST_TIMEOUT_S))


@pytest.hookimpl(wrapper=True)
def pytest_timeout_set_timer(settings: pytest_timeout.Settings) -> Generator[None, Any, Any]:
    """Put a handler that cancels trio's tasks in front of pytest-timeout's signal handler."""
    result = yield
    interrupt = signal.getsignal(signal.SIGALRM)
    if not callable(interrupt):  # --timeout-method=thread
        return result

    def on_timeout(number: int, frame: FrameType | None) -> None:
        __tracebackhide__ = True
        signal.signal(signal.SIGALRM, interrupt)
        signal.setitimer(signal.ITIMER_REAL, CLEANUP_S, CLEANUP_S)
        if trio.lowlevel.in_trio_run() and not pytest_timeout.is_debugging():
            # When such a callback raises, trio cancels all tasks and waits for them.
            trio.lowlevel.current_trio_token().run_sync_soon(_fail, settings.timeout)
        else:
            interrupt(number, frame)

    signal.signal(signal.SIGALRM, on_timeout)
    return result


def _fail(timeout_s: float) -> None:
    stacks = "".join(_task_stacks(trio.lowlevel.current_root_task()))
    raise TimeoutError(f"the test timed out after {timeout_s:g} s. Its tasks were at:\n{stacks}")


def _task_stacks(task: trio.lowlevel.Task) -> Iterator[str]:
    frames = [
        (frame, line)
        for frame, line in task.iter_await_frames()
        if not frame.f_globals["__name__"].startswith(("trio.", "pytest_trio."))
    ]
    if frames:
        yield f"task {task.name}\n"
        yield from traceback.StackSummary.extract(frames).format()
    for nursery in task.child_nurseries:
        for child in nursery.child_tasks:
            yield from _task_stacks(child)
