"""Find the events of a log entry that runs wait for, without a query for the others."""

from collections.abc import Iterable
from typing import Any

import apsw

from cluster.features.workflows.table import ANY_KEY
from pubsub.pattern_index import PatternIndex
from tremula.events.event import topic_name
from tremula.limits.events import TOPIC_MATCHES_CACHED_MAX


class WaitIndex:
    """The patterns and keys of all waits, and perhaps others. `workflow_waits` decides."""

    def __init__(self) -> None:
        self.keys: dict[str, set[str]] = {}  # by pattern
        self.withdrawn: list[tuple[str, str]] = []  # may be unused, unless that is rolled back
        self._patterns: PatternIndex[str] = PatternIndex()
        self._by_topic: dict[int | str, list[str]] = {}

    def add(self, pattern: str, key: str) -> None:
        if pattern not in self.keys:
            self._patterns.add(pattern, pattern)
            self._by_topic.clear()
        self.keys.setdefault(pattern, set()).add(key)

    def prune(self, connection: apsw.Connection) -> None:
        """Forget what no run waits for any longer. Call it after all operations of an entry."""
        query = "SELECT 1 FROM workflow_waits WHERE pattern = ? AND key = ? LIMIT 1"
        while self.withdrawn:
            pattern, key = self.withdrawn.pop()
            if pattern in self.keys and not connection.execute(query, (pattern, key)).get:
                self.keys[pattern].discard(key)
                if not self.keys[pattern]:
                    del self.keys[pattern]
                    self._patterns.discard(pattern, pattern)
                    self._by_topic.clear()

    def first_matches(self, events: Iterable[Any], first: int) -> dict[tuple[str, str], int]:
        """Return the revision of the first stored event for each pattern and key. Hot path."""
        found: dict[tuple[str, str], int] = {}
        by_topic = self._by_topic
        if len(by_topic) > TOPIC_MATCHES_CACHED_MAX:
            by_topic.clear()
        for revision, event in enumerate(events, first):
            if (patterns := by_topic.get(event[0])) is None:
                patterns = by_topic[event[0]] = self._patterns.matching(topic_name(event[0]))
            for pattern in patterns:
                for key in (event[1], ANY_KEY):
                    if key in self.keys[pattern]:
                        found.setdefault((pattern, key), revision)
        return found
