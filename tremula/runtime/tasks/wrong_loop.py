"""Recognize the errors of code that is awaited on another event loop than it needs.

Neither trio nor asyncio has an exception type for that, so this module knows how their messages
begin. A message that only quotes one of them, as from another service, is an ordinary error.
"""

from typing import Final

from tremula.lazy_imports import trio
from tremula.runtime.project import Loop

_MESSAGES: Final[dict[Loop, tuple[str, ...]]] = {
    "asyncio": (
        "must be called from async context",
        "'RunContext' object has no attribute",  # from a nursery
        "Cannot be used outside of a run context",
        "this thread wasn't created by Trio",
        "Task got bad yield",
        "only trio has cancel scopes",
        # Blocking calls that refuse to block asyncio:
        "asyncio.run() cannot be called from a running event loop",
        "You cannot call this from an async context",
    ),
    "trio": (
        "no running event loop",
        "There is no current event loop",
        "'NoneType' object has no attribute 'create_future'",  # from a queue, an event or a lock
        "Timeout context manager should be used inside a task",
        "trio.run received unrecognized yield",
    ),
}
"""By the loop under which they occur."""


class WrongLoop(RuntimeError):
    """A function needs the other event loop. A retry would only repeat its side effects."""

    loop: Loop  # on which it ran


def needs_other_loop(error: BaseException, loop: Loop) -> bool:
    """Return whether an error shows that its code cannot run under a loop."""
    message = error.args[0] if error.args else None
    return type(message) is str and message.startswith(_MESSAGES[loop])


def wrong_loop_behind(error: BaseException | None) -> WrongLoop | None:
    """Explain an error, also inside a group, if the running event loop has caused it."""
    if isinstance(error, WrongLoop):
        return error
    if isinstance(error, BaseExceptionGroup):
        return next(filter(None, map(wrong_loop_behind, error.exceptions)), None)
    for loop in _MESSAGES:
        if error is not None and needs_other_loop(error, loop) and loop == _running_loop():
            other = "trio" if loop == "asyncio" else "asyncio"
            explained = WrongLoop(
                f'it ran under {loop}: add loop="{other}" to its decorator, or set that in [hooks]'
                f" or TREMULA_LOOP, and use no {loop} in it ({type(error).__name__}: {error})"
            )
            explained.loop = loop
            explained.__cause__ = error
            return explained.with_traceback(error.__traceback__)
    return None


def _running_loop() -> Loop:
    return "trio" if trio.lowlevel.in_trio_task() else "asyncio"
