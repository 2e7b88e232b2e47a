"""How many bytes of writes a node has in flight (ADR 0088). Pure code, no I/O.

What is in the log can no longer be refused or overtaken. So the window holds just enough to keep
the cluster busy, and the rest waits in write_queue.py.
"""

from __future__ import annotations

from math import inf
from typing import Final

BYTES_MIN: Final = 64 << 10
BYTES_INITIAL: Final = 256 << 10
BYTES_MAX: Final = 8 << 20
DELAY_S: Final = 0.1
ROUND_TRIPS: Final = 3
"""A write should take at most DELAY_S plus this multiple of the fastest one. On a slow disk it may
wait for one fsync of the leader and one of a follower, and then needs its own."""
FORGET_S: Final = 10.0
"""Without a queue for this long, the window starts over: the load or the disks may have changed."""


class WriteWindow:
    """A limit on the bytes in flight."""

    def __init__(self, size: int) -> None:
        self.size = size

    def record(self, now: float, latency_s: float, has_queue: bool) -> None:
        """Record the latency of a write. Call it once per round trip."""


class AdaptiveWindow(WriteWindow):
    """A limit that follows the latency, because a write's size says little about its cost."""

    def __init__(self) -> None:
        super().__init__(BYTES_INITIAL)
        self._fastest_s = inf
        self._forget_at = -inf

    def record(self, now: float, latency_s: float, has_queue: bool) -> None:
        if now >= self._forget_at:
            self.size = BYTES_INITIAL
            self._fastest_s = inf
            self._forget_at = now + FORGET_S
        if latency_s < self._fastest_s:
            self._fastest_s = latency_s
        if has_queue or latency_s > DELAY_S:
            target_s = DELAY_S + ROUND_TRIPS * self._fastest_s
            factor = max(0.5, target_s / max(latency_s, target_s / 1.5))
            if has_queue:
                self._forget_at = now + FORGET_S
            if has_queue or factor < 1:
                self.size = min(max(int(self.size * factor), BYTES_MIN), BYTES_MAX)
