"""Await a result that is delivered through a callback."""

from __future__ import annotations

from collections.abc import Callable

import trio

Done = Callable[[object], None]
"""A result callback. It is called exactly once, immediately or later."""


class CallbackResult:
    """The result of work that was started with `set` as its callback."""

    def __init__(self) -> None:
        self._finished = trio.Event()
        self._result: object = None

    def set(self, result: object) -> None:
        self._result = result
        self._finished.set()

    async def wait(self) -> object:
        await self._finished.wait()
        return self._result


async def await_callback(start: Callable[[Done], None]) -> object:
    """Call `start` with a callback, and return the value that the callback receives."""
    result = CallbackResult()
    start(result.set)
    return await result.wait()
