"""Run work that would block the event loop for a long time.

Production uses a worker thread. The simulator runs the work on the loop itself, in virtual time.
"""

from __future__ import annotations

from collections.abc import Callable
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
