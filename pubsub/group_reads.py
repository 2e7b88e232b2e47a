"""Read the state of consumer groups: definitions, assignments, progress and dead letters.

These functions change nothing, and may be called anywhere. `groups` explains the terms.
"""

from typing import Any, NamedTuple

import apsw

from pubsub.consumer_groups import losses
from pubsub.group_state import (
    competing_tables,
    group_settings,
    handovers,
    inheritance,
)
from pubsub.group_state import group_tables as tables
from tremula.groups.assignment import partition_of
from tremula.limits.events import (
    READ_ROWS_MAX,
)


class Assignment(NamedTuple):
    """A partition as its owner sees it."""

    group: str
    partition: int
    token: int
    floor: int
    releasing: bool  # drain, then checkpoint with release: another member is waiting for it
    paused: bool = False  # start nothing new, because the group is paused or held
    # Only `hooks/replicated/holdings.py` sets these:
    first_token: int | None = None  # attempts since this earlier token remain valid
    is_former: bool = False  # it has moved, but the member still holds keys
    others: tuple[handovers.Handover, ...] = ()  # what former owners hold
    has_rate: bool = True  # the member may use this partition's share of a rate


def names(
    connection: apsw.Connection, after: str = "", limit: int = -1, search: str = ""
) -> list[str]:
    """Return the names of the groups that contain `search`, in order."""
    query = (
        "SELECT name FROM consumer_groups WHERE name > ? AND instr(lower(name), lower(?))"
        " ORDER BY name LIMIT ?"
    )
    return [str(name) for (name,) in connection.execute(query, (after, search, limit))]


def patterns(connection: apsw.Connection) -> dict[str, str]:
    """Return the pattern of each group that never sleeps, by name."""
    rows = connection.execute(
        "SELECT name, pattern FROM consumer_groups"
        " WHERE id NOT IN (SELECT group_id FROM group_sleepers) ORDER BY +name"
    )
    return {str(name): str(pattern) for name, pattern in rows}


def describe(
    connection: apsw.Connection, group: str, *, slowest_only: bool = False
) -> dict[str, Any] | None:
    """Describe a group without its completions and dead letters, or return None if it is unknown.
    `slowest_only` lists only the partition with the lowest floor, which determines the lag."""
    row = tables.load_group(connection, group)
    if row is None:
        return None
    members = connection.execute(
        "SELECT member, ttl_ms, deadline_ms FROM group_members NATURAL JOIN group_sessions"
        " WHERE group_id = ? ORDER BY member",
        (row.id,),
    )
    settings = group_settings.load(connection, row.id)
    loss = losses.loss_of(connection, row.id)
    return {
        "name": row.name,
        "pattern": row.pattern,
        "version": row.version,
        "mode": settings.mode,
        "settings": group_settings.describe(settings),
        "paused": group_settings.is_paused(connection, row.id),
        "held": group_settings.is_held(connection, row.id),
        "token": row.token,
        "completed": row.completed,
        "dead": row.dead,
        "dead_held": row.dead_held,
        "lost": loss.events if loss else 0,  # deleted by retention before they were read
        "lost_steady_ms": loss.steady_ms if loss else None,
        "members": [
            {"member": member, "ttl_ms": ttl_ms, "deadline_elapsed_ms": deadline_ms}
            for member, ttl_ms, deadline_ms in members
        ],
        "partitions": [
            {
                "partition": partition.number,
                "owner": partition.owner,
                "token": partition.token,
                "next_owner": partition.next_owner,
                "floor": partition.floor,
            }
            for partition in tables.load_partitions(connection, row.id, slowest_only=slowest_only)
            if not settings.is_queue  # a queue has no log position, and so no lag
        ],
        "competing": competing_tables.describe(connection, row.id)
        if settings.is_competing
        else None,
    }


def assignments_version(connection: apsw.Connection) -> int:
    """Return a counter that increases with every change of an assignment, for cheap polling."""
    return int(connection.execute("SELECT changes FROM group_state").get)


def changed_between(connection: apsw.Connection, old: int, new: int) -> list[str] | None:
    """Return the groups that changed between two `assignments_version`s, or None if not known."""
    rows = connection.execute("SELECT name FROM group_changes WHERE number > ?", (old,))
    changed = [name for (name,) in rows] if 0 <= old <= new else None
    return changed if changed is not None and len(changed) == new - old else None


def has_session(connection: apsw.Connection, prefix: str) -> bool:
    """Return whether any member whose name starts with `prefix` has a session."""
    query = "SELECT min(member) FROM group_sessions WHERE member >= ?"
    return str(connection.execute(query, (prefix,)).get or "").startswith(prefix)


def assignments(connection: apsw.Connection, member: str, group: str = "") -> list[Assignment]:
    """Return the partitions that `member` owns in one group or all, by group and partition."""
    rows = connection.execute(
        "SELECT name, partition, p.token, floor, next_owner IS NOT NULL,"
        f" {group_settings.is_stopped_sql('m.group_id')}"
        " FROM group_members AS m JOIN consumer_groups AS g ON g.id = m.group_id"
        " JOIN group_partitions AS p ON p.group_id = m.group_id AND p.owner = m.member"
        f" WHERE m.member = ? {'AND name = ?' if group else ''} ORDER BY name, partition",
        (member, group) if group else (member,),
    )
    return [
        Assignment(group, partition, token, floor, bool(releasing), bool(paused))
        for group, partition, token, floor, releasing, paused in rows
    ]


def memberships(connection: apsw.Connection, member: str) -> list[str]:
    """Return the names of the groups that `member` is in, in order."""
    rows = connection.execute(
        "SELECT name FROM group_members JOIN consumer_groups ON id = group_id"
        " WHERE member = ? ORDER BY name",
        (member,),
    )
    return [name for (name,) in rows]


def members_of(connection: apsw.Connection, group: str) -> list[str]:
    """Return the members of a group, in order."""
    rows = connection.execute(
        "SELECT member FROM group_members JOIN consumer_groups ON id = group_id"
        " WHERE name = ? ORDER BY member",
        (group,),
    )
    return [member for (member,) in rows]


def membership_counts(connection: apsw.Connection) -> dict[str, int]:
    """Return the number of groups that each member is in."""
    rows = connection.execute("SELECT member, count(*) FROM group_members GROUP BY member")
    return {str(member): int(count) for member, count in rows}


def completions(connection: apsw.Connection, group: str, partition: int) -> list[int]:
    """Return the completed revisions above a partition's floor, in order.

    A new owner skips them.
    """
    rows = connection.execute(
        "SELECT revision FROM group_completions AS c JOIN consumer_groups AS g ON g.id = c.group_id"
        " WHERE g.name = ? AND partition = ? ORDER BY revision",
        (group, partition),
    )
    return [int(revision) for (revision,) in rows]


def progress(connection: apsw.Connection, group: str, partition: int) -> tuple[int, list[int]]:
    """Return the floor of a partition and the completed revisions above it."""
    return _floor(connection, group, partition) or 0, completions(connection, group, partition)


def is_completed(connection: apsw.Connection, group: str, key: str, revision: int) -> bool | None:
    """Return whether a group has finished an event in any way; None if the group is unknown."""
    row = tables.load_group(connection, group)
    if row is None:
        return None
    partition = partition_of(key, row.partitions)
    if revision <= (_floor(connection, group, partition) or 0):
        return True
    if inheritance.inherited(connection, group, revision - 1).covers(key, revision):
        return True
    found = connection.execute(
        "SELECT 1 FROM consumer_groups AS g JOIN group_completions AS c ON c.group_id = g.id"
        " WHERE name = ? AND partition = ? AND revision = ?",
        (group, partition, revision),
    ).get
    return found is not None


def dead_letters(
    connection: apsw.Connection, group: str, after_revision: int = 0, limit: int = READ_ROWS_MAX
) -> list[dict[str, Any]]:
    """Return a page of a group's dead letters, by revision."""
    rows = connection.execute(
        "SELECT revision, partition, attempts, d.wall_ms, error FROM dead_letters AS d"
        " JOIN consumer_groups AS g ON g.id = d.group_id"
        " WHERE g.name = ? AND revision > ? ORDER BY revision LIMIT ?",
        (group, after_revision, min(limit, READ_ROWS_MAX)),
    )
    columns = ("revision", "partition", "attempts", "wall_ms", "error")
    return [dict(zip(columns, row, strict=True)) for row in rows]


def _floor(connection: apsw.Connection, group: str, partition: int) -> int | None:
    floor: int | None = connection.execute(
        "SELECT floor FROM consumer_groups AS g JOIN group_partitions AS p ON p.group_id = g.id"
        " WHERE name = ? AND partition = ?",
        (group, partition),
    ).get
    if floor is None and (row := tables.load_group(connection, group)) is not None:
        return tables.unstored_floor(connection, row.id) if partition < row.partitions else None
    return floor
