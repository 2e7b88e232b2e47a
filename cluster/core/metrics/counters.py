"""Count repeated occurrences, to report each subject at most once a minute.

The first occurrence is reported at once. Later ones are counted until the minute is over. This
module is pure.
"""

from typing import Final, NamedTuple

REPORT_INTERVAL_S: Final = 60.0
SUBJECTS_MAX: Final = 30
"""The number of subjects counted separately in a minute. Further ones are counted together."""


class Count(NamedTuple):
    """The occurrences since the last report."""

    times: int = 0
    failures: int = 0
    hops: int = 0  # the longest chain of effects that led to one
    example: str | None = None  # the detail of the first one


class RateLimitedCounters[S]:
    """Counts by subject. Those that are counted together have the subject None."""

    def __init__(self) -> None:
        self._counts: dict[S | None, Count] = {}
        self._reported_at: dict[S | None, float] = {}

    def record(
        self, subject: S, *, example: str | None = None, failed: bool = False, hops: int = 0
    ) -> None:
        """Count one occurrence."""
        known = self._counts.keys() | self._reported_at.keys()
        about: S | None = subject
        if subject not in known and len(known) >= SUBJECTS_MAX:
            about = example = None
        count = self._counts.get(about) or Count(example=example)
        self._counts[about] = count._replace(
            times=count.times + 1, failures=count.failures + failed, hops=max(count.hops, hops)
        )

    def due(self, now: float) -> list[tuple[S | None, Count]]:
        """Return the counts that are due to be reported, and reset them."""
        self._reported_at = {
            subject: at for subject, at in self._reported_at.items() if now - at < REPORT_INTERVAL_S
        }
        found = [each for each in self._counts.items() if each[0] not in self._reported_at]
        for subject, _ in found:
            del self._counts[subject]
            self._reported_at[subject] = now
        return found
