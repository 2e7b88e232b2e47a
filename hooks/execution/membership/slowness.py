"""Decide from the write latencies of a node and its peers whether it is slow. This does no I/O.

A slow node leaves its leadership, clients and partitions to the other nodes (ADR 0089).
"""

from collections import deque
from collections.abc import Collection
from math import inf
from statistics import median_high
from typing import Final

SLOW_FROM_S: Final = 0.5
"""A node whose writes take less time than this, until it has applied them, is never slow."""
SLOW_FACTOR: Final = 4
"""A node within this factor of its peers is not slow: a follower needs two round trips."""
ABSENCE_REMEMBERED_S: Final = 30.0
PAUSED_FROM_S: Final = 2.0
"""More than the elapsed clock advances in a pause that includes the leader."""
RECOVERY_S_FIRST: Final = 10.0
RECOVERY_S_MAX: Final = 600.0


def latency_limit_s(peers_s: Collection[float], floor_s: float = SLOW_FROM_S) -> float:
    """Return the latency from which a node is slower than most of its peers."""
    return max(floor_s, SLOW_FACTOR * median_high(peers_s)) if peers_s else inf


def leader_limit_s(peers_s: Collection[float], quorum: int, fsync_s: float = 0.0) -> float:
    """Return the delay from which a leader is slower than a majority that does not need it.

    Under load, a write also waits for the running commit, which counts towards the floor.
    """
    floor_s = SLOW_FROM_S - min(fsync_s, SLOW_FROM_S / 2)
    return latency_limit_s(sorted(peers_s)[quorum - 1 : quorum], floor_s)


def _next_period_s(period_s: float, calm_s: float) -> float:
    """Double a period after a relapse, or start again after a long calm."""
    return min(2 * period_s, RECOVERY_S_MAX) if calm_s < RECOVERY_S_MAX else RECOVERY_S_FIRST


class Absences:
    """Whether this node keeps losing a leader that its peers still have, or keeps being paused.

    Such a node can renew its session whenever it returns, and yet finish no work. Probes do not
    show that: they are either lost or fast.
    """

    def __init__(self, election_s: float) -> None:
        self._election_s = election_s
        self._led_at = inf  # when it last had a leader
        self._elapsed_ms = 0  # at that time
        self._returned_at = -inf
        self.is_paused_again = False  # it has just resumed, and not for the first time
        self._samples: deque[tuple[float, int]] = deque(maxlen=3)  # with the elapsed clock
        self._resumed_at = -inf

    def record_running(self, elapsed_ms: int, now: float) -> None:
        """Record that the process runs. Call it several times a second.

        Only the second call after a pause is sure to know whether the cluster went on meanwhile.
        """
        self._samples.append((now, elapsed_ms))
        if len(self._samples) < 3:
            return
        (first_at, first_ms), (previous_at, previous_ms), _ = self._samples
        missed_ms = max(previous_ms - first_ms, elapsed_ms - previous_ms)
        if min(previous_at - first_at, missed_ms / 1000) >= PAUSED_FROM_S:
            self._resumed_at = previous_at
        is_recent = previous_at - self._resumed_at < ABSENCE_REMEMBERED_S
        self.is_paused_again = is_recent and now - previous_at >= PAUSED_FROM_S

    def record_leader(self, elapsed_ms: int, now: float) -> None:
        """Record the cluster's elapsed clock, which stops while no node leads."""
        missed_s = min(now - self._led_at, (elapsed_ms - self._elapsed_ms) / 1000)
        if missed_s >= self._election_s:
            self._returned_at = now
        self._led_at = now
        self._elapsed_ms = elapsed_ms

    def is_absent_again(self, now: float) -> bool:
        is_absent = now - self._led_at >= self._election_s
        return is_absent and self._led_at - self._returned_at < ABSENCE_REMEMBERED_S


class Slowness:
    """Whether this node is slow.

    It has recovered after a period within half of the limit. That period doubles with each
    relapse, because a node may be fast only as long as it has no partitions.
    """

    def __init__(self) -> None:
        self.is_slow = False
        self._fast_since = inf
        self._recovered_at = -inf
        self._recovery_s = RECOVERY_S_FIRST
        self.next_handover_at = -inf
        self._handover_pause_s = RECOVERY_S_FIRST

    def record_handover(self, now: float) -> None:
        """Postpone the next one: it may fail, or any node may be slow while it leads."""
        self._handover_pause_s = _next_period_s(self._handover_pause_s, now - self.next_handover_at)
        self.next_handover_at = now + self._handover_pause_s

    def record(self, own_s: float, limit_s: float, now: float) -> None:
        """Record a probe. An infinite limit means that there is nothing to compare with."""
        has_peers = limit_s < inf
        is_fast = own_s < (limit_s if has_peers else SLOW_FROM_S) / 2
        self._fast_since = min(self._fast_since, now) if is_fast else inf
        if self.is_slow and now - self._fast_since >= self._recovery_s:
            self.is_slow = False
            self._recovered_at = now
        elif not self.is_slow and has_peers and own_s >= limit_s:
            self.is_slow = True
            self._recovery_s = _next_period_s(self._recovery_s, now - self._recovered_at)
