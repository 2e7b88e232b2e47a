"""The clock of the client's own event loop."""

from tremula import clocks
from tremula.lazy_imports import trio


class RealClock(trio.abc.Clock):
    """Keeps running when a test freezes time, because the cluster's leases do.

    freezegun moves trio's default clock by decades.
    """

    _read = staticmethod(clocks.while_awake)

    def start_clock(self) -> None:
        pass

    def current_time(self) -> float:
        return self._read()

    def deadline_to_sleep_time(self, deadline: float) -> float:
        return deadline - self._read()
