"""Observe the timers that a workflow function sets on an asyncio loop.

A run that is suspended inside `asyncio.timeout` must wake when that expires, and its replay must
not wait for it again. So the scheduler needs to know each timer, and to fire it early.

No loop lists its timers publicly, and uvloop does not list them at all. So this wraps the two
methods that set one, and the clock from which a function may compute a deadline.
Calls from other code pass through.
"""

import asyncio
import sys
from collections.abc import Callable
from contextvars import Context, ContextVar, copy_context
from functools import partial
from typing import Any, Final

from tremula.workflows.runtimes.base import LoopTimer
from tremula.workflows.runtimes.loop_clock import check_reader

OBSERVER: Final[ContextVar[Callable[[LoopTimer], None] | None]] = ContextVar(
    "observer", default=None
)
"""Gets the timers that are set in this context."""


def observe(loop: Any) -> None:
    """Make a loop report its timers to OBSERVER from now on."""
    if hasattr(loop, "tremula_observes_timers"):
        return
    loop.call_at = _observed_call_at(loop.call_at)
    loop.call_later = _observed_call_later(loop.call_later, loop)
    loop.time = _observed_time(loop.time)
    loop.tremula_observes_timers = True


def _observed_time(original: Callable[[], float]) -> Callable[[], float]:
    def time() -> float:
        if OBSERVER.get() is not None:
            check_reader(sys._getframe(1), "loop.time()", "asyncio.timeout")
        return original()

    return time


def _observed_call_at(original: Callable[..., Any]) -> Callable[..., Any]:
    def call_at(when: float, callback: Any, *args: Any, context: Context | None = None) -> Any:
        observer = OBSERVER.get()
        if observer is None:
            return original(when, callback, *args, context=context)
        timer = _LoopTimer(original, when, partial(callback, *args), context or copy_context())
        observer(timer)
        return timer.handle

    return call_at


def _observed_call_later(original: Callable[..., Any], loop: Any) -> Callable[..., Any]:
    def call_later(delay: float, callback: Any, *args: Any, context: Context | None = None) -> Any:
        if OBSERVER.get() is None:
            return original(delay, callback, *args, context=context)
        return loop.call_at(loop.time() + delay, callback, *args, context=context)

    return call_later


class _LoopTimer(LoopTimer):
    def __init__(
        self,
        call_at: Callable[..., asyncio.TimerHandle],
        due_at: float,
        callback: Callable[[], object],
        context: Context,
    ) -> None:
        super().__init__(due_at)
        self._callback = callback
        self._context = context
        self._has_fired = False
        # In an empty context, because uvloop's `call_at` uses `call_later`.
        self.handle = Context().run(partial(call_at, due_at, self._run, context=context))

    def is_pending(self) -> bool:
        return not (self._has_fired or self.handle.cancelled())

    def has_expired(self) -> bool:
        return self._has_fired

    def fire(self) -> None:
        asyncio.get_running_loop().call_soon(self._run, context=self._context)

    def _run(self) -> None:
        if self.is_pending():
            self._has_fired = True
            self._callback()
