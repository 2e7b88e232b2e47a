"""Await a result that is delivered through a callback."""

from __future__ import annotations

from collections.abc import Callable

import trio

Done = Callable[[object], None]
"""A result callback. It is called exactly once, immediately or later."""


async def await_callback(start: Callable[[Done], None]) -> object:
    """Call `start` with a callback, and return the value that the callback receives."""
    finished = trio.Event()
    results: list[object] = []

    def done(result: object) -> None:
        results.append(result)
        finished.set()

    start(done)
    await finished.wait()
    return results[0]
