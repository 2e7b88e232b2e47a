"""Ask an attempt to stop before it is stopped by force."""

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

import trio

from hooks.attempts.attempt import Attempt


@asynccontextmanager
async def forward_cancellation(
    attempt: Attempt, on_cancel: Callable[[], object]
) -> AsyncIterator[None]:
    """Call `on_cancel` if the attempt's job is cancelled while the block runs.

    The attempt may take its time to stop. A caller that cannot wait cancels `execute`.
    """
    cancelled = attempt.cancel_signal
    if cancelled is None:
        yield
        return

    async def wait() -> None:
        await cancelled.wait()
        on_cancel()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(wait)
        yield
        nursery.cancel_scope.cancel()
