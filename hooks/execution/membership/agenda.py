"""Choose the lanes that the service visits in a turn, so that all others cost nothing.

A *lane* is one handler on this node, and a *turn* is one round of the service's main loop. A lane
leaves the agenda when it is visited. It returns when something happens to it: an event matches, an
attempt or a checkpoint ends, its group or policy changes, or its timer expires. This module does no
I/O.
"""

from heapq import heapify, heappop, heappush
from itertools import islice
from typing import Final

from hooks.execution.membership.lane import Lane

TURN_LANES_MAX: Final = 64  # each may start attempts and a checkpoint: about 20 ms together


class Agenda:
    """The lanes of one service that need a visit, now or later."""

    def __init__(self) -> None:
        # These three are ordered sets. See `add`, `add_polled` and `add_starved`.
        self._ready: dict[Lane, None] = {}
        self._polled: dict[Lane, None] = {}
        self._starved: dict[Lane, None] = {}
        self._due_ms: dict[Lane, int] = {}
        # A heap of (due time, tie-breaker, lane). An entry that differs from `_due_ms` is outdated.
        self._timers: list[tuple[int, int, Lane]] = []
        self._timers_made = 0

    @property
    def has_ready(self) -> bool:
        """Whether a lane needs a visit now."""
        return bool(self._ready)

    @property
    def has_polled(self) -> bool:
        """Whether a lane needs a visit whenever an entry is applied."""
        return bool(self._polled)

    def add(self, lane: Lane) -> None:
        """Visit a lane as soon as possible."""
        lane.work.unfollow()  # it must not start events before its visit has updated it
        self._ready[lane] = None

    def add_at(self, lane: Lane, due_ms: int) -> None:
        """Visit a lane at this time or earlier."""
        if due_ms < self._due_ms.get(lane, due_ms + 1):
            self._due_ms[lane] = due_ms
            self._timers_made += 1
            heappush(self._timers, (due_ms, self._timers_made, lane))
            if len(self._timers) > 2 * len(self._due_ms) + TURN_LANES_MAX:
                self._timers = [each for each in self._timers if self._is_live(each)]
                heapify(self._timers)

    def add_polled(self, lane: Lane) -> None:
        """Visit a lane when the service next wakes, because it waits for a state to change."""
        self._polled[lane] = None

    def add_starved(self, lane: Lane) -> None:
        """Visit a lane when the node may start another attempt."""
        self._starved[lane] = None

    def remove(self, lane: Lane) -> None:
        """Forget a lane that is closed."""
        lane.work.unfollow()
        for lanes in (self._ready, self._polled, self._starved, self._due_ms):
            lanes.pop(lane, None)

    def take(self, now_ms: int, free_slots: int, *, polls: bool) -> list[Lane]:
        """Return the lanes for one turn, those that have waited longest first."""
        while (due_ms := self.due_ms()) is not None and due_ms <= now_ms:
            lane = heappop(self._timers)[2]
            del self._due_ms[lane]
            self.add(lane)
        if self._starved:
            for lane in pop_first(self._starved, free_slots):
                self.add(lane)
        if polls:
            for lane in self._polled:
                self.add(lane)
            self._polled.clear()
        return pop_first(self._ready, TURN_LANES_MAX)

    def extend(self, turn: list[Lane], lanes: list[Lane]) -> None:
        """Add lanes to the current turn as far as they fit, and visit the others next."""
        for lane in lanes:
            if len(turn) < TURN_LANES_MAX:
                turn.append(lane)
            else:
                self.add(lane)

    def __contains__(self, lane: Lane) -> bool:
        return lane in self._ready

    def due_ms(self) -> int | None:
        """Return when the next timer expires, or None."""
        while self._timers and not self._is_live(self._timers[0]):
            heappop(self._timers)
        return self._timers[0][0] if self._timers else None

    def _is_live(self, timer: tuple[int, int, Lane]) -> bool:
        due_ms, _, lane = timer
        return self._due_ms.get(lane) == due_ms


def pop_first[T](queue: dict[T, None], count: int) -> list[T]:
    """Remove and return the oldest items of an ordered set."""
    first = list(islice(queue, max(0, count)))
    for item in first:
        del queue[item]
    return first
