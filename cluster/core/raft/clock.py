"""The clocks that the leader stamps on entries. They are the only source of time for apply.

- `steady_ms` counts real time, including time without a leader, in suspend and across restarts.
  Durations expire by it. It is never set, and follows the voters' wall clocks only at the rate of
  clock drift (DRIFT_MAX).
- `elapsed_ms` is for sessions, leases and backoff. It advances only while there is a leader, so
  that nothing expires during an outage. A stall of the leader's process counts for at most
  STALL_MAX_S. A new leader continues from the last value that it heard from the previous one.

The wall clock shown to users is the steady clock plus an offset in the replicated state
(pubsub/wall_clock.py). `new_offset` reports when a majority's clocks agree on a different time.

A new leader continues from where the previous leader's steady clock would be now. Any node that has
heard from a leader since it started can compute that with its monotonic clock. After a restart of
all nodes only wall clocks remain, and they may be wrong. Each node therefore stores the difference
between its wall clock and the steady clock, and the median of the nodes' estimates ("claims") is
used. Before a cluster's first election there are no claims, so the wall clocks are used directly,
and nothing is appended until all of them are known or SETTLE_S has passed.

A follower calls `follow` with its leader's clocks, and sends its `claim` with each vote. A
candidate or leader passes the voters' clocks to `observe`. The winner of an election calls `lead`
once, and then `stamp` for each entry. Other clocks are stored as differences from *local time*,
this machine's monotonic clock including suspend, so that they advance without being updated.
"""

from collections.abc import Callable, Iterable, Sequence
from typing import Any

Claim = tuple[int, int]
"""A node's estimate of the steady clock, and the term of the leader it got it from (0 if it is only
from disk). The newest term wins, even if its clock is behind an older one."""

DRIFT_MAX = 1.001
"""The limit on slewing the steady clock: above hardware drift, but too small to notice."""
AGREE_MS = 10_000
"""Clocks within this distance of their median agree."""
OFF_MS_MAX = 1000
"""A larger error of the wall clock is corrected in one step; a smaller one is slewed."""
AGREED_S = 1.0
"""How long the error must be stable first, because a paused node reads the others' clocks late."""
SETTLE_S = 1.0
"""How long a leader without any claims waits for the voters' clocks."""
LATE_MS_MAX = 1000.0
"""A reading that is lower than the last by at most this much was delayed, not set back."""
LATE_WEIGHT = 0.01
"""The weight of a delayed reading. It is not zero, because clocks also drift."""
STALL_MAX_S = 1.0
"""The longest gap between two ticks that counts as elapsed time."""
COMPARE_EVERY_S = 0.05
"""How often a busy leader compares the voters' clocks, the costly part of a stamp."""
REMEMBERED_MS = 500
"""The precision of the stored steady clock. After a restart of all nodes it is this much behind."""


class ClusterClock:
    """Maintained by every node and used by the leader. `now` is monotonic time in seconds.

    `remembered_ms` is the last result of `offset_to_store` in the previous process. `asleep_ms`
    returns how long the machine has been suspended, which the monotonic clock does not count.
    """

    def __init__(
        self,
        name: str,
        wall_ms: Callable[[], int],
        remembered_ms: int | None = None,
        asleep_ms: Callable[[], float] = lambda: 0.0,
    ) -> None:
        self.offset_ms = 0
        """The wall clock minus the steady clock."""
        self._name = name
        self.wall_ms = wall_ms  # this machine's wall clock, which a voter reports to its leader
        self._asleep_ms = asleep_ms
        self._slept_ms = 0.0
        self._newest_time = 0.0
        self._stored_offset_ms = remembered_ms  # the steady clock minus our wall clock
        self._offsets: dict[str, float] = {}  # voter -> its wall clock minus local time
        self._restored: float | None = None  # the stored steady clock minus local time
        # voter -> (term, its claim minus local time)
        self._claims: dict[str, tuple[int, float]] = {}
        self._steady = 0.0
        self._elapsed = 0.0
        self._ticked_at = 0.0
        self._stamped_at = 0.0  # in local time
        self._led_at = 0.0
        self._settled = False
        self._wall_error: tuple[float, float] | None = None  # (wall clock error, since when)
        self._followed: float | None = None  # the steady clock minus local time
        self._followed_term = 0
        self._compared_at = float("-inf")
        self._off_ms: float | None = None  # the wall clock error at that time

    def claim(self, now: float) -> Claim | None:
        """Return this node's estimate of the steady clock, to send to a candidate."""
        if self._followed is not None:
            return int(self._followed + self._local_ms(now)), self._followed_term
        recalled = self.estimate_from_stored(now)
        return None if recalled is None else (int(recalled), 0)

    def estimate_from_stored(self, now: float) -> float | None:
        """Estimate the steady clock from the stored difference to the wall clock.

        Assumes that the wall clock was not set between the previous process and the first call.
        Later changes do not matter.
        """
        if self._restored is None and self._stored_offset_ms is not None:
            self._restored = (
                self.wall_ms() + self._stored_offset_ms - REMEMBERED_MS - self._local_ms(now)
            )
        return None if self._restored is None else self._restored + self._local_ms(now)

    def offset_to_store(self, now: float) -> int | None:
        """Return the difference to store for the next process, or None if it has not changed."""
        if self._followed is None:
            return None
        offset_ms = int(self._followed + self._local_ms(now)) - self.wall_ms()
        if (
            self._stored_offset_ms is not None
            and abs(offset_ms - self._stored_offset_ms) < REMEMBERED_MS
        ):
            return None
        self._stored_offset_ms = offset_ms
        return offset_ms

    def lead(
        self, now: float, term: int, steady_floor_ms: int, elapsed_floor_ms: int, log_term: int = 0
    ) -> None:
        """Start stamping as leader, from the newest clock that this node or a voter followed.

        The clocks never start before the newest stamps in the log, whose last entry is of
        `log_term`. The elapsed clock of a leader before that term may be ahead, and is ignored.
        """
        own = [] if self._followed is None else [(self._followed_term, self._followed)]
        followed = _newest([*self._claims.values(), *own], self._local_ms(now))
        self._steady = max(float(steady_floor_ms), followed or 0.0)
        heard_ms = self._elapsed if self._followed_term >= log_term else 0.0
        self._elapsed = max(float(elapsed_floor_ms), heard_ms)
        self._ticked_at = self._led_at = now
        self._stamped_at = self._local_ms(now)
        self._wall_error = None
        self._settled = followed is not None
        self._followed_term = term

    def follow(self, steady_ms: int, now: float, term: int, elapsed_ms: int = 0) -> None:
        """Record the clocks that the leader reports."""
        self._elapsed = elapsed_ms
        # A delayed report is too low, which is safe.
        self._followed = steady_ms - self._local_ms(now)
        self._followed_term = term

    @property
    def elapsed_ms(self) -> int:
        """The elapsed clock at the leader's last tick, or in its last message."""
        return int(self._elapsed)

    def steady_now(self, now: float) -> int:
        """Return the current steady clock, without adjusting it to the voters' clocks."""
        return int(self._steady + self._local_ms(now) - self._stamped_at)

    def observe(self, peer: str, wall_ms: int, now: float, claim: Any = None) -> None:
        """Record a voter's wall clock and optional claim.

        They are stored relative to local time, so that a jump of our wall clock does not move them.
        """
        self._offsets[peer] = _less_delayed(self._offsets.get(peer), wall_ms - self._local_ms(now))
        if claim is not None:
            claimed_ms, term = claim
            self._claims[peer] = (term, claimed_ms - self._local_ms(now))

    def tick(self, now: float) -> None:
        now = max(now, self._ticked_at)
        self._elapsed += min(now - self._ticked_at, STALL_MAX_S) * 1000.0
        self._ticked_at = now

    def is_settled(self, now: float, voters: Sequence[str]) -> bool:
        """Return whether entries may be appended, because the clock will no longer jump."""
        if not self._settled and now > self._led_at + SETTLE_S:
            self._settled = True
        elif not self._settled:
            followed = _newest(self._claims.values(), self._local_ms(now))
            target = followed or self._median(now, voters, self._claimed)
            passed_ms = self._advance(now)
            self._steady = self._steady + passed_ms if target is None else max(self._steady, target)
            self._settled = followed is not None or all(
                voter in self._offsets or voter == self._name for voter in voters
            )
        return self._settled

    def stamp(self, now: float, voters: Sequence[str]) -> tuple[int, int]:
        """Return `(steady_ms, elapsed_ms)` for a new entry. Neither ever decreases."""
        self.tick(now)
        if self.is_settled(now, voters):
            passed_ms = self._advance(now)
            before, self._steady = self._steady, self._steady + passed_ms
            target = self._target(now, voters)
            if target < self._steady:
                self._steady = max(target, before + passed_ms / DRIFT_MAX)
            else:
                self._steady = min(target, before + passed_ms * DRIFT_MAX)
        self._followed = self._steady - self._stamped_at
        return int(self._steady), int(self._elapsed)

    def new_offset(self, now: float, voters: Sequence[str]) -> int | None:
        """Return a new wall clock offset if a majority has agreed for a while that it is wrong."""
        off_ms = self.wall_error_ms(now, voters)
        if off_ms is None or abs(off_ms) <= OFF_MS_MAX:
            self._wall_error = None
        elif self._wall_error is None or abs(off_ms - self._wall_error[0]) > OFF_MS_MAX:
            self._wall_error = off_ms, now
        elif now >= self._wall_error[1] + AGREED_S:
            self._wall_error = None
            return self.offset_ms + int(off_ms)
        return None

    def wall_error_ms(self, now: float, voters: Sequence[str]) -> float | None:
        """Return how far the cluster's wall clock is behind the time that a majority agrees on."""
        agreed = self.agreed_ms(now, voters)
        return None if agreed is None else agreed - self.offset_ms - self.steady_now(now)

    def clocks(self, now: float, voters: Sequence[str]) -> dict[str, float]:
        """Return the known wall clocks of the voters."""
        reading = {voter: self._voters_wall(voter, now) for voter in voters}
        return {voter: wall_ms for voter, wall_ms in reading.items() if wall_ms is not None}

    def _target(self, now: float, voters: Sequence[str]) -> float:
        """Return the time that the steady clock is slewed towards, or else its own."""
        if now >= self._compared_at + COMPARE_EVERY_S:
            self._compared_at, self._off_ms = now, self.wall_error_ms(now, voters)
        off_ms = self._off_ms
        return self._steady if off_ms is None or abs(off_ms) > OFF_MS_MAX else self._steady + off_ms

    def agreed_ms(self, now: float, voters: Sequence[str]) -> float | None:
        """Return the wall clock time that a majority of voters agrees on, if there is one."""
        median = self._median(now, voters, self._voters_wall)
        if median is None:
            return None
        clocks = self.clocks(now, voters).values()
        near = sum(abs(reading - median) <= AGREE_MS for reading in clocks)
        return median if near * 2 > len(voters) else None

    def _local_ms(self, now: float) -> float:
        """Return local time in milliseconds, including suspend.

        An older `now` never moves it back, because that interval would count twice.
        """
        # A reading that was interrupted is too low.
        self._slept_ms = max(self._slept_ms, self._asleep_ms())
        self._newest_time = max(self._newest_time, now * 1000.0 + self._slept_ms)
        return self._newest_time

    def _advance(self, now: float) -> float:
        """Return the milliseconds since the last call."""
        time = self._local_ms(now)
        passed_ms = time - self._stamped_at
        self._stamped_at = time
        return passed_ms

    def _median(
        self, now: float, voters: Sequence[str], clock: Callable[[str, float], float | None]
    ) -> float | None:
        clocks = sorted([reading for v in voters if (reading := clock(v, now)) is not None])
        if len(clocks) * 2 <= len(voters):
            return None
        # Use the lower median: expiring late is safe, expiring early is not.
        return clocks[(len(clocks) - 1) // 2]

    def _voters_wall(self, voter: str, now: float) -> float | None:
        if voter == self._name:
            return self.wall_ms()
        offset = self._offsets.get(voter)
        return None if offset is None else offset + self._local_ms(now)

    def _claimed(self, voter: str, now: float) -> float | None:
        """Return a voter's claim of the steady clock, or else an estimate from its wall clock."""
        if voter == self._name and (recalled := self.estimate_from_stored(now)) is not None:
            return recalled
        if voter in self._claims:
            return self._claims[voter][1] + self._local_ms(now)
        reading = self._voters_wall(voter, now)
        return None if reading is None else reading - self.offset_ms


def _newest(claims: Iterable[tuple[int, float]], time: float) -> float | None:
    """Return the clock of the newest leader that any node followed."""
    followed = [claim for claim in claims if claim[0]]
    return max(followed)[1] + time if followed else None


def _less_delayed(known: float | None, reading: float) -> float:
    """Combine two readings of a voter's clock, preferring the one with less network delay."""
    if known is not None and 0.0 < known - reading <= LATE_MS_MAX:
        return known - (known - reading) * LATE_WEIGHT
    return reading
