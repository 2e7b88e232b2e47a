"""The attempts of a handler in each interval of the last minutes. Pure code, no I/O."""

from collections.abc import Iterable, Mapping
from dataclasses import asdict, dataclass
from typing import Any, Final

INTERVAL_MS: Final = 10_000
INTERVALS_MAX: Final = 90


@dataclass(slots=True)
class Interval:
    """The attempts that have ended in one interval."""

    start_ms: int
    attempts: int = 0
    failures: int = 0
    conflicts: int = 0
    duration_ms_total: int = 0
    duration_ms_max: int = 0


class Activity:
    """The most recent intervals in which one handler had attempts on one node."""

    def __init__(self) -> None:
        self._intervals: dict[int, Interval] = {}
        self._latest = Interval(0)

    def count(self, started_ms: int, duration_ms: int) -> Interval:
        """Count an attempt, and return its interval. Hot path."""
        start_ms = (started_ms + duration_ms) // INTERVAL_MS * INTERVAL_MS
        interval = self._intervals.get(start_ms)
        if interval is None:
            if len(self._intervals) == INTERVALS_MAX:
                del self._intervals[next(iter(self._intervals))]
            interval = self._latest = self._intervals[start_ms] = Interval(start_ms)
        interval.attempts += 1
        if duration_ms:
            interval.duration_ms_total += duration_ms
            interval.duration_ms_max = max(interval.duration_ms_max, duration_ms)
        return interval

    def count_refused(self) -> None:
        """Count that the effects of a recent attempt were rejected."""
        self._latest.failures += 1

    def count_conflict(self) -> None:
        self._latest.conflicts += 1

    def recent(self, wall_ms: int) -> list[dict[str, int]]:
        """Return the intervals of the last minutes, oldest first."""
        from_ms = wall_ms - INTERVALS_MAX * INTERVAL_MS
        return [asdict(each) for start, each in sorted(self._intervals.items()) if start > from_ms]


def merge_activity(histories: Iterable[Mapping[str, Any]]) -> dict[str, Any]:
    """Add up the activity in several nodes' responses to `hooks.history`."""
    totals: dict[int, Interval] = {}
    for history in histories:
        for each in history["activity"]:
            total = totals.setdefault(each["start_ms"], Interval(each["start_ms"]))
            total.attempts += each["attempts"]
            total.failures += each["failures"]
            total.conflicts += each["conflicts"]
            total.duration_ms_total += each["duration_ms_total"]
            total.duration_ms_max = max(total.duration_ms_max, each["duration_ms_max"])
    return {"interval_ms": INTERVAL_MS, "activity": [asdict(totals[at]) for at in sorted(totals)]}
