"""Run the `@on_startup` and `@on_shutdown` callbacks of a process.

The decorators append ("startup" or "shutdown", function) to the global list `CALLBACKS`. If a
start-up callback fails, its error is kept, and the caller may call `start_up` again later. Until
it succeeds, the later callbacks wait, and no hook or job may run.
"""

from collections.abc import Callable

from tremula.runtime.api.decorators import CALLBACKS, OVERLAPPING
from tremula.runtime.calls.failures import failure_of
from tremula.runtime.tasks.callables import is_async
from tremula.runtime.tasks.wrong_loop import needs_other_loop

Callback = Callable[[], object]
RunCallback = Callable[[Callback], object]
"""Runs a callback to its end, in the right thread or event loop."""


class CallbackFailed(Exception):
    """Names the callback. Its own exception is the cause."""


class Callbacks:
    """Each start-up callback succeeds once. Until then, all other code waits."""

    def __init__(self) -> None:
        self.errors: dict[Callback, CallbackFailed] = {}  # of the pending start-up callbacks
        self._succeeded: set[int] = set()  # positions in CALLBACKS

    @property
    def error(self) -> CallbackFailed | None:
        """The start-up error that keeps the functions from running, if any."""
        return next(iter(self.errors.values()), None)

    def start_up(self, call: RunCallback) -> None:
        """Run the start-up callbacks that have not succeeded yet, in order."""
        error = None
        for position, (when, function) in enumerate(CALLBACKS):
            if when != "startup" or position in self._succeeded:
                continue
            error = error or _error_of(call, function)
            if error:
                self.errors[function] = error
            else:
                self._succeeded.add(position)
                if self.errors:
                    self.errors.pop(function, None)

    @property
    def before_successor(self) -> list[str]:
        """The names of the shut-down callbacks that may not overlap with the next process."""
        functions = [function for when, function in CALLBACKS if when == "shutdown"]
        return [name_of(each) for each in functions if each not in OVERLAPPING]

    def shut_down(self, call: RunCallback) -> list[CallbackFailed]:
        """Run the shut-down callbacks in reverse order, and return their errors."""
        functions = [function for when, function in CALLBACKS[::-1] if when == "shutdown"]
        errors = [] if self.error else [_error_of(call, each) for each in functions]
        self._succeeded.clear()
        return [error for error in errors if error]


def name_of(function: object) -> str:
    return getattr(function, "__name__", type(function).__name__)


def _error_of(call: RunCallback, function: Callback) -> CallbackFailed | None:
    try:
        call(function)
    except CallbackFailed as failed:
        return failed
    except (Exception, SystemExit) as error:
        reason = failure_of(error).error
        needs_loop = needs_other_loop(error, "trio") or needs_other_loop(error, "asyncio")
        if needs_loop and not is_async(function):
            reason += "; declare it with `async def`"
        named = CallbackFailed(f"callback {name_of(function)} failed: {reason}")
        named.__cause__ = error
        return named
    return None
