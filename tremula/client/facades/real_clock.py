"""The clock of the client's own event loop."""

import time
from functools import partial

from tremula.lazy_imports import trio


class RealClock(trio.abc.Clock):
    """Keeps running when a test freezes time, because the cluster's leases do.

    freezegun moves trio's default clock by decades. It replaces neither `clock_gettime` nor the
    function inside a `partial`.
    """

    _read = staticmethod(
        partial(time.clock_gettime, time.CLOCK_MONOTONIC)
        if hasattr(time, "clock_gettime")
        else partial(time.perf_counter)
    )

    def start_clock(self) -> None:
        pass

    def current_time(self) -> float:
        return self._read()

    def deadline_to_sleep_time(self, deadline: float) -> float:
        return deadline - self._read()
