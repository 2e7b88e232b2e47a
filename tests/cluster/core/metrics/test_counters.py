"""Tests for counters that report repeated problems at a limited rate."""

from hypothesis import given
from hypothesis import strategies as st

from cluster.core.metrics.counters import (
    REPORT_INTERVAL_S,
    SUBJECTS_MAX,
    Count,
    RateLimitedCounters,
)


def test_the_first_occurrence_is_reported_at_once_and_repeats_together() -> None:
    """Repeats within a minute are counted, and reported when the minute has passed."""
    counters = RateLimitedCounters[str]()
    counters.record("a", example="x")
    assert counters.due(0.0) == [("a", Count(1, example="x"))]
    for number in range(5):
        counters.record("a", failed=number == 3, hops=number, example=f"y{number}")
    assert counters.due(REPORT_INTERVAL_S - 1) == []
    counters.record("b")
    assert counters.due(REPORT_INTERVAL_S - 1) == [("b", Count(1))]
    assert counters.due(REPORT_INTERVAL_S) == [("a", Count(5, 1, 4, "y0"))]
    assert counters.due(9 * REPORT_INTERVAL_S) == []


@given(st.lists(st.tuples(st.integers(0, 100), st.integers(0, 20)), max_size=200))
def test_no_count_is_lost_and_reports_are_bounded(happened: list[tuple[int, int]]) -> None:
    """Every occurrence is counted once, and the number of reports per minute is bounded."""
    counters, now, reports = RateLimitedCounters[int](), 0, []
    for subject, pause in happened:
        now += pause
        counters.record(subject)
        reports += [(now, about, count.times) for about, count in counters.due(now)]
    reports += [
        (now + REPORT_INTERVAL_S, about, count.times)
        for about, count in counters.due(now + REPORT_INTERVAL_S)
    ]
    assert sum(times for _, _, times in reports) == len(happened)
    for at, about, _ in reports:
        near = [one for one in reports if at <= one[0] < at + REPORT_INTERVAL_S]
        assert len([one for one in near if one[1] == about]) == 1
        assert len(near) <= 2 * (SUBJECTS_MAX + 1)
