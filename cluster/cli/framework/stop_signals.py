"""Let a command clean up when it is asked to stop."""

import signal
from collections.abc import Awaitable, Callable
from typing import Final

import trio

_STOP_SIGNALS: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


async def until_signal(function: Callable[[], Awaitable[None]]) -> int | None:
    """Run a function. If a stop signal arrives first, cancel it and return the signal."""
    number: int | None = None
    handled = [each for each in _STOP_SIGNALS if signal.getsignal(each) != signal.SIG_IGN]

    async def run() -> None:
        await function()
        nursery.cancel_scope.cancel()

    with trio.open_signal_receiver(signal.SIGTERM, *handled) as signals:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(run)
            number = await anext(signals)
            nursery.cancel_scope.cancel()
    return number
