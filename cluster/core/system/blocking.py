"""Run work that would block the event loop for a long time.

Production uses a worker thread. The simulator runs the work on the loop itself, in virtual time.
"""

from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager
from typing import Final, Protocol, Unpack

import trio

THREADS_MAX = 16
_threads: Final = trio.CapacityLimiter(THREADS_MAX)
"""Separate from trio's default limiter, which DNS lookups exhaust while a name server is down."""
_limiters: Final[dict[trio.lowlevel.Task, tuple[trio.CapacityLimiter, ...]]] = {}
"""Not a context variable: a checkpoint that a request's task starts must not inherit its limits."""


class Blocking(Protocol):
    """Runs `function(*arguments)`, possibly in another thread, and waits for the result."""

    async def __call__[*Arguments, T](
        self, function: Callable[[Unpack[Arguments]], T], *arguments: *Arguments
    ) -> T: ...


async def in_thread[*Arguments, T](
    function: Callable[[Unpack[Arguments]], T], *arguments: *Arguments
) -> T:
    """Run `function` in a worker thread. Wait for it even if the caller is cancelled."""
    *shares, threads = _limiters.get(trio.lowlevel.current_task(), (_threads,))
    async with AsyncExitStack() as held:
        for share in shares:
            await held.enter_async_context(share)
        return await trio.to_thread.run_sync(function, *arguments, limiter=threads)


@contextmanager
def separate_threads(*limiters: trio.CapacityLimiter) -> Iterator[None]:
    """Keep this task away from the threads that the node needs for its log and its checkpoints.

    In the block, `in_thread` takes a slot of each of these limiters instead, in their order.
    """
    task = trio.lowlevel.current_task()
    _limiters[task] = limiters
    try:
        yield
    finally:
        del _limiters[task]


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
