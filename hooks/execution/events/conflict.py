"""What an event remembers of the runs that its transaction has lost."""

from dataclasses import dataclass, field
from typing import Final

DEFERS_AFTER_TURNS: Final = 2
TURNS_MAX: Final = 6  # after those two, enough for all stages of a reservation
_BACKOFF_FIRST_MS: Final = 4
_BACKOFF_MS_MAX: Final = 250  # a reservation must outlast it


@dataclass(slots=True)
class Conflict:
    """The conflicts of one event (`scheduling/README.md`, "Conflicts")."""

    rank: int  # its place in a conflict queue: a revision, at first its own
    reason: str = ""  # of the last one
    count: int = 0
    lost_turns: int = 0  # of its queue, in which it was the first to lose
    reserved_turns: int = 0  # the same, in a row, because the cluster preferred an older event
    is_slow: bool = False  # it runs for longer than the cluster can delay a write
    failures: int = 0  # final failures that did not count, because their reads were outdated
    conditions: dict[str, int] = field(default_factory=dict)  # the expected revisions that failed
    conditions_at: int = 0  # the newest revision at that time

    @property
    def defers(self) -> bool:
        """Whether it reads only committed values, and only the cluster validates them."""
        return self.is_slow or self.failures > 0 or self.lost_turns >= DEFERS_AFTER_TURNS

    @property
    def is_hopeless(self) -> bool:
        """Whether even a reservation has not helped."""
        return self.lost_turns >= TURNS_MAX

    @property
    def backoff_ms(self) -> int:
        doublings = max(self.reserved_turns, self.lost_turns - TURNS_MAX)
        return doublings and min(_BACKOFF_FIRST_MS << min(doublings, 16), _BACKOFF_MS_MAX)

    def lose_turn(self, newest_revision: int, *, is_reserved: bool) -> None:
        if is_reserved:
            self.reserved_turns += 1
            return
        self.reserved_turns = 0
        self.lost_turns += 1
        if self.lost_turns % TURNS_MAX == 0:
            self.rank = newest_revision + 1
