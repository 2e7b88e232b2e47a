"""The clock that times a user's async function."""

import time
from collections.abc import Callable

from tremula.lazy_imports import trio


def loop_clock() -> Callable[[], float]:
    """Return the clock of the running event loop, which is virtual in the simulator."""
    if trio.lowlevel.in_trio_task():
        return trio.lowlevel.current_clock().current_time
    import asyncio  # slow to import, and already loaded if its loop is running

    try:
        return asyncio.get_running_loop().time
    except RuntimeError:
        return time.monotonic
