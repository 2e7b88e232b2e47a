"""The index of patterns agrees with matching each pattern by itself."""

from itertools import product
from random import Random

from pubsub.pattern_index import PatternIndex
from tremula.events.topics import Pattern


def test_it_finds_exactly_the_matching_patterns_while_they_come_and_go() -> None:
    """The index agrees with matching each pattern separately."""
    topics = [".".join(each) for n in range(1, 5) for each in product("ab", repeat=n)]
    patterns = [
        ".".join((*each, last))
        for n in range(3)
        for each in product("ab*", repeat=n)
        for last in "ab*>"
    ]
    random, index, present = Random(0), PatternIndex[str](), set[str]()
    for _ in range(200):
        pattern = random.choice(patterns)
        (index.discard if pattern in present else index.add)(pattern, pattern)
        present ^= {pattern}
        topic = random.choice(topics)
        expected = [each for each in sorted(present) if Pattern(each).matches(topic)]
        assert sorted(index.matching(topic)) == expected
    for pattern in present:
        index.discard(pattern, pattern)
    assert not index
