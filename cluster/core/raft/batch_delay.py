"""Delay an entry briefly, so that one entry takes the next operation of every active client.

An entry costs the cluster about the same for one operation as for sixty. Clients that wait for each
response send their next request just after it, one by one as their connections are read. Appending
the first request at once would split them permanently into groups that alternate. The leader
therefore waits until as many operations are pending as were in flight before.

It waits for at most half a round trip, so the limit follows the speed of the machine. A wait of a
whole round trip would be filled by the clients of the previous entry, and those that missed it
would stay one entry behind.

If fewer than half of the missing operations arrive, the next entries skip the delay, with
exponential backoff. Pure code, no I/O.
"""

from math import inf

MIN_DELAY_S, MAX_DELAY_S = 0.001, 0.004
"""Half the round trip of a full entry on loopback, with two fast cores and with two slow ones."""
SKIPS_MAX = 64
"""The maximum number of entries that skip the delay after it repeatedly did not help."""


class BatchDelay:
    """Decides whether a leader waits for more proposals. `deadline` is when the wait ends."""

    __slots__ = (
        "_appended_at", "_began_with", "_delay_s", "_skips", "_skips_next", "deadline", "expected",
    )  # fmt: skip

    def __init__(self) -> None:
        self.deadline = inf
        self._appended_at = -inf
        self._delay_s = MIN_DELAY_S
        self.expected = 1  # operations for the next entry
        self._began_with = 0  # operations that were pending when the wait began
        self._skips = 0  # entries that will still skip the delay
        self._skips_next = 1

    def should_wait(self, now: float, waiting: int) -> bool:
        """Return whether the pending operations should wait for more. Hot path."""
        if waiting >= self.expected or self._skips:
            return False
        if self.deadline == inf:
            self.deadline = now + self._delay_s
            self._began_with = waiting
        return now < self.deadline

    def appended(self, now: float, taken: int, in_flight: int) -> None:
        """Record an entry of `taken` operations; `in_flight` counts them and all others
        unanswered."""
        if self.deadline < inf:
            arrived, missing = taken - self._began_with, self.expected - self._began_with
            if 2 * arrived >= missing:
                self._skips_next = 1
            else:
                self._skips = self._skips_next
                self._skips_next = min(2 * self._skips_next, SKIPS_MAX)
            self.deadline = inf
        elif self._skips:
            self._skips -= 1
        round_trip_s = (now - self._appended_at) * in_flight / taken  # Little's law
        self._delay_s = min(max(round_trip_s / 2, MIN_DELAY_S), MAX_DELAY_S)
        self._appended_at, self.expected = now, in_flight
