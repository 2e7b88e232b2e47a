"""One timer for the deadlines of all calls, of which nearly all end in time."""

import asyncio
from collections.abc import Callable
from math import inf
from time import monotonic
from typing import Final

SCAN_INTERVAL_S_MIN: Final = 0.01
"""A scan visits every call, so a call may expire this much late."""


class Deadlines:
    """Calls each function at its `monotonic` time, unless it was removed."""

    def __init__(self) -> None:
        self._due: dict[Callable[[], None], float] = {}
        self._timer: asyncio.TimerHandle | None = None
        self._earliest = inf

    def add(self, expire: Callable[[], None], deadline: float) -> None:
        """Call `expire` at the deadline. Hot path."""
        self._due[expire] = deadline
        if deadline < self._earliest:
            self._schedule(deadline)

    def remove(self, expire: Callable[[], None]) -> None:
        self._due.pop(expire, None)

    def _schedule(self, deadline: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._earliest = deadline
        delay_s = max(deadline - monotonic(), SCAN_INTERVAL_S_MIN)
        self._timer = asyncio.get_running_loop().call_later(delay_s, self._scan)

    def _scan(self) -> None:
        now = monotonic()
        expired = [expire for expire, deadline in self._due.items() if deadline <= now]
        for expire in expired:
            del self._due[expire]
        self._earliest = inf
        if self._due:
            self._schedule(min(self._due.values()))
        for expire in expired:
            expire()
