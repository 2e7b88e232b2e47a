"""Carry a group's position over to another number of partitions, or to another group.

A partition's *floor* is the revision up to which all of its events are completed. *Completions* are
the finished events above it. If partitions with the floors 100 and 150 are merged, the new one must
start at 100, without repeating what the second has done. So the group keeps the former floors and
completions as its *inherited position*, and its members skip the events that this covers. Only the
hook service does that, so only the groups of handlers inherit. The groups that one takes over from
are its *sources*.

Partition counts are powers of two. A key's *slot* is its partition at the highest count, so `slot %
count` is its partition at any count.

The same position has a second use. An event that its handler has snoozed (postponed) holds back the
floor, and completions pile up above it. They are then *folded*: replaced by a higher inherited
floor, with the snoozed events as `waiting` exceptions (docs/adr/0084-scheduling-keys.md).

`position_of` reads a position, `union` combines several, and `rebuild` replaces a group's
partitions so that they start from the result. Readers call `inherited(...).covers` to skip events.
"""

import json
from collections import deque
from collections.abc import Mapping, Sequence
from operator import itemgetter
from typing import Final, NamedTuple

import apsw
import msgpack

from pubsub.apply import Apply
from pubsub.group_state import group_tables as tables
from pubsub.group_state.group_tables import Group
from tremula.groups.assignment import Partition, partition_of
from tremula.limits.events import LEFT_WAITING_MAX, PARTITIONS_MAX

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
CREATE TABLE IF NOT EXISTS group_former_names(
    name TEXT NOT NULL,              -- of a deleted source, whose calls and redeliveries it gets
    group_id INTEGER NOT NULL,
    PRIMARY KEY(name, group_id)
) STRICT, WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS group_starts(
    group_id INTEGER PRIMARY KEY,    -- the group of one node
    floor INTEGER NOT NULL           -- it has passed over the events up to here
) STRICT;
CREATE TABLE IF NOT EXISTS group_former_patterns(
    group_id INTEGER NOT NULL,       -- see `former_patterns`
    pattern TEXT NOT NULL,
    until INTEGER NOT NULL,          -- the revision up to which it applies
    position BLOB NOT NULL,          -- msgpack [floors, *waiting]
    PRIMARY KEY(group_id, pattern)
) STRICT, WITHOUT ROWID;
"""
TABLES_BY_GROUP: Final = (
    "group_inheritances",
    "group_sources",
    "group_former_names",
    "group_starts",
    "group_former_patterns",
)


class GroupPosition(NamedTuple):
    """The events that a group has completed."""

    last_revision: int
    floors: Sequence[int]  # by partition
    completions: frozenset[int]
    waiting: Mapping[int, int] = {}  # the exceptions to the floors: revision -> `slot_of` its key

    def covers(self, key: str, revision: int) -> bool:
        """Return whether the event with this key, or this topic if it has none, is completed."""
        return self.covers_slot(slot_of(key), revision)

    def covers_slot(self, slot: int, revision: int) -> bool:
        """Like `covers`, for the slot of the key."""
        floor = self.floors[slot % len(self.floors)]
        return (revision <= floor and revision not in self.waiting) or revision in self.completions

    def floor_of(self, partition: int, partitions: int) -> int:
        """Return the lowest floor among the keys of one of a group's current partitions."""
        return min(self.floors[partition % len(self.floors) :: partitions])


class Fold(NamedTuple):
    """A partition has completed every event up to `mark`, except those that are `waiting`."""

    partition: int
    mark: int
    waiting: Mapping[int, int] | None  # as in `GroupPosition`; None keeps the stored exceptions


NOTHING: Final = GroupPosition(0, (0,), frozenset())
_RECENT: Final = deque[tuple[tuple[int, bytes], GroupPosition]](maxlen=8)
"""The rows that were last read or written, decoded. Each waiting event makes decoding slower."""


def slot_of(key: str) -> int:
    """Return a number that determines a key's partition for every number of partitions."""
    return partition_of(key, PARTITIONS_MAX)


def inherited(connection: apsw.Connection, group: str, after: int = 0) -> GroupPosition:
    """Return a group's inherited position, or NOTHING if it covers no revision above `after`."""
    row = connection.execute(
        "SELECT last_revision, position FROM group_inheritances"
        " JOIN consumer_groups ON id = group_id WHERE name = ? AND last_revision > ?",
        (group, after),
    ).get
    if row is None:
        return NOTHING
    for known, position in _RECENT.copy():  # other threads read too
        if known == row:
            return position
    floors, completions, *waiting = msgpack.unpackb(row[1], use_list=False)
    return _remember(row, floors, completions, waiting)


def _remember(
    row: tuple[int, bytes],
    floors: Sequence[int],
    completions: Sequence[int],
    waiting: list[tuple[int, int]],
) -> GroupPosition:
    position = GroupPosition(row[0], tuple(floors), frozenset(completions), dict(waiting))
    _RECENT.appendleft((row, position))
    return position


def _store(
    apply: Apply,
    group: Group,
    floors: list[int],
    completions: list[int],
    waiting: Mapping[int, int],
) -> None:
    pairs = sorted(waiting.items(), key=itemgetter(0))
    row = max(floors + completions), msgpack.packb([floors, completions, *pairs])
    apply.connection.execute("REPLACE INTO group_inheritances VALUES(?, ?, ?)", (group.id, *row))
    _remember(row, floors, completions, pairs)


def fold(apply: Apply, name: str, folds: Sequence[Fold]) -> None:
    """Raise the inherited floors to the marks of `folds`, and delete the completions up to there.

    Do nothing if that would leave more than `LEFT_WAITING_MAX` events as exceptions.
    """
    connection = apply.connection
    group = tables.load_group(connection, name)
    assert group is not None, "its checkpoint was accepted"
    if moves := [each for each in folds if each.waiting is None]:
        _move_marks(apply, group, moves)
    if not (folds := [each for each in folds if each.waiting is not None]):
        return
    before, own = inherited(connection, name), stored_position(connection, group)
    marks = {each.partition: min(each.mark, apply.revision) for each in folds}
    floors = _raised(before.floors, marks, group.partitions)
    waiting = _still_waiting(before, own, folds, marks)
    if len(waiting) > LEFT_WAITING_MAX:
        return
    _store(apply, group, floors, sorted(before.completions), waiting)
    connection.executemany(
        "DELETE FROM group_completions WHERE group_id = ? AND partition = ? AND revision <= ?",
        [(group.id, number, mark) for number, mark in marks.items()],
    )


def _raised(floors: Sequence[int], marks: Mapping[int, int], partitions: int) -> list[int]:
    raised = [floors[n % len(floors)] for n in range(max(partitions, len(floors)))]
    for partition, mark in marks.items():
        for number in range(partition, len(raised), partitions):
            raised[number] = max(raised[number], mark)
    return raised


def _move_marks(apply: Apply, group: Group, folds: Sequence[Fold]) -> None:
    """Apply folds that add no exception, at a cost that does not grow with the stored ones."""
    connection = apply.connection
    query = "SELECT position FROM group_inheritances WHERE group_id = ?"
    if (packed := connection.execute(query, (group.id,)).get) is None:
        return
    before = inherited(connection, group.name)
    marks = {each.partition: min(each.mark, apply.revision) for each in folds}
    floors = _raised(before.floors, marks, group.partitions)
    unpacker = msgpack.Unpacker()
    unpacker.feed(packed)
    unpacker.read_array_header()
    header = packed[: unpacker.tell()]
    unpacker.skip()  # the former floors
    packed = header + msgpack.packb(floors) + packed[unpacker.tell() :]
    row = max(before.last_revision, *floors), packed
    connection.execute("REPLACE INTO group_inheritances VALUES(?, ?, ?)", (group.id, *row))
    _RECENT.appendleft((row, before._replace(last_revision=row[0], floors=tuple(floors))))
    where = "FROM group_completions WHERE group_id = ? AND partition = ? AND revision <= ?"
    for number, mark in marks.items():
        bounds = group.id, number, mark
        done = json.loads(
            connection.execute(f"SELECT json_group_array(revision) {where}", bounds).get
        )
        connection.execute(f"DELETE {where}", bounds)
        connection.executemany(  # exceptions are still listed, so their completions must stay
            "INSERT INTO group_completions VALUES(?, ?, ?)",
            [(group.id, number, each) for each in done if each in before.waiting],
        )


def _still_waiting(
    before: GroupPosition, own: GroupPosition, folds: Sequence[Fold], marks: Mapping[int, int]
) -> dict[int, int]:
    """Return the exceptions after `folds`. There are too many to call `covers_slot` for each."""
    former_floors = _by_slot(before.floors)
    own_floors = _by_slot(own.floors)
    # Keep the earlier exceptions above the new marks. The folds list those below.
    bounds = _by_slot([max(floor, marks.get(n, 0)) for n, floor in enumerate(own.floors)])
    earlier = before.waiting
    waiting = dict(earlier)
    for revision, slot in earlier.items():
        if revision <= bounds[slot]:
            del waiting[revision]
    for each in folds:
        for revision, slot in (each.waiting or {}).items():
            # A checkpoint may be repeated, so its events may be completed by now.
            is_folded = revision not in earlier and revision <= former_floors[slot]
            if is_folded or revision in before.completions:
                continue
            if revision > own_floors[slot]:
                waiting[revision] = slot
            else:
                waiting.pop(revision, None)
    for revision in waiting.keys() & own.completions:
        del waiting[revision]
    return waiting


def _by_slot(floors: Sequence[int]) -> list[int]:
    return list(floors) * (PARTITIONS_MAX // len(floors))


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
    apply.connection.execute(
        "INSERT OR IGNORE INTO group_former_names SELECT name, ? FROM group_former_names"
        " WHERE group_id = ?",
        (group.id, source.id),
    )


def detach(apply: Apply, group: Group) -> None:
    """Unlink a group from its sources, and from the groups that have it as a source."""
    apply.connection.execute(
        "DELETE FROM group_sources WHERE ? IN (group_id, source_id)", (group.id,)
    )


def record_start(apply: Apply, group: str, floor: int) -> None:
    """Record where a new group begins, for `latecomers`."""
    query = "REPLACE INTO group_starts SELECT id, ? FROM consumer_groups WHERE name = ?"
    apply.connection.execute(query, (floor, group))


def latecomers(connection: apsw.Connection, groups: Sequence[Group]) -> list[Group]:
    """Return the groups that began after events which none of the others has completed.

    For example, one group has reached revision 100, and another began at 150. The floor of the
    second does not mean that the events in between were handled.
    """
    query = "SELECT floor FROM group_starts WHERE group_id = ?"
    starts = {each: connection.execute(query, (each.id,)).get or 0 for each in groups}
    reached = min(starts.values(), default=0)
    for group in sorted(groups, key=starts.__getitem__):
        if starts[group] <= reached:
            reached = max(reached, min(stored_position(connection, group).floors))
    return [group for group in groups if starts[group] > reached]


def position_of(connection: apsw.Connection, group: Group) -> GroupPosition:
    """Return what a group has completed or inherited."""
    return union([stored_position(connection, group), inherited(connection, group.name)])


def union(positions: Sequence[GroupPosition], partitions: int = 1) -> GroupPosition:
    """Return the events that any position covers, with at least so many floors."""
    # All counts are powers of two, so each of the finest partitions is part of one coarser one.
    finest = max(partitions, *(len(each.floors) for each in positions))
    floors = [
        max(each.floors[number % len(each.floors)] for each in positions)
        for number in range(finest)
    ]
    lowest = min(floors)
    completions = {done for each in positions for done in each.completions if done > lowest}
    waiting = {
        revision: slot
        for position in positions
        for revision, slot in position.waiting.items()
        if not any(each.covers_slot(slot, revision) for each in positions)
    }
    return GroupPosition(max([*floors, *completions]), floors, frozenset(completions), waiting)


def rebuild(
    apply: Apply, group: Group, partitions: int, positions: Sequence[GroupPosition]
) -> None:
    """Replace a group's partitions. Each event that one of `positions` covers stays completed.

    Neither the group nor its pending sources may have members.
    """
    connection = apply.connection
    merged = [group, *sources(connection, group, pending_only=True)]
    _, floors, completions, waiting = union(positions, partitions)
    starts = [min(floors[number::partitions]) for number in range(partitions)]
    for revision, slot in waiting.items():
        starts[slot % partitions] = min(starts[slot % partitions], revision - 1)
    token = max(each.token for each in merged)  # external systems may have seen it
    for table in ("group_partitions", "group_completions"):
        connection.execute(f"DELETE FROM {table} WHERE group_id = ?", (group.id,))
    rows = [Partition(number, None, token, None, floor) for number, floor in enumerate(starts)]
    tables.store_partitions(connection, group.id, rows)
    _store(apply, group, list(floors), sorted(completions), waiting)
    connection.execute(
        "UPDATE consumer_groups SET partitions = ?, token = ? WHERE id = ?",
        (partitions, token, group.id),
    )
    _end_pending(apply, group)
    tables.record_change(apply, group.name)


def discard(apply: Apply, group: Group) -> None:
    """Forget what a group has inherited or is about to inherit, because it was moved."""
    for table in ("group_inheritances", "group_starts", "group_former_patterns"):
        apply.connection.execute(f"DELETE FROM {table} WHERE group_id = ?", (group.id,))
    _end_pending(apply, group)


def _end_pending(apply: Apply, group: Group) -> None:
    query = "UPDATE group_sources SET is_pending = 0 WHERE group_id = ?"
    apply.connection.execute(query, (group.id,))


def stored_position(connection: apsw.Connection, group: Group) -> GroupPosition:
    """Return what a group has completed itself, without what it has inherited."""
    floors = [partition.floor for partition in tables.load_partitions(connection, group.id)]
    query = "SELECT json_group_array(revision) FROM group_completions WHERE group_id = ?"
    completions = json.loads(connection.execute(query, (group.id,)).get)  # faster than many rows
    return GroupPosition(max(floors + completions), floors, frozenset(completions))
