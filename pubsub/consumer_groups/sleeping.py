"""Suspend consumer groups that have no unread event, so that idle webhooks cost nothing.

    state    partition rows   its floor                        next state
    ASLEEP   none             the end of the log               WOKEN (an event), ACTIVE
    WOKEN    none             just before the first new event  ACTIVE (a join, seek or skip)
    ACTIVE   as in any group  that of its partitions           ASLEEP (its last member leaves)

Only *enrolled* groups (those of stored webhooks) can sleep. Apply decides every transition, so no
member has to be trusted or alive. A group falls asleep only if its floors have passed the newest
event for it, and it is woken by the same entry that appends the next one.

A *floor* is the revision up to which a partition's events are completed. An event is for a group if
it matches the group's pattern, or is *addressed* to the group by name, as a redrive is.
"""

from collections.abc import Iterable, Iterator
from typing import Any, Final, NamedTuple

import apsw

from pubsub.apply import Apply
from pubsub.group_state import group_settings
from pubsub.group_state import group_tables as tables
from pubsub.group_state.group_tables import ACTIVE, ASLEEP, WOKEN, Group

SCHEMA: Final = """
CREATE TABLE IF NOT EXISTS group_sleepers(
    group_id INTEGER PRIMARY KEY,    -- a row for each group that may sleep
    pattern TEXT NOT NULL,
    state INTEGER NOT NULL,
    revision INTEGER NOT NULL        -- ASLEEP: its lowest possible floor; WOKEN: its floor;
) STRICT;                            -- ACTIVE: no later event is addressed to it
CREATE INDEX IF NOT EXISTS group_sleepers_by_pattern ON group_sleepers(pattern, state);
CREATE INDEX IF NOT EXISTS group_sleepers_by_state ON group_sleepers(state);
CREATE TABLE IF NOT EXISTS sleeper_patterns(
    pattern TEXT PRIMARY KEY,
    revision INTEGER NOT NULL        -- no later event matches it
) STRICT, WITHOUT ROWID;
"""
SINCE: Final = 10
"""From this entry version, groups may be enrolled."""

_SLEEPERS: Final = "group_sleepers AS s CROSS JOIN consumer_groups AS g ON g.id = s.group_id"
_STATUS: Final = (
    f"SELECT g.name, g.id, state != {ASLEEP}, {group_settings.is_stopped_sql('g.id')},"
    " EXISTS (SELECT 1 FROM group_members AS m WHERE m.group_id = g.id), completed"
)


class SleepStatus(NamedTuple):
    """The state of an enrolled group, from which a node decides whether to join it."""

    name: str
    id: int
    is_awake: bool
    is_stopped: bool  # paused or held
    has_members: bool
    completed: int


def enrol(apply: Apply, row: Group) -> None:
    """Let a group sleep from now on, or record the new pattern of one that may."""
    execute = apply.connection.execute
    known = execute("SELECT pattern FROM group_sleepers WHERE group_id = ?", (row.id,)).get
    if known != row.pattern:
        withdraw(apply, row)
        values = (row.id, row.pattern, ACTIVE, apply.revision)
        execute("INSERT INTO group_sleepers VALUES(?, ?, ?, ?)", values)
        execute(
            "INSERT OR IGNORE INTO sleeper_patterns VALUES(?, ?)", (row.pattern, apply.revision)
        )
        apply.sleeper_patterns.add(row.pattern, row.pattern)
        try_sleep(apply, row)
    tables.record_change(apply, row.name)


def withdraw(apply: Apply, row: Group) -> None:
    """Make a group an ordinary one again."""
    execute = apply.connection.execute
    activate(apply, row)
    pattern = execute("SELECT pattern FROM group_sleepers WHERE group_id = ?", (row.id,)).get
    if pattern is None:
        return
    execute("DELETE FROM group_sleepers WHERE group_id = ?", (row.id,))
    if not execute("SELECT 1 FROM group_sleepers WHERE pattern = ? LIMIT 1", (pattern,)).get:
        execute("DELETE FROM sleeper_patterns WHERE pattern = ?", (pattern,))
        apply.withdrawn_patterns.append(pattern)
    tables.record_change(apply, row.name)


def activate(apply: Apply, row: Group, owner: str | None = None) -> bool:
    """Store the partitions of a group that has none, and return whether it had none.

    This must precede any change to them. `owner` is its first member, which gets all of them.
    """
    connection = apply.connection
    if (floor := tables.unstored_floor(connection, row.id)) is None:
        return False
    connection.execute(
        # Insert one row for each partition. With an owner, each gets the next fencing token.
        "WITH RECURSIVE numbers(n) AS (VALUES(0) UNION ALL SELECT n + 1 FROM numbers LIMIT ?5)"
        " INSERT OR REPLACE INTO group_partitions"
        " SELECT ?1, n, ?2, iif(?2 IS NULL, 0, ?3 + 1 + n), NULL, ?4 FROM numbers",
        (row.id, owner, row.token, floor, row.partitions),
    )
    if owner is not None:
        tables.store_token(connection, row.id, row.token + row.partitions)
    # Events may have been addressed to it while it was WOKEN.
    _set_state(connection, row.id, ACTIVE, apply.revision)
    tables.record_change(apply, row.name)
    return True


def try_sleep(apply: Apply, row: Group) -> bool:
    """Put an enrolled group to sleep if it has neither members nor unread events."""
    connection = apply.connection
    floor = connection.execute(
        "SELECT (SELECT min(floor) FROM group_partitions WHERE group_id = ?1) AS lowest"
        " FROM group_sleepers AS s JOIN sleeper_patterns AS p USING(pattern)"
        " WHERE group_id = ?1 AND lowest >= max(s.revision, p.revision)"
        " AND NOT EXISTS (SELECT 1 FROM group_members WHERE group_id = ?1)"
        " AND NOT EXISTS (SELECT 1 FROM group_completions WHERE group_id = ?1)",
        (row.id,),
    ).get
    if floor is None:
        return False
    connection.execute("DELETE FROM group_partitions WHERE group_id = ?", (row.id,))
    _set_state(connection, row.id, ASLEEP, floor)
    tables.record_change(apply, row.name)
    return True


def wake(apply: Apply, before: int, topics: Iterable[str], addressees: Iterable[str]) -> None:
    """Wake the groups that the events of the current entry are for. Hot path.

    Call it after all operations of the entry. `before` is the revision before its first event.
    """
    execute, index = apply.connection.execute, apply.sleeper_patterns
    while apply.withdrawn_patterns:  # only now, because a withdrawal can be rolled back
        pattern = apply.withdrawn_patterns.pop()
        if not execute("SELECT 1 FROM sleeper_patterns WHERE pattern = ?", (pattern,)).get:
            index.discard(pattern, pattern)
    for pattern in sorted({each for topic in topics for each in index.matching(topic)}):
        values = (apply.revision, pattern)
        execute("UPDATE sleeper_patterns SET revision = ? WHERE pattern = ?", values)
        _wake_where(apply, before, "pattern", pattern)
    for name in addressees:
        if (row := tables.load_group(apply.connection, name)) is not None:
            _wake_where(apply, before, "group_id", row.id)
            execute(
                f"UPDATE group_sleepers SET revision = ? WHERE group_id = ? AND state = {ACTIVE}",
                (apply.revision, row.id),
            )


def index_patterns(apply: Apply) -> None:
    """Fill `apply.sleeper_patterns` from the state."""
    for (pattern,) in apply.connection.execute("SELECT pattern FROM sleeper_patterns"):
        apply.sleeper_patterns.add(pattern, pattern)


def count(connection: apsw.Connection) -> int:
    """Return the number of enrolled groups."""
    return int(connection.execute("SELECT count(*) FROM group_sleepers").get)


def count_patterns(connection: apsw.Connection) -> int:
    """Return the number of distinct patterns of the enrolled groups."""
    return int(connection.execute("SELECT count(*) FROM sleeper_patterns").get)


def matching(apply: Apply, topic: str) -> Iterator[str]:
    """Yield the names of the enrolled groups whose pattern matches a topic."""
    query = f"SELECT name FROM {_SLEEPERS} WHERE s.pattern = ?"
    for pattern in apply.sleeper_patterns.matching(topic):
        yield from (name for (name,) in apply.connection.execute(query, (pattern,)))


def status(connection: apsw.Connection, group: str) -> SleepStatus | None:
    """Return the status of a group, or None if it is not enrolled."""
    row = connection.execute(
        f"{_STATUS} FROM consumer_groups AS g JOIN group_sleepers AS s ON s.group_id = g.id"
        " WHERE name = ?",
        (group,),
    ).fetchone()
    return None if row is None else SleepStatus(*row)


def runnable(connection: apsw.Connection) -> list[SleepStatus]:
    """Return the enrolled groups that are awake and not stopped."""
    rows = connection.execute(
        f"{_STATUS} FROM {_SLEEPERS} WHERE state > {ASLEEP}"
        f" AND NOT {group_settings.is_stopped_sql('s.group_id')}"
    )
    return [SleepStatus(*row) for row in rows]


def awake(connection: apsw.Connection) -> list[str]:
    """Return the names of the enrolled groups that are not asleep."""
    rows = connection.execute(f"SELECT name FROM {_SLEEPERS} WHERE state > {ASLEEP}")
    return [name for (name,) in rows]


def with_dead_letters(connection: apsw.Connection) -> list[str]:
    """Return the names of the enrolled groups that hold dead letters."""
    rows = connection.execute(
        "SELECT name FROM consumer_groups AS g WHERE dead_held"
        " AND EXISTS (SELECT 1 FROM group_sleepers WHERE group_id = g.id)"
    )
    return [name for (name,) in rows]


def newest_event(connection: apsw.Connection, group_id: int) -> int:
    """Estimate the revision of an enrolled group's newest event. Return 0 for other groups."""
    revision: Any = connection.execute(
        f"SELECT max(s.revision + (state = {WOKEN}), p.revision) FROM group_sleepers AS s"
        " JOIN sleeper_patterns AS p USING(pattern) WHERE group_id = ?",
        (group_id,),
    ).get
    return int(revision or 0)


def _wake_where(apply: Apply, before: int, column: str, value: str | int) -> None:
    execute, where = apply.connection.execute, f"WHERE s.{column} = ? AND state = {ASLEEP}"
    rows = execute(f"SELECT name FROM {_SLEEPERS} {where} ORDER BY s.group_id", (value,))
    if names := [name for (name,) in rows]:
        execute(
            f"UPDATE group_sleepers AS s SET state = {WOKEN}, revision = max(revision, ?) {where}",
            (before, value),
        )
        tables.record_change(apply, *names)


def _set_state(connection: apsw.Connection, group_id: int, state: int, revision: int) -> None:
    connection.execute(
        "UPDATE group_sleepers SET state = ?, revision = ? WHERE group_id = ?",
        (state, revision, group_id),
    )
