"""Counting what happens again and again, and telling it now and then."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from cluster.node.counters import EVERY_S, TOLD_APART_MAX, Count, RateLimitedCounters


def test_the_first_is_told_at_once_and_the_rest_together() -> None:
    """What comes within the minute is one more count, told when the minute is over."""
    tallies = RateLimitedCounters[str]()
    tallies.note("a", example="x")
    assert tallies.due(0.0) == [("a", Count(1, example="x"))]
    for number in range(5):
        tallies.note("a", failed=number == 3, hops=number, example=f"y{number}")
    assert tallies.due(EVERY_S - 1) == []
    tallies.note("b")
    assert tallies.due(EVERY_S - 1) == [("b", Count(1))]
    assert tallies.due(EVERY_S) == [("a", Count(5, 1, 4, "y0"))]
    assert tallies.due(9 * EVERY_S) == []


@given(st.lists(st.tuples(st.integers(0, 100), st.integers(0, 20)), max_size=200))
def test_nothing_is_lost_and_little_is_told(happened: list[tuple[int, int]]) -> None:
    """Each is counted once, whatever it was; a minute tells no more than so many things."""
    tallies, now, told = RateLimitedCounters[int](), 0, []
    for subject, pause in happened:
        now += pause
        tallies.note(subject)
        told += [(now, about, count.times) for about, count in tallies.due(now)]
    told += [(now + EVERY_S, about, count.times) for about, count in tallies.due(now + EVERY_S)]
    assert sum(times for _, _, times in told) == len(happened)
    for at, about, _ in told:
        near = [one for one in told if at <= one[0] < at + EVERY_S]
        assert len([one for one in near if one[1] == about]) == 1
        assert len(near) <= 2 * (TOLD_APART_MAX + 1)
