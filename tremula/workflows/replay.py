"""The function's progress through the entries of earlier attempts.

Each attempt calls the workflow function from the start, and its calls find their entries in the
run's journal by name. With several tasks (branches), the function must also get the outcomes in the
same order as before. An entry therefore has two ordinals, and a replay passes it twice:

    number      the order of creation; the entry is *reached* when the function makes its call
    position    the order of outcomes; the entry is *received* when that call returns or raises

If two tasks start waits A and B, and B ends first, then A has number 1 and position 2. The
scheduler asks `is_next` before it hands over an outcome. Entries that stay unreached belong to
calls that a deploy has removed.
"""

from collections.abc import Iterable
from itertools import pairwise, takewhile
from math import inf
from typing import Final

from tremula.workflows.entries import COMPLETED, RESTART_ENTRY, TIMER_PREFIX, ReplayEntry

PATCH_PREFIX: Final = "#patched "
INTERRUPTION_MARGIN_S: Final = 1.0  # by which a replayed interruption may be late


class JournalReplay:
    """Tracks the recorded calls that the function has reached, and the outcomes it has received."""

    def __init__(self, entries: Iterable[ReplayEntry]) -> None:
        outcomes = [
            entry for entry in entries if not entry.name.startswith((RESTART_ENTRY, PATCH_PREFIX))
        ]
        self.timers = {each.name: each for each in outcomes if each.name.startswith(TIMER_PREFIX)}
        self.recorded = [entry for entry in outcomes if entry.name not in self.timers]
        self.unreached = {entry.name: entry for entry in self.recorded}
        self._furthest: dict[object, int] = {}  # the highest number that each task has reached
        order = sorted((entry.position, entry.name) for entry in outcomes if entry.position)
        names = [name for _, name in order]
        # For each entry with a position, the one that was received just before it. The first has
        # None, which counts as received.
        self._predecessors = {name: before for before, name in pairwise([None, *names])}
        self._last_position = order[-1][0] if order else 0
        self._received: set[str | None] = {None}
        # Steps that ended before the first branch began cannot race with anything.
        before_branches = list(takewhile(lambda entry: not entry.is_in_branch, outcomes))
        self.has_branches = len(before_branches) < len(outcomes)  # or has started one since
        # An earlier entry may have ended later, beside the branches or in a retry.
        branched_ms = outcomes[len(before_branches)].started_ms if self.has_branches else inf
        self._before_branches = {
            entry.name
            for entry in before_branches
            if entry.ended_ms is not None and entry.ended_ms <= branched_ms
        }

    def needs_order(self, entry: ReplayEntry, *, is_in_branch: bool) -> bool:
        """Check whether an outcome needs a position. Most steps do not, because they succeed at
        once and before the function has any branch. Hot path."""
        is_plain = entry.kind == "step" and entry.state == COMPLETED and entry.attempts == 1
        if is_in_branch or entry.position is not None or not is_plain:
            return True
        return self.has_branches and entry.name not in self._before_branches

    def reach(self, name: str, task: object) -> None:
        entry = self.unreached.pop(name, None)
        if entry is not None:
            self._furthest[task] = max(entry.number, self._furthest.get(task, 0))

    def is_ahead_of(self, entry: ReplayEntry, tasks: Iterable[object]) -> bool:
        """Check whether an entry is newer than all that these tasks have reached."""
        return all(entry.number > self._furthest.get(task, 0) for task in tasks)

    def receive(self, name: str) -> int | None:
        """Note a received outcome, and return its position unless it already has one."""
        self._received.add(name)
        if name in self._predecessors:
            return None
        self._last_position += 1
        return self._last_position

    def is_next(self, name: str | None) -> bool:
        """Check whether no recorded outcome precedes that of an entry, or of a new call."""
        if name in self._predecessors:
            return self._predecessors[name] in self._received
        return not self.unreached

    def predecessor_of(self, name: str) -> str | None:
        return self._predecessors.get(name)

    def has_arrived_at(self, timer: ReplayEntry) -> bool:
        """Check whether the function has come as far as when a timer fired, or last waited."""
        oldest = next(iter(self.unreached.values()), None)
        return self.is_next(timer.name) and (oldest is None or oldest.number > timer.number)

    def skipped_ms(self) -> int:
        """Return the total duration of the timers that this attempt has fired early."""
        fired = (timer for name, timer in self.timers.items() if name in self._received)
        return sum(max(0, (timer.ended_ms or 0) - timer.started_ms) for timer in fired)

    def was_received(self, entry: ReplayEntry) -> bool:
        """Check whether the function has received an entry's outcome, in any attempt."""
        if entry.position is not None or entry.name in self._received:
            return True
        if entry.fingerprint is not None or not entry.has_ended or not self.recorded:
            return False
        # An entry without a fingerprint is of format 11, which records no positions. Its
        # outcome counts as received if another entry of that format started after it had ended.
        legacy = (each for each in reversed(self.recorded) if each.fingerprint is None)
        last = next(legacy, entry)
        return last.number > entry.number and last.started_ms >= (entry.ended_ms or 0)

    def rename(self, name: str, new_name: str) -> None:
        """Let another call take the place of an entry in the order."""
        if name in self._predecessors:
            self._predecessors[new_name] = self._predecessors[name]
            self._received.add(name)
