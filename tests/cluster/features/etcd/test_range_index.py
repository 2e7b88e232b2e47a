"""The index of key ranges, compared with a scan of all ranges."""

from itertools import product
from random import Random

from cluster.features.etcd.range_index import Range, RangeIndex

KEYS = [bytes(key) for length in range(4) for key in product(b"\0ab", repeat=length)]


def test_it_finds_exactly_the_ranges_with_a_key() -> None:
    """Each step adds an item or removes it, and then searches a few times."""
    index, model, random = RangeIndex[int](), dict[int, Range](), Random(1)
    for item in random.choices(range(12), k=1_000):
        if item in model:
            index.remove(item, model.pop(item))
        else:
            start, end = sorted(random.sample(KEYS[: random.choice([4, 40])], 2))
            index.add(item, model.setdefault(item, (start, end)))
        for keys in (random.sample(KEYS, count) for count in (1, 1, 3)):
            expected = [i for i, (a, b) in model.items() if any(a <= key < b for key in keys)]
            assert sorted(index.find(keys)) == sorted(expected)


def test_a_search_that_would_take_long_returns_everything() -> None:
    """Nested ranges make the work quadratic."""
    index = RangeIndex[int]()
    index.add(-1, (b"y", b"z"))
    for item in range(1_000):
        index.add(item, (b"%04d" % item, b"x"))
    assert -1 not in index.find([b"0999"])
    assert -1 in index.find(b"%04d" % each for each in range(1_000))
