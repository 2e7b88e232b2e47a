"""Poll for a condition with a deadline. Tests use this instead of sleeping or their own loops.

    await until(lambda: node.is_leader)
    status = await until(fetch_status, "the node responds")  # the condition may be async
    until_sync(lambda: path.exists())

Both functions return the condition's first true value. To show that something does not happen,
wait for a later event that would follow it, and then check.
"""

import inspect
import time
from collections.abc import Awaitable, Callable
from typing import Final

import trio

TIMEOUT_S: Final = 90.0
"""The deadline for anything that a test expects to happen. It only ends waits that would hang, so
it is long enough for a busy machine. Use it for sockets, threads and subprocesses too."""

POLL_S_MIN: Final = 0.001
POLL_S_MAX: Final = 0.02

Description = str | Callable[[], str]
"""What is awaited. A function is called only after a timeout, so it can include recent logs."""


async def until[T](
    condition: Callable[[], Awaitable[T | None] | T | None],
    description: Description = "",
    *,
    timeout_s: float = TIMEOUT_S,
) -> T:
    """Poll `condition` until it returns a true value, or fail with an AssertionError.

    The deadline is on trio's clock: real time, unless the test uses a mock clock.
    """
    __tracebackhide__ = True
    started = trio.current_time()
    last: object = "nothing (its first call did not finish)"
    with trio.move_on_after(timeout_s):
        while True:
            value = condition()
            if inspect.isawaitable(value):
                value = await value
            if value:
                return value
            last = repr(value)
            await trio.sleep(_poll_interval_s(trio.current_time() - started))
    raise AssertionError(_timeout_message(condition, description, timeout_s, last))


def until_sync[T](
    condition: Callable[[], T | None],
    description: Description = "",
    *,
    timeout_s: float = TIMEOUT_S,
) -> T:
    """Like `until`, but block the calling thread."""
    __tracebackhide__ = True
    started = time.monotonic()
    while not (value := condition()):
        waited_s = time.monotonic() - started
        if waited_s > timeout_s:
            raise AssertionError(_timeout_message(condition, description, timeout_s, repr(value)))
        time.sleep(_poll_interval_s(waited_s))
    assert not inspect.isawaitable(value), "the condition is async: use `await until(...)`"
    return value


def _poll_interval_s(waited_s: float) -> float:
    """Poll often at first, so that short waits stay short and long waits stay cheap."""
    return min(max(waited_s / 10, POLL_S_MIN), POLL_S_MAX)


def _timeout_message(
    condition: Callable[[], object], description: Description, timeout_s: float, last: object
) -> str:
    awaited = description() if callable(description) else description or _source(condition)
    return f"timed out after {timeout_s:g} s waiting for: {awaited}\nThe condition returned {last}."


def _source(condition: Callable[[], object]) -> str:
    try:
        return inspect.getsource(condition).strip()
    except OSError, TypeError:  # a built-in or a partial has no source
        return repr(condition)
