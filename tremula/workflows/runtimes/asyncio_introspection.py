"""Find out how asyncio tasks wait for each other, and which timers they have set.

asyncio has no public interface for that, so this module reads private attributes. Where one is
missing, as the timers are under uvloop, it finds nothing.
"""

from __future__ import annotations

import asyncio
import gc
import inspect
from collections.abc import Iterator
from contextvars import ContextVar
from functools import partial
from typing import Any


def waiters_of(future: asyncio.Future[Any]) -> Iterator[asyncio.Future[Any]]:
    """Yield the tasks and futures that the end of a task or future would advance."""
    for callback, _ in getattr(future, "_callbacks", None) or ():
        for candidate in _referenced_by(callback):
            if isinstance(candidate, asyncio.Future) and candidate is not future:
                yield candidate


def _referenced_by(callback: Any) -> list[object]:
    owner = getattr(callback, "__self__", None)
    if isinstance(owner, asyncio.TaskGroup):
        return [getattr(owner, "_parent_task", None)]
    if owner is not None:  # a task that awaits it
        return [owner]
    if isinstance(callback, partial):  # `wait_for` of Python 3.11
        return list(callback.args)
    if getattr(callback, "__module__", None) == "asyncio.tasks":  # `gather`, `wait` and `shield`
        cells = zip(callback.__code__.co_freevars, callback.__closure__ or (), strict=True)
        return [cell.cell_contents for name, cell in cells if name in ("outer", "waiter")]
    return []


def is_failed_gather(future: asyncio.Future[Any]) -> bool:
    """Check whether a waiter is a `gather` that has ended before all of its children."""
    return future.done() and hasattr(future, "_children")


def blocker_of(task: asyncio.Future[Any]) -> asyncio.Future[Any] | None:
    """Return the plain future that a task waits for, directly or through other tasks."""
    blocker: asyncio.Future[Any] | None = task
    while isinstance(blocker, asyncio.Task):
        blocker = getattr(blocker, "_fut_waiter", None)
    return None if blocker is None or blocker.done() else blocker


def is_handling_exception(task: asyncio.Future[Any]) -> bool:
    """Check whether a task is blocked inside an `except` or `finally` block with an exception."""
    coroutine = task.get_coro() if isinstance(task, asyncio.Task) else None
    while inspect.iscoroutine(coroutine):
        # A suspended coroutine refers to that exception last, after its variables and its stack.
        if isinstance(gc.get_referents(coroutine)[-1], BaseException):
            return True
        coroutine = coroutine.cr_await
    return False


def timers(variable: ContextVar[Any], value: object) -> Iterator[float]:
    """Yield the times of the timers that were set while a context variable had this value."""
    for timer in getattr(asyncio.get_running_loop(), "_scheduled", ()):
        if not timer.cancelled() and timer._context.get(variable) is value:
            yield timer.when()
