"""Await a result that is delivered through a callback."""

from __future__ import annotations

from collections.abc import Callable

from tremula.lazy_imports import trio

Done = Callable[[object], None]
"""A result callback. It is called exactly once, immediately or later."""


class CallbackResult[T]:
    """The result of work that was started with `set` as its callback."""

    def __init__(self) -> None:
        self._finished = trio.Event()

    def set(self, result: T) -> None:
        self._result = result
        self._finished.set()

    async def wait(self) -> T:
        await self._finished.wait()
        return self._result


async def await_callback(start: Callable[[Done], None]) -> object:
    """Call `start` with a callback, and return the value that the callback receives."""
    result: CallbackResult[object] = CallbackResult()
    start(result.set)
    return await result.wait()
