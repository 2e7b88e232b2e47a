"""The table of timers: named, delayed events that are delivered to one handler.

The event itself is stored with the other delayed events. Its row here lets it be replaced or
cancelled by name, even after it has fired, until the handler's outcome is committed.

A timer refers to its handler's consumer group through an *owner* row. So renaming a handler changes
a few rows, however many timers it has. A group has one owner for each topic pattern, because a
handler with several patterns (`HookGroup`) may later be split.
"""

from collections.abc import Iterable
from typing import Any, Final

import apsw

from tremula.events.topics import patterns_overlap

SCHEMA: Final = """
CREATE TABLE IF NOT EXISTS timers(
    id INTEGER PRIMARY KEY,          -- of its delayed event
    owner INTEGER NOT NULL,
    key TEXT NOT NULL,               -- empty if it has none
    name TEXT NOT NULL,
    topic TEXT NOT NULL,
    due_ms INTEGER NOT NULL,         -- on the steady clock
    revision INTEGER                 -- of its event, once it has fired
) STRICT;
CREATE UNIQUE INDEX IF NOT EXISTS timers_by_name ON timers(owner, key, name);
CREATE INDEX IF NOT EXISTS timers_by_owner ON timers(owner);
CREATE INDEX IF NOT EXISTS timers_fired ON timers(revision) WHERE revision IS NOT NULL;
CREATE TABLE IF NOT EXISTS timer_owners(
    id INTEGER PRIMARY KEY,
    group_name TEXT,                 -- NULL: the handler was forgotten, and its timers are purged
    pattern TEXT NOT NULL            -- it matches the topics of those timers
) STRICT;
CREATE INDEX IF NOT EXISTS timer_owners_by_group ON timer_owners(group_name);
CREATE TABLE IF NOT EXISTS dead_letter_timers(
    group_id INTEGER NOT NULL,
    revision INTEGER NOT NULL,       -- of a dead letter that is a timer
    fired INTEGER NOT NULL,          -- its `timers.revision`, which differs after a redrive
    PRIMARY KEY(group_id, revision)
) STRICT, WITHOUT ROWID;
"""
TABLES_BY_GROUP: Final = ("dead_letter_timers",)
_GROUP_OF: Final = "SELECT group_name FROM timers AS t JOIN timer_owners AS o ON o.id = owner"


def owners_of(connection: apsw.Connection, group: str | None) -> list[int]:
    query = "SELECT id FROM timer_owners WHERE group_name IS ? ORDER BY id"
    return [owner for (owner,) in connection.execute(query, (group,))]


def patterns_in_use(connection: apsw.Connection, group: str) -> dict[int, str]:
    """Return the pattern of each of a group's owners that has a timer."""
    rows: Iterable[Any] = connection.execute(
        "SELECT id, pattern FROM timer_owners AS o"
        " WHERE group_name = ? AND EXISTS (SELECT 1 FROM timers WHERE owner = o.id)",
        (group,),
    )
    return dict(rows)


def ensure_owner(connection: apsw.Connection, group: str, pattern: str) -> int:
    query = "SELECT min(id) FROM timer_owners WHERE group_name = ? AND pattern = ?"
    owner: int | None = connection.execute(query, (group, pattern)).get
    if owner is not None:
        return owner
    connection.execute("INSERT INTO timer_owners VALUES(NULL, ?, ?)", (group, pattern))
    return connection.last_insert_rowid()


def transfer(connection: apsw.Connection, group: str, heir: str | None, pattern: str = ">") -> None:
    """Give a group's timers of a pattern to the group `heir`. With None, they are deleted later."""
    rows = connection.execute("SELECT id, pattern FROM timer_owners WHERE group_name = ?", (group,))
    moved = [(heir, owner) for owner, own in rows if patterns_overlap(own, pattern)]
    connection.executemany("UPDATE timer_owners SET group_name = ? WHERE id = ?", moved)


def fire(connection: apsw.Connection, timer_id: int, revision: int) -> str | None:
    """Record the revision of a due timer's event, and return its group if it still has one."""
    group: str | None = connection.execute(f"{_GROUP_OF} WHERE t.id = ?", (timer_id,)).get
    if group is not None:
        connection.execute("UPDATE timers SET revision = ? WHERE id = ?", (revision, timer_id))
    return group


def group_of_fired(connection: apsw.Connection, revision: int) -> str | None:
    """Return the group of the timer that fired at a revision, or None if that is obsolete."""
    group: str | None = connection.execute(f"{_GROUP_OF} WHERE revision = ?", (revision,)).get
    return group


def delete(connection: apsw.Connection, timer_id: int) -> bool:
    connection.execute("DELETE FROM timers WHERE id = ?", (timer_id,))
    return connection.changes() > 0


def delete_fired(connection: apsw.Connection, revision: int) -> None:
    connection.execute("DELETE FROM timers WHERE revision = ?", (revision,))


def mark_dead(connection: apsw.Connection, group_id: int, revision: int, fired: int) -> None:
    """Record that a dead letter is a timer, which can still be replaced or cancelled."""
    statement = "REPLACE INTO dead_letter_timers VALUES(?, ?, ?)"
    connection.execute(statement, (group_id, revision, fired))


def unmark_dead(connection: apsw.Connection, group_id: int, revision: int) -> int | None:
    """Reverse `mark_dead`, and return its `fired`, or None for any other dead letter."""
    statement = "DELETE FROM dead_letter_timers WHERE group_id = ? AND revision = ? RETURNING fired"
    fired: int | None = connection.execute(statement, (group_id, revision)).get
    return fired
