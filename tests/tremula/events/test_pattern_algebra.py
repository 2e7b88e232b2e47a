"""Relations between two patterns: overlap, cover and specificity."""

from itertools import product

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tremula.events.topics import Pattern, pattern_covers, patterns_overlap, specificity

WORDS = ("a", "b", "c")  # "c" appears in no pattern and represents any other word
TOPICS = [".".join(topic) for length in range(1, 6) for topic in product(WORDS, repeat=length)]

segments = st.lists(st.sampled_from(["a", "b", "*"]), min_size=1, max_size=4)
patterns = st.builds(
    lambda words, tail: ".".join([*words, ">"] if tail else words), segments, st.booleans()
) | st.just(">")


def _matching(pattern: str) -> frozenset[str]:
    return frozenset(filter(Pattern(pattern).matches, TOPICS))


@given(patterns, patterns)
def test_patterns_overlap_if_a_topic_matches_both(left: str, right: str) -> None:
    """Two patterns overlap, in either order, exactly when some topic matches both."""
    both = _matching(left) & _matching(right)

    assert patterns_overlap(left, right) == patterns_overlap(right, left) == bool(both)


@given(patterns, patterns)
def test_cover_is_inclusion_of_matched_topics(wide: str, narrow: str) -> None:
    """One pattern covers another exactly when it matches all of the other's topics."""
    assert pattern_covers(wide, narrow) == (_matching(narrow) <= _matching(wide))


@given(patterns, patterns)
def test_a_covered_pattern_is_more_specific(wide: str, narrow: str) -> None:
    """A pattern sorts before any pattern that covers it, and different patterns never tie."""
    if wide == narrow:
        assert specificity(wide) == specificity(narrow)
    elif pattern_covers(wide, narrow):
        assert specificity(narrow) < specificity(wide)
    else:
        assert specificity(narrow) != specificity(wide)


@pytest.mark.parametrize(
    "ordered",
    [["logs.audit", "logs.*", "logs.>", "*.audit", "*.*", ">"], ["a.b.c", "a.b.>", "a.*.c", "a.>"]],
)
def test_literals_sort_before_wildcards(ordered: list[str]) -> None:
    """Literals sort before `*` and `*` before `>`, with earlier segments taking precedence."""
    shuffled = [*ordered[2:], *ordered[:2]]

    assert sorted(shuffled, key=specificity) == ordered
