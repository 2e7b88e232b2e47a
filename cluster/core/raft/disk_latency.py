"""Decide from the recent commits of the Raft log whether the disk is slow (ADR 0087). Pure code."""

from collections import deque
from math import inf
from statistics import median_low

SLOW_MS = 5
"""If all recent commits took this long, a thread costs less than blocking the event loop."""
SAMPLES = 8
STALL_S = 0.1
"""A single commit of this length makes the disk count as slow for STALL_REMEMBERED_S."""
STALL_REMEMBERED_S = 10.0
HANG_S, HANG_FACTOR = 1.0, 4
"""A commit hangs after this long, plus a multiple of the longest recent one: with a checkpoint, a
commit has several fsyncs."""
HANG_S_MAX = 10.0
"""A single long commit raises that time to at most this. A steadily slow disk raises it further."""


class DiskLatency:
    """The durations of the last few commits."""

    def __init__(self) -> None:
        self.is_slow = False
        self._samples: deque[float] = deque(maxlen=SAMPLES)
        self._stalled_at = -inf

    def record(self, now: float, seconds: float) -> None:
        """Record a commit. Hot path."""
        self._samples.append(seconds)
        if seconds >= STALL_S:
            self._stalled_at = now
        self.is_slow = (
            now < self._stalled_at + STALL_REMEMBERED_S or min(self._samples) * 1000 >= SLOW_MS
        )

    @property
    def median_s(self) -> float:
        """The duration of a usual commit, or 0 before the first."""
        return sorted(self._samples)[(len(self._samples) - 1) // 2] if self._samples else 0.0

    @property
    def current_s(self) -> float:
        """The median of the last three commits, which follows a change sooner."""
        return median_low(list(self._samples)[-3:]) if self._samples else 0.0

    @property
    def last_s(self) -> float:
        return self._samples[-1] if self._samples else 0.0

    @property
    def hang_s(self) -> float:
        """The time after which a commit hangs."""
        after_stall_s = min(HANG_S + HANG_FACTOR * max(self._samples, default=0.0), HANG_S_MAX)
        return max(after_stall_s, HANG_S + HANG_FACTOR * self.current_s)
