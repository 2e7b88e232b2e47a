"""Wait times, run times and failures of jobs, for metrics and charts.

Each node counts the attempts that it applies, so all workers are covered. The counts are not state:
they are kept in memory, and start again with the process or after a snapshot is installed.
"""

from bisect import bisect_left
from dataclasses import dataclass, field
from typing import Final

from tremula.limits.events import (
    JOB_SERIES_MAX,
    JOB_SERIES_PER_QUEUE_MAX,
    QUEUE_HISTORIES_MAX,
)

OTHERS: Final = "(others)"
BOUNDS_MS: Final = (10, 50, 250, 1_000, 2_500, 10_000, 30_000, 60_000, 300_000, 900_000, 3_600_000)
INTERVAL_MS: Final = 300_000
INTERVALS: Final = 72  # six hours


@dataclass(slots=True)
class Durations:
    """A histogram over `BOUNDS_MS`."""

    counts: list[int] = field(default_factory=lambda: [0] * (len(BOUNDS_MS) + 1))
    total_ms: int = 0

    def add(self, duration_ms: int) -> None:
        self.counts[bisect_left(BOUNDS_MS, duration_ms)] += 1
        self.total_ms += max(0, duration_ms)  # the wall clock may have been set back


@dataclass(slots=True)
class AttemptStatistics:
    """The attempts of the jobs with one queue and name."""

    waits: Durations = field(default_factory=Durations)
    runs: Durations = field(default_factory=Durations)
    failures: int = 0
    dead: int = 0
    ignored_starts: int = 0


@dataclass(slots=True)
class Interval:
    """The attempts of a queue during `INTERVAL_MS`."""

    start_ms: int
    completed: int = 0
    failed: int = 0
    longest_wait_ms: int = 0


class JobStatistics:
    """The counts of one node. All times are on the wall clock."""

    def __init__(self) -> None:
        self.since_ms = 0  # earlier attempts were not counted
        self.series: dict[tuple[str, str], AttemptStatistics] = {}  # by queue and job name
        self._name_counts: dict[str, int] = {}  # by queue, the names with a series of their own
        self._histories: dict[str, dict[int, Interval]] = {}  # the least recently active first

    def record_start(self, queue: str, name: str, ready_ms: int, now_ms: int) -> None:
        """Count the wait before an attempt. Hot path."""
        wait_ms = now_ms - ready_ms
        self._series_of(queue, name).waits.add(wait_ms)
        interval = self._interval_at(queue, now_ms)
        interval.longest_wait_ms = max(interval.longest_wait_ms, wait_ms)

    def record_completion(self, queue: str, name: str, started_ms: int | None, now_ms: int) -> None:
        """Count a successful attempt. Hot path."""
        if started_ms is not None:
            self._series_of(queue, name).runs.add(now_ms - started_ms)
        self._interval_at(queue, now_ms).completed += 1

    def record_failure(self, queue: str, name: str, started_ms: int | None, now_ms: int) -> None:
        """Count a failed or lost attempt."""
        series = self._series_of(queue, name)
        if started_ms is not None:
            series.runs.add(now_ms - started_ms)
        series.failures += 1
        self._interval_at(queue, now_ms).failed += 1

    def record_dead(self, queue: str, name: str) -> None:
        """Count a job that became a dead letter."""
        self._series_of(queue, name).dead += 1

    def record_ignored_start(self, queue: str, name: str) -> None:
        """Count a start that was dropped, because a run has its id."""
        self._series_of(queue, name).ignored_starts += 1

    def history(self, queue: str, now_ms: int) -> list[Interval]:
        """Return a queue's intervals up to the current one, as far back as they are known."""
        known = self._histories.get(queue, {})
        last = now_ms // INTERVAL_MS
        first = max(last - INTERVALS + 1, min(last, self.since_ms // INTERVAL_MS))
        return [known.get(each) or self._new_interval(each) for each in range(first, last + 1)]

    def _series_of(self, queue: str, name: str) -> AttemptStatistics:
        series = self.series.get((queue, name))
        if series is not None:
            return series
        names = self._name_counts.get(queue, 0)
        if len(self.series) < JOB_SERIES_MAX and names < JOB_SERIES_PER_QUEUE_MAX:
            self._name_counts[queue] = names + 1
            labels = queue, name
        elif names:
            labels = queue, OTHERS
        else:
            labels = OTHERS, OTHERS
        if labels not in self.series:
            self.series[labels] = AttemptStatistics()
        return self.series[labels]

    def _interval_at(self, queue: str, now_ms: int) -> Interval:
        number = now_ms // INTERVAL_MS
        history = self._histories.get(queue)
        if history is None or number not in history:
            history = self._histories.pop(queue, {})
            self._histories[queue] = history
            history[number] = self._new_interval(number)
            if len(history) > INTERVALS:
                del history[next(iter(history))]
            if len(self._histories) > QUEUE_HISTORIES_MAX:
                del self._histories[next(iter(self._histories))]
        return history[number]

    def _new_interval(self, number: int) -> Interval:
        return Interval(start_ms=max(number * INTERVAL_MS, self.since_ms))
