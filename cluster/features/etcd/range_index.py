"""Find the key ranges that contain a key, without checking every range.

The node uses this to find the etcd watches that a write concerns. The bounds of all ranges divide
the keys into *segments*. All keys of a segment lie in the same ranges, so `find` caches its result
for each segment.
"""

from bisect import bisect_left, bisect_right, insort
from collections.abc import Hashable, Iterable
from typing import Final

Range = tuple[bytes, bytes]
"""The first key, and the first key after the range. It must not be empty."""

CACHED_SEGMENTS_MAX: Final = 256
STEPS_MAX: Final = 100_000
"""How many ranges one search may visit: a few milliseconds."""


class RangeIndex[T: Hashable]:
    """Items by key range.

    The number of ranges that contain a key is the number that start at or before it, minus the
    number that end there. So a key in no range costs two binary searches.
    """

    def __init__(self) -> None:
        self._items: dict[Range, dict[T, None]] = {}
        self._ranges: list[Range] = []  # sorted, as are the next two
        self._starts: list[bytes] = []
        self._ends: list[bytes] = []
        self._cache: dict[int, list[Range]] = {}  # by the number of bounds up to the key

    def __bool__(self) -> bool:
        return bool(self._items)

    def add(self, item: T, keys: Range) -> None:
        if keys not in self._items:
            self._items[keys] = {}
            insort(self._ranges, keys)
            insort(self._starts, keys[0])
            insort(self._ends, keys[1])
            self._cache.clear()
        self._items[keys][item] = None

    def remove(self, item: T, keys: Range) -> None:
        del self._items[keys][item]
        if not self._items[keys]:
            at = bisect_left(self._ranges, keys)
            del self._items[keys], self._ranges[at], self._starts[at]
            del self._ends[bisect_left(self._ends, keys[1])]
            self._cache.clear()

    def all(self) -> list[T]:
        return [item for items in self._items.values() for item in items]

    def find(self, keys: Iterable[bytes]) -> list[T]:
        """Return the items whose range has one of the keys, or all if that is faster. Hot path."""
        found: dict[Range, None] = {}
        steps = 0
        for key in keys:
            started, ended = bisect_right(self._starts, key), bisect_right(self._ends, key)
            if started == ended:
                continue
            if (ranges := self._cache.get(started + ended)) is None:
                # Walk back from the last range that has started, until all open ones are found.
                ranges, at = [], started
                while len(ranges) < started - ended:
                    at -= 1
                    if self._ranges[at][1] > key:
                        ranges.append(self._ranges[at])
                steps += started - at
                if len(self._cache) >= CACHED_SEGMENTS_MAX:
                    self._cache.clear()
                self._cache[started + ended] = ranges
            steps += len(ranges)
            if steps > STEPS_MAX:
                return self.all()
            found.update(dict.fromkeys(ranges))
        return [item for each in found for item in self._items[each]]
