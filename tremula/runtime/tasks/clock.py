"""The clock that times a user's function."""

import time
from collections.abc import Callable

from tremula.lazy_imports import trio


def current_clock() -> Callable[[], float]:
    """Return trio's clock if trio runs in this thread, and otherwise the system's. Hot path.

    The simulator calls all functions in trio's thread, so their time is virtual.
    """
    if trio.lowlevel.in_trio_run():
        return trio.lowlevel.current_clock().current_time
    return time.monotonic
