"""Carry a group's position over to another number of partitions, or to another group.

Merged partitions had different floors, and the new one must start at the lowest. So the group keeps
the former floors and completions as its *inherited position*, and its members skip the events that
this covers. Only the hook service does that, so only the groups of handlers inherit.
"""

from collections.abc import Sequence
from typing import Any, Final, NamedTuple

import apsw
import msgpack

from pubsub.apply import Apply
from pubsub.group_state import group_tables as tables
from pubsub.group_state.group_tables import Group
from tremula.groups.assignment import Partition, partition_of

SCHEMA: Final = """
CREATE TABLE IF NOT EXISTS group_inheritances(
    group_id INTEGER PRIMARY KEY,
    last_revision INTEGER NOT NULL,  -- the highest that it covers
    position BLOB NOT NULL           -- msgpack [floors, completions]
) STRICT;
CREATE TABLE IF NOT EXISTS group_sources(
    group_id INTEGER NOT NULL,
    source_id INTEGER NOT NULL,      -- a group that it continues, which may have been deleted
    is_pending INTEGER NOT NULL,     -- it has not inherited that group's position yet
    PRIMARY KEY(group_id, source_id)
) STRICT, WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS group_starts(
    group_id INTEGER PRIMARY KEY,    -- the group of one node
    floor INTEGER NOT NULL           -- it has passed over the events up to here
) STRICT;
"""
TABLES_BY_GROUP: Final = ("group_inheritances", "group_sources", "group_starts")


class Position(NamedTuple):
    """The events that a group has completed."""

    last_revision: int
    floors: Sequence[int]  # by partition
    completions: frozenset[int]

    def covers(self, key: str, revision: int) -> bool:
        """Return whether the event with this key, or this topic if it has none, is completed."""
        floor = self.floors[partition_of(key, len(self.floors))]
        return revision <= floor or revision in self.completions


NOTHING: Final = Position(0, (0,), frozenset())


def inherited(connection: apsw.Connection, group: str, after: int = 0) -> Position:
    """Return a group's inherited position, or NOTHING if it covers no revision above `after`."""
    row = connection.execute(
        "SELECT last_revision, position FROM group_inheritances"
        " JOIN consumer_groups ON id = group_id WHERE name = ? AND last_revision > ?",
        (group, after),
    ).get
    if row is None:
        return NOTHING
    last_revision, packed = row
    floors, completions = msgpack.unpackb(packed)
    return Position(last_revision, floors, frozenset(completions))


def sources(connection: apsw.Connection, group: Group, *, pending_only: bool) -> list[Group]:
    """Return the groups that a group continues."""
    rows = connection.execute(
        "SELECT g.* FROM group_sources JOIN consumer_groups AS g ON id = source_id"
        " WHERE group_id = ? AND is_pending >= ? ORDER BY id",
        (group.id, pending_only),
    )
    return [Group(*row) for row in rows]


def add_source(apply: Apply, group: Group, source: Group, *, is_pending: bool) -> None:
    """Record that `group` continues `source`."""
    apply.connection.execute(
        "INSERT INTO group_sources VALUES(?1, ?2, ?3)"
        " ON CONFLICT DO UPDATE SET is_pending = max(is_pending, ?3)",
        (group.id, source.id, is_pending),
    )


def detach(apply: Apply, group: Group) -> None:
    """Make a group independent of its sources and its heirs."""
    apply.connection.execute(
        "DELETE FROM group_sources WHERE ? IN (group_id, source_id)", (group.id,)
    )


def record_start(apply: Apply, group: str, floor: int) -> None:
    """Record where a new group begins, for `latecomers`."""
    query = "REPLACE INTO group_starts SELECT id, ? FROM consumer_groups WHERE name = ?"
    apply.connection.execute(query, (floor, group))


def latecomers(connection: apsw.Connection, groups: Sequence[Group]) -> list[Group]:
    """Return the groups that began after events which none of the others has completed."""
    query = "SELECT floor FROM group_starts WHERE group_id = ?"
    starts = {each: connection.execute(query, (each.id,)).get or 0 for each in groups}
    reached = min(starts.values(), default=0)
    for group in sorted(groups, key=starts.__getitem__):
        if starts[group] <= reached:
            reached = max(reached, min(stored_position(connection, group).floors))
    return [group for group in groups if starts[group] > reached]


def rebuild(apply: Apply, group: Group, partitions: int, ignored: Sequence[Group]) -> None:
    """Give a group new partitions, in which all is completed that it or a pending source has
    completed, unless that is `ignored`. None of these groups may have members."""
    connection = apply.connection
    merged = [group, *sources(connection, group, pending_only=True)]
    counted = [each for each in merged if each not in ignored]
    positions = [stored_position(connection, each) for each in counted]
    positions += [inherited(connection, each.name) for each in counted]
    # All counts are powers of two, so each of the finest partitions is part of one coarser one.
    finest = max(partitions, *(len(each.floors) for each in positions))
    floors = [
        max(each.floors[number % len(each.floors)] for each in positions)
        for number in range(finest)
    ]
    lowest = min(floors)
    completions = sorted({done for each in positions for done in each.completions if done > lowest})
    token = max(each.token for each in merged)  # external systems may have seen it
    for table in ("group_partitions", "group_completions"):
        connection.execute(f"DELETE FROM {table} WHERE group_id = ?", (group.id,))
    rows = [
        Partition(number, None, token, None, floor=min(floors[number::partitions]))
        for number in range(partitions)
    ]
    tables.store_partitions(connection, group.id, rows)
    connection.execute(
        "REPLACE INTO group_inheritances VALUES(?, ?, ?)",
        (group.id, max(floors + completions), msgpack.packb([floors, completions])),
    )
    connection.execute(
        "UPDATE consumer_groups SET partitions = ?, token = ? WHERE id = ?",
        (partitions, token, group.id),
    )
    _end_pending(apply, group)
    tables.record_change(apply, group.name)


def discard(apply: Apply, group: Group) -> None:
    """Forget what a group has inherited or is about to inherit, because it was moved."""
    for table in ("group_inheritances", "group_starts"):
        apply.connection.execute(f"DELETE FROM {table} WHERE group_id = ?", (group.id,))
    _end_pending(apply, group)


def _end_pending(apply: Apply, group: Group) -> None:
    query = "UPDATE group_sources SET is_pending = 0 WHERE group_id = ?"
    apply.connection.execute(query, (group.id,))


def stored_position(connection: apsw.Connection, group: Group) -> Position:
    """Return what a group has completed itself, without what it has inherited."""
    floors = [partition.floor for partition in tables.load_partitions(connection, group.id)]
    rows: list[Any] = connection.execute(
        "SELECT revision FROM group_completions WHERE group_id = ?", (group.id,)
    ).fetchall()
    completions = [revision for (revision,) in rows]
    return Position(max(floors + completions), floors, frozenset(completions))
