"""Find the readers that want an event, at a cost independent of the number of other readers.

This module must not know what a reader is, or whether an event is published.
"""

from collections.abc import Hashable, Iterator

from pubsub.pattern_index import PatternIndex
from tremula.events.topics import Pattern
from tremula.limits.events import TOPIC_MATCHES_CACHED_MAX


class _Readers[R: Hashable]:
    """The readers of one pattern, by the key or the key prefix that they require."""

    __slots__ = ("by_key", "by_prefix", "lengths")

    def __init__(self) -> None:
        self.by_key: dict[str, dict[R, None]] = {}
        self.by_prefix: dict[str, dict[R, None]] = {}
        self.lengths: tuple[int, ...] = ()  # distinct prefix lengths: one lookup for each


class ReaderIndex[R: Hashable]:
    """An index of readers by topic pattern, and by key or key prefix."""

    def __init__(self) -> None:
        self.keyed_count = 0  # readers of one key
        self._by_pattern: dict[Pattern, _Readers[R]] = {}
        self._patterns: PatternIndex[_Readers[R]] = PatternIndex()
        self._by_topic: dict[str, list[_Readers[R]]] = {}  # cache for recently seen topics

    def add(
        self, reader: R, pattern: Pattern, key_prefix: str = "", key: str | None = None
    ) -> None:
        """Register `reader` for events that match `pattern`, and `key` or else `key_prefix`."""
        readers = self._by_pattern.get(pattern)
        if readers is None:
            readers = self._by_pattern[pattern] = _Readers()
            self._patterns.add(pattern.text, readers)
            self._by_topic.clear()
        if key is not None:
            readers.by_key.setdefault(key, {})[reader] = None
            self.keyed_count += 1
        else:
            readers.by_prefix.setdefault(key_prefix, {})[reader] = None
            readers.lengths = _lengths(readers)

    def remove(
        self, reader: R, pattern: Pattern, key_prefix: str = "", key: str | None = None
    ) -> None:
        """Unregister a reader that was added with the same arguments."""
        readers = self._by_pattern[pattern]
        if key is not None:
            _discard(readers.by_key, key, reader)
            self.keyed_count -= 1
        elif _discard(readers.by_prefix, key_prefix, reader):
            readers.lengths = _lengths(readers)
        if not (readers.by_prefix or readers.by_key):
            del self._by_pattern[pattern]
            self._patterns.discard(pattern.text, readers)
            self._by_topic.clear()

    def readers_for(self, topic: str, key: str | None) -> Iterator[R]:
        """Yield each reader that wants an event, once. Hot path."""
        matching = self._by_topic.get(topic)
        if matching is None:
            matching = self._match(topic)
        for readers in matching:
            if key in readers.by_key:
                yield from readers.by_key[key]
            for length in readers.lengths:
                if length <= len(key or ""):
                    yield from readers.by_prefix.get((key or "")[:length], ())

    def _match(self, topic: str) -> list[_Readers[R]]:
        if len(self._by_topic) >= TOPIC_MATCHES_CACHED_MAX:
            self._by_topic.clear()
        found = self._by_topic[topic] = self._patterns.matching(topic)
        return found


def _discard[R: Hashable](table: dict[str, dict[R, None]], name: str, reader: R) -> bool:
    """Remove a reader from an entry, and return whether that was the entry's last one."""
    del table[name][reader]
    if table[name]:
        return False
    del table[name]
    return True


def _lengths[R: Hashable](readers: _Readers[R]) -> tuple[int, ...]:
    return tuple(sorted({len(prefix) for prefix in readers.by_prefix}))
