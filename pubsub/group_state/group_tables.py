"""The tables of consumer groups, and the statements that several operations share.

Only group operations use this module; other code reads through `group_reads`.

A partition's *floor* is the revision up to which all of its events are completed. *Completions* are
the events above the floor that have finished out of order. An idle group may *sleep*, and then has
no partition rows (`sleeping`).
"""

from collections.abc import Sequence
from typing import Final, NamedTuple

import apsw
import msgpack

from pubsub import log
from pubsub.apply import Apply
from pubsub.group_state import dead_letter_copies, failed_changes
from pubsub.group_state.effect_unit import STORED_BYTES_SINCE, too_costly
from tremula.groups.assignment import Partition
from tremula.groups.failures import REPORTED_SINCE, Failure
from tremula.limits.events import (
    ERROR_BYTES_MAX,
    GROUP_CHANGES_MAX,
    READ_ROWS_MAX,
    REPLACED_BYTES_MAX,
)
from tremula.values.arguments import is_count
from tremula.values.rejection import Rejection

SCHEMA: Final = """
CREATE TABLE IF NOT EXISTS group_state(
    id INTEGER PRIMARY KEY CHECK (id = 0),
    next_group_id INTEGER NOT NULL,
    changes INTEGER NOT NULL         -- incremented on every change to an assignment
) STRICT;
INSERT OR IGNORE INTO group_state VALUES(0, 1, 0);
CREATE TABLE IF NOT EXISTS group_changes(
    number INTEGER PRIMARY KEY,      -- a recent value of group_state.changes
    name TEXT NOT NULL               -- the group that changed
) STRICT;
CREATE TABLE IF NOT EXISTS consumer_groups(
    id INTEGER PRIMARY KEY,
    name TEXT NOT NULL UNIQUE,
    pattern TEXT NOT NULL,
    partitions INTEGER NOT NULL,
    version INTEGER NOT NULL,
    token INTEGER NOT NULL,          -- the last fencing token issued
    completed INTEGER NOT NULL,      -- total number of completed events
    dead INTEGER NOT NULL,           -- total number of dead-lettered events
    dead_held INTEGER NOT NULL       -- rows of this group in dead_letters
) STRICT;
CREATE TABLE IF NOT EXISTS group_sessions(
    member TEXT PRIMARY KEY,
    ttl_ms INTEGER NOT NULL,
    deadline_ms INTEGER NOT NULL     -- on the elapsed clock
) STRICT, WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS group_members(
    member TEXT NOT NULL,
    group_id INTEGER NOT NULL,
    PRIMARY KEY(member, group_id)
) STRICT, WITHOUT ROWID;
CREATE INDEX IF NOT EXISTS group_members_by_group ON group_members(group_id, member);
CREATE TABLE IF NOT EXISTS group_partitions(
    group_id INTEGER NOT NULL,
    partition INTEGER NOT NULL,
    owner TEXT,
    token INTEGER NOT NULL,
    next_owner TEXT,
    floor INTEGER NOT NULL,
    PRIMARY KEY(group_id, partition)
) STRICT, WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS group_completions(
    group_id INTEGER NOT NULL,
    partition INTEGER NOT NULL,
    revision INTEGER NOT NULL,       -- always above the partition's floor
    PRIMARY KEY(group_id, partition, revision)
) STRICT, WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS dead_letters(
    group_id INTEGER NOT NULL,
    revision INTEGER NOT NULL,
    partition INTEGER NOT NULL,
    attempts INTEGER NOT NULL,
    wall_ms INTEGER NOT NULL,
    error TEXT NOT NULL,
    PRIMARY KEY(group_id, revision)
) STRICT, WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS dead_letter_failures(
    group_id INTEGER NOT NULL,
    revision INTEGER NOT NULL,
    failures BLOB NOT NULL,          -- msgpack [[number, started_ms, ended_ms, error, log], ...]
    PRIMARY KEY(group_id, revision)
) STRICT, WITHOUT ROWID;
"""

TABLES_BY_GROUP: Final = ("group_members", "group_partitions", "group_completions")
CHANGES_NAMED_SINCE: Final = 10  # entry version
ASLEEP: Final = 0  # the states of a group that may sleep (see `sleeping`)
WOKEN: Final = 1
ACTIVE: Final = 2
LOWEST_FLOORS_SQL: Final = (
    "SELECT group_id, min(floor) AS floor FROM group_partitions GROUP BY group_id"
    f" UNION ALL SELECT group_id, revision FROM group_sleepers WHERE state = {WOKEN}"
)
"""A query for the lowest floor of each group that is not asleep."""


class Group(NamedTuple):
    """One row of consumer_groups."""

    id: int
    name: str
    pattern: str
    partitions: int
    version: int
    token: int
    completed: int
    dead: int
    dead_held: int


class DeadLetter(NamedTuple):
    """An event that a group has dead-lettered."""

    revision: int
    attempts: int
    error: str
    failures: tuple[Failure, ...] = ()


def load_group(connection: apsw.Connection, name: object) -> Group | None:
    """Return the group with this name, or None."""
    if not isinstance(name, str):
        return None
    row = connection.execute("SELECT * FROM consumer_groups WHERE name = ?", (name,)).fetchone()
    return None if row is None else Group(*row)


def load_partitions(
    connection: apsw.Connection, group_id: int, *, slowest_only: bool = False
) -> list[Partition]:
    """Return the partitions of a group by number, or only the one with the lowest floor."""
    order = "floor, partition LIMIT 1" if slowest_only else "partition"
    rows = connection.execute(
        "SELECT partition, owner, token, next_owner, floor FROM group_partitions"
        f" WHERE group_id = ? ORDER BY {order}",
        (group_id,),
    )
    stored = [Partition(*row) for row in rows]
    if stored or (floor := unstored_floor(connection, group_id)) is None:
        return stored
    query = "SELECT partitions FROM consumer_groups WHERE id = ?"
    count = 1 if slowest_only else int(connection.execute(query, (group_id,)).get)
    return [Partition(number, None, 0, None, floor) for number in range(count)]


def unstored_floor(connection: apsw.Connection, group_id: int) -> int | None:
    """Return the floor of a group that is asleep or only woken, or None for any other."""
    row = connection.execute(
        f"SELECT state, revision FROM group_sleepers WHERE group_id = ? AND state != {ACTIVE}",
        (group_id,),
    ).fetchone()
    if row is None:
        return None
    state, floor = row
    if state == ASLEEP:  # during apply, the log does not have the current entry's events yet
        floor = max(floor, log.last_revision(connection))
    return int(floor)


def store_partitions(
    connection: apsw.Connection, group_id: int, partitions: Sequence[Partition]
) -> None:
    """Write new or changed partitions."""
    connection.executemany(
        "INSERT OR REPLACE INTO group_partitions VALUES(?, ?, ?, ?, ?, ?)",
        [(group_id, *partition) for partition in partitions],
    )


def store_token(connection: apsw.Connection, group_id: int, token: int) -> None:
    """Store the last fencing token that a group has issued."""
    connection.execute("UPDATE consumer_groups SET token = ? WHERE id = ?", (token, group_id))


def record_change(apply: Apply, *names: str) -> None:
    """Increase `group_reads.assignments_version` for each group, so that its watchers reload."""
    connection = apply.connection
    before = int(connection.execute("SELECT changes FROM group_state").get)
    after = before + len(names)
    connection.execute("UPDATE group_state SET changes = ?", (after,))
    if apply.version >= CHANGES_NAMED_SINCE:
        connection.executemany(
            "REPLACE INTO group_changes VALUES(?, ?)", enumerate(names, before + 1)
        )
        connection.execute(
            "DELETE FROM group_changes WHERE number <= ?", (after - GROUP_CHANGES_MAX,)
        )


def store_dead_letters(
    apply: Apply,
    group_id: int,
    dead_letters: Sequence[tuple[int, DeadLetter]],
    *,
    copy: bool = True,
) -> int:
    """Store dead letters with their partitions, and return how many are new: one may replace an
    older one. A job needs no `copy`, because it stays in its table."""
    connection, grown = apply.connection, 0
    for partition, dead_letter in dead_letters:
        revision, attempts, error, _ = dead_letter
        row = (group_id, revision, partition, attempts, apply.wall_ms, truncate_error(error))
        connection.execute("INSERT OR IGNORE INTO dead_letters VALUES(?, ?, ?, ?, ?, ?)", row)
        is_new = connection.changes() > 0
        if is_new:
            grown += 1
        else:
            connection.execute("REPLACE INTO dead_letters VALUES(?, ?, ?, ?, ?, ?)", row)
        if copy:
            _store_failures(apply, group_id, dead_letter, is_new=is_new)
    if dead_letters and copy:
        dead_letter_copies.save(apply, group_id, (each.revision for _, each in dead_letters))
    return grown


def _store_failures(apply: Apply, group_id: int, dead_letter: DeadLetter, *, is_new: bool) -> None:
    if apply.version < REPORTED_SINCE:
        return
    if not is_new:
        _forget_failures(apply.connection, group_id, dead_letter.revision)
    if dead_letter.failures:
        apply.connection.execute(
            "REPLACE INTO dead_letter_failures VALUES(?, ?, ?)",
            (group_id, dead_letter.revision, msgpack.packb(dead_letter.failures)),
        )


def check_deletion(
    apply: Apply, group_id: int, revisions: Sequence[int], *, counts_copies: bool
) -> Rejection | None:
    """Reject several dead letters that are too large to delete together. The node splits them."""
    if apply.version < STORED_BYTES_SINCE or len(revisions) < 2:
        return None
    # Errors and failures weigh more: they are in an index, whose comparisons read whole rows.
    sizes = apply.connection.executemany(
        "SELECT 6 * (octet_length(error) + coalesce(length(failures), 0))"
        " + ?3 * coalesce(length(event), 0) FROM dead_letters"
        " LEFT JOIN dead_letter_failures USING(group_id, revision)"
        " LEFT JOIN dead_letter_events USING(group_id, revision)"
        " WHERE group_id = ?1 AND revision = ?2",
        [(group_id, revision, counts_copies) for revision in revisions],
    )
    size = sum(row[0] for row in sizes)
    if size <= REPLACED_BYTES_MAX:
        return None
    return too_costly(f"these dead letters count as {size} stored bytes", REPLACED_BYTES_MAX)


def delete_dead_letter(connection: apsw.Connection, group_id: int, revision: int) -> bool:
    """Delete a dead letter and its copy, and return whether it existed.

    The caller updates `dead_held`.
    """
    connection.execute(
        "DELETE FROM dead_letters WHERE group_id = ? AND revision = ?", (group_id, revision)
    )
    if not connection.changes():
        return False
    dead_letter_copies.drop(connection, group_id, revision)
    failed_changes.delete(connection, group_id, revision)
    _forget_failures(connection, group_id, revision)
    return True


def failures_of(connection: apsw.Connection, group_id: int, revision: int) -> list[Failure]:
    """Return the recorded attempts that led to a dead letter."""
    packed = connection.execute(
        "SELECT failures FROM dead_letter_failures WHERE group_id = ? AND revision = ?",
        (group_id, revision),
    ).get
    return [] if packed is None else [Failure(*each) for each in msgpack.unpackb(packed)]


def _forget_failures(connection: apsw.Connection, group_id: int, revision: int) -> None:
    connection.execute(
        "DELETE FROM dead_letter_failures WHERE group_id = ? AND revision = ?", (group_id, revision)
    )


def truncate_error(text: str) -> str:
    """Truncate an error to the size that is stored."""
    return text.encode("utf-8", "replace")[:ERROR_BYTES_MAX].decode("utf-8", "ignore")


def are_revisions(value: object) -> bool:
    """Check for a list of revisions that is no longer than a page of a listing."""
    return (
        isinstance(value, list | tuple)
        and len(value) <= READ_ROWS_MAX
        and all(map(is_count, value))
    )


def unknown_group(name: object) -> Rejection:
    """Return the rejection for an unknown group."""
    shown = name if isinstance(name, str) else "?"
    return Rejection("unknown_group", f'there is no consumer group "{shown}"')
