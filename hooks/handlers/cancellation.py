"""Asking an attempt to end, before somebody makes it."""

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

import trio

from hooks.execution.attempt import Attempt


@asynccontextmanager
async def asking(attempt: Attempt, ask: Callable[[], object]) -> AsyncIterator[None]:
    """While an attempt is made: `ask` it to end when somebody wants that. It may take its time; who
    has no more of that cancels `execute`."""
    asked = attempt.asked_to_end
    if asked is None:
        yield
        return

    async def wait() -> None:
        await asked.wait()
        ask()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(wait)
        yield
        nursery.cancel_scope.cancel()
