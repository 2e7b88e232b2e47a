"""Events that retention took before a group had read them: how many, so that somebody is told.

Retention waits for protected groups, but the cap of the whole log for nobody, and rules not for
unprotected ones. A group counts an event of its own unless it has completed it; a competing one,
once it was handed out.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import Any, Final, NamedTuple

import apsw

from pubsub.apply import Apply
from pubsub.consumer_groups.addressing import ADDRESSED
from pubsub.consumer_groups.assignment import partition_of
from pubsub.consumer_groups.event_summaries import outline
from pubsub.limits import LOSERS_COUNTED_MAX
from pubsub.log import Batch
from pubsub.topics import Pattern

SCHEMA: Final = """
CREATE TABLE IF NOT EXISTS group_losses(
    group_id INTEGER PRIMARY KEY,
    events INTEGER NOT NULL,         -- that retention took unread
    steady_ms INTEGER NOT NULL       -- when it last did
) STRICT;
"""
TABLES_BY_GROUP: Final = ("group_losses",)
COUNTED_SINCE: Final = 4
"""The entry version: older releases keep no such table."""


class Loss(NamedTuple):
    """What a group has lost."""

    events: int
    steady_ms: int


class _Reader:
    """A group that has not read everything that may go."""

    def __init__(self, connection: apsw.Connection, identity: int, name: str, pattern: str) -> None:
        self.id = identity
        self.name = name
        self.matches = Pattern(pattern).matches
        self.lost = 0
        rows: Iterable[Any] = connection.execute(
            "SELECT coalesce(cursor, floor) FROM group_partitions"
            " LEFT JOIN competing_groups USING(group_id) WHERE group_id = ? ORDER BY partition",
            (identity,),
        )
        self._floors = [int(floor) for (floor,) in rows]
        self._completed: frozenset[int] | None = None
        self._connection = connection

    def lacks(self, revision: int, key: str) -> bool:
        """Whether the group has yet to deal with an event."""
        if revision <= self._floors[partition_of(key, len(self._floors))]:
            return False
        if self._completed is None:
            rows: Iterable[Any] = self._connection.execute(
                "SELECT revision FROM group_completions WHERE group_id = ?", (self.id,)
            )
            self._completed = frozenset(revision for (revision,) in rows)
        return revision not in self._completed


class Losses:
    """Counts during one slice of retention, which takes events up to `limit`."""

    def __init__(self, apply: Apply, limit: int) -> None:
        self._apply = apply
        self._readers: list[_Reader] = []
        if apply.version >= COUNTED_SINCE:
            rows: Iterable[Any] = apply.connection.execute(
                "SELECT g.id, name, pattern FROM consumer_groups AS g"
                " JOIN group_partitions AS p ON p.group_id = g.id"
                " GROUP BY g.id HAVING min(floor) < ? ORDER BY min(floor), g.id LIMIT ?",
                (limit, LOSERS_COUNTED_MAX),
            ).fetchall()
            self._readers = [_Reader(apply.connection, *row) for row in rows]
        self._by_topic: dict[str, list[_Reader]] = {}

    def took(self, batch: Batch, kept: Collection[int]) -> None:
        """All events of a batch went but those of some revisions."""
        if not self._readers:
            return
        for revision, found in enumerate(outline(batch.blob), batch.first_revision):
            if found is None or revision in kept:
                continue
            topic, key, named, _ = found
            readers = self._by_topic.get(topic)
            if readers is None:
                is_sent = topic in ADDRESSED  # to one group, whatever its pattern is
                readers = [one for one in self._readers if is_sent or one.matches(topic)]
                self._by_topic[topic] = readers
            for reader in readers:
                if named in (None, reader.name) and reader.lacks(revision, key or topic):
                    reader.lost += 1

    def store(self) -> None:
        """Add them to what was lost before."""
        self._apply.connection.executemany(
            "INSERT INTO group_losses VALUES(?1, ?2, ?3) ON CONFLICT(group_id)"
            " DO UPDATE SET events = events + ?2, steady_ms = ?3",
            [(one.id, one.lost, self._apply.steady_ms) for one in self._readers if one.lost],
        )


def loss_of(connection: apsw.Connection, group_id: int) -> Loss | None:
    """What retention has taken unread from a group, if anything."""
    row = connection.execute(
        "SELECT events, steady_ms FROM group_losses WHERE group_id = ?", (group_id,)
    ).get
    return None if row is None else Loss._make(row)
