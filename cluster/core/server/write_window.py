"""How many bytes of writes a node has in flight (ADR 0088). Pure code, no I/O.

What is in the log can no longer be refused or overtaken. So the window holds just enough to keep
the cluster busy, and the rest waits in write_queue.py.

The queue reports the latency of one write per round trip. `AdaptiveWindow` compares it with a
target, as TCP's delay-based congestion control does. The window shrinks if the write was slower
than the target, and grows if it was faster while other writes were waiting.
"""

from collections.abc import Callable
from math import inf
from typing import Final

BYTES_MIN: Final = 64 << 10
BYTES_INITIAL: Final = 256 << 10
BYTES_MAX: Final = 8 << 20
DELAY_S: Final = 0.1
ROUND_TRIPS: Final = 3
"""A write should take at most DELAY_S plus this multiple of the base latency. On a slow disk it may
wait for one fsync of the leader and one of a follower, and then needs its own."""
SLOW_WRITES: Final = 3
"""So many slow writes in a row, each with little else in flight, raise the base latency to that of
the last: the network has become slower. One may be an accident."""
NETWORK_S: Final = 0.1
"""The base latency rises only to this. More may be the queue of another node, and
the nodes would then raise each other's base without end."""
FORGET_S: Final = 10.0
"""Under a light load for this long, the window starts over: the next load may cost more."""


class WriteWindow:
    """A limit on the bytes in flight."""

    def __init__(self, size: int) -> None:
        self.size = size

    def record(self, now: float, latency_s: float, used_bytes: int, has_queue: bool) -> None:
        """Record the latency of a write. Call it once per round trip.

        `used_bytes` of the window were taken when it started: all of them, if there was a queue.
        """


class AdaptiveWindow(WriteWindow):
    """A limit that follows the latency, because a write's size says little about its cost.

    The *base latency* is what the disks and the network need, so no smaller window would lower it.
    It is that of the fastest write, and at least one fsync at the disks' present speed.
    """

    def __init__(self, commit_fsync_s: Callable[[], float]) -> None:
        super().__init__(BYTES_INITIAL)
        self._commit_fsync_s = commit_fsync_s
        self._base_s = inf
        self._slow_writes = 0
        self._forget_at = -inf

    def record(self, now: float, latency_s: float, used_bytes: int, has_queue: bool) -> None:
        if now >= self._forget_at:
            self.size = BYTES_INITIAL
            self._base_s = inf
            self._forget_at = now + FORGET_S
        if used_bytes <= BYTES_MIN:  # so this window has not delayed it
            self._slow_writes = self._slow_writes + 1 if latency_s > DELAY_S else 0
            if self._slow_writes >= SLOW_WRITES:
                self._base_s = max(self._base_s, NETWORK_S)
        if latency_s < self._base_s:
            self._base_s = latency_s
        if has_queue or used_bytes > BYTES_MIN:
            self._forget_at = now + FORGET_S
        if has_queue or latency_s > DELAY_S:
            target_s = DELAY_S + ROUND_TRIPS * max(self._base_s, self._commit_fsync_s())
            # Scale by target / latency, but by at least 0.5 and at most 1.5.
            factor = max(0.5, target_s / max(latency_s, target_s / 1.5))
            if has_queue or factor < 1:
                self.size = min(max(int(self.size * factor), BYTES_MIN), BYTES_MAX)
