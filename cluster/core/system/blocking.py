"""Run work that would block the event loop for a long time.

Production uses a worker thread. The simulator runs the work on the loop itself, in virtual time.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Final, Protocol, TypeVar, TypeVarTuple, Unpack

import trio

THREADS_MAX = 16
_threads: Final = trio.CapacityLimiter(THREADS_MAX)
"""Separate from trio's default limiter, which DNS lookups exhaust while a name server is down."""

T = TypeVar("T")
Arguments = TypeVarTuple("Arguments")


class Blocking(Protocol):
    """Runs `function(*arguments)`, possibly in another thread, and waits for the result."""

    async def __call__(
        self, function: Callable[[Unpack[Arguments]], T], *arguments: *Arguments
    ) -> T: ...


async def in_thread(function: Callable[[Unpack[Arguments]], T], *arguments: *Arguments) -> T:
    """Run `function` in a worker thread. Wait for it even if the caller is cancelled."""
    return await trio.to_thread.run_sync(function, *arguments, limiter=_threads)


@asynccontextmanager
async def cancellation_check() -> AsyncIterator[Callable[[], None]]:
    """Yield a function for blocking work to call. It raises InterruptedError once the block is
    cancelled. Unlike trio's own check, it also works on the simulator's event loop."""
    is_cancelled = False

    async def watch() -> None:
        nonlocal is_cancelled
        try:
            await trio.sleep_forever()
        finally:
            is_cancelled = True

    def check() -> None:
        if is_cancelled:
            raise InterruptedError

    async with trio.open_nursery() as nursery:
        nursery.start_soon(watch)
        yield check
        nursery.cancel_scope.cancel()
