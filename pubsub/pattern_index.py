"""Find the patterns that match a topic, at a cost independent of the number of other patterns.

A topic consists of segments, as in `orders.eu.paid`. In a pattern, `*` matches one segment, and a
final `>` matches all remaining ones. `matching` builds the patterns that could match, segment by
segment, and follows only the prefixes with which a stored pattern begins.
"""

from collections.abc import Hashable

from tremula.events.topics import OUTPUT_TOPIC, split_patterns


class PatternIndex[V: Hashable]:
    """A set of (pattern, value) pairs, searched as a trie of segments. Patterns must be valid."""

    def __init__(self) -> None:
        self._values: dict[str, dict[V, None]] = {}  # by pattern
        self._branches: dict[str, int] = {}  # how many patterns begin with "a.", "a.*." and so on

    def __bool__(self) -> bool:
        return bool(self._values)

    def add(self, pattern: str, value: V) -> None:
        """Add a pair, unless it is present."""
        for each in split_patterns(pattern):
            if each not in self._values:
                self._values[each] = {}
                self._count_branches(each, 1)
            self._values[each][value] = None

    def discard(self, pattern: str, value: V) -> None:
        """Remove a pair, if it is present."""
        for each in split_patterns(pattern):
            if (values := self._values.get(each)) is not None:
                values.pop(value, None)
                if not values:
                    del self._values[each]
                    self._count_branches(each, -1)

    def matching(self, topic: str) -> list[V]:
        """Return the values of all patterns that match a topic."""
        if topic == OUTPUT_TOPIC:  # no wildcard matches it
            return list(self._values.get(topic, ()))
        *parents, last = topic.split(".")
        prefixes, patterns = [""], []
        for segment in parents:
            patterns += [f"{prefix}>" for prefix in prefixes]
            prefixes = [
                branch
                for prefix in prefixes
                for branch in (f"{prefix}{segment}.", f"{prefix}*.")
                if branch in self._branches
            ]
        patterns += [prefix + end for prefix in prefixes for end in (last, "*", ">")]
        return [value for pattern in patterns for value in self._values.get(pattern, ())]

    def _count_branches(self, pattern: str, change: int) -> None:
        branch = ""
        for segment in pattern.split(".")[:-1]:
            branch += f"{segment}."
            if count := self._branches.get(branch, 0) + change:
                self._branches[branch] = count
            else:
                del self._branches[branch]
