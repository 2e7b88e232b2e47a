"""Members of consumer groups: sessions, joining, leaving, and the reassignment of partitions.

A member is one named, running process. It has one session for all its groups, kept alive on the
elapsed clock, which stops while there is no leader. Ownership carries a fencing token. Requests
with an old token are rejected, so a member that was paused beyond its session cannot complete
anything.

In a group with a cooldown, unowned partitions are assigned at once, but partitions move between
live members only after the cooldown since the last move. So a rolling restart takes nothing from
the running members.

A member that replaces another names it when it joins. The predecessor is then leaving: it keeps its
partitions until it releases them, and gets no new ones. Members that have declared the same policy
need no release (`handing_over`).

Leaving thousands of groups at once would stall the state machine. One operation therefore handles
only a bounded *slice* of them, and leaves the rest to `expire` or `rebalance`.
"""

from collections.abc import Callable, Sequence
from itertools import accumulate
from typing import Any, Final

import apsw

from pubsub.apply import Apply
from pubsub.consumer_groups import competing_leases, sleeping
from pubsub.group_state import group_settings, handovers, job_definitions, job_overlaps
from pubsub.group_state import group_tables as tables
from pubsub.group_state.group_tables import Group, unknown_group
from pubsub.group_state.handovers import Declaration, Status
from tremula.events.topics import validate_name
from tremula.groups.assignment import Partition, assign
from tremula.limits.events import (
    EXPIRE_MEMBERSHIPS_MAX,
    MEMBERS_MAX,
    REBALANCED_GROUPS_MAX,
    RENEWED_MEMBERS_MAX,
    SESSION_TTL_MS_MAX,
    SESSION_TTL_MS_MIN,
)
from tremula.values.arguments import is_count, malformed
from tremula.values.rejection import Rejection

SCHEMA: Final = """
CREATE TABLE IF NOT EXISTS group_moves(
    group_id INTEGER PRIMARY KEY,    -- of groups with a cooldown
    moved_ms INTEGER,                -- when a partition last changed owner, on the elapsed clock
    due_ms INTEGER                   -- when pending moves may happen; NULL if there are none
) STRICT;
CREATE INDEX IF NOT EXISTS group_moves_by_due ON group_moves(due_ms);
CREATE TABLE IF NOT EXISTS group_leavers(
    group_id INTEGER NOT NULL,
    member TEXT NOT NULL,            -- has a successor, which gets each partition that it releases
    PRIMARY KEY(group_id, member)
) STRICT, WITHOUT ROWID;
"""
TABLES_BY_GROUP: Final = ("group_moves", "group_leavers")
SLICED_SINCE: Final = 4
"""From this entry version, a member leaves a bounded number of groups per operation."""
SLICED_BY_PARTITIONS_SINCE: Final = 10
REASSIGNED_PARTITIONS_MAX: Final = 4_096
"""Partitions of the groups that members leave in one command: about 30 ms."""
EXTENDS_SINCE: Final = 15
EXTENDED_TTLS: Final = 4
"""`extend` renews a session for this multiple of its TTL. No later renewal takes that back."""


def join(
    apply: Apply,
    group: Any,
    member: Any,
    ttl_ms: Any,
    predecessor: Any = None,
    if_absent: Any = None,
    *,
    inherit: Callable[[Group], Group] | None = None,
) -> int | Rejection:
    """Add `member` to a group, and return the deadline of its session.

    Joining means that the process has started. Joining again fences the previous run under this
    name, with new tokens for the partitions that it owns. `predecessor` is the member that this one
    replaces. If it is still in the group, it is asked to release all its partitions. `inherit`
    replaces the fencing, and returns the group with its new token.
    """
    problem = validate_name(member, "member")
    if problem is None and predecessor is not None:
        problem = validate_name(predecessor, "predecessor")
        if predecessor == member:
            problem = "predecessor: a member cannot be its own predecessor"
    if problem:
        return malformed(problem)
    if not is_count(ttl_ms) or not SESSION_TTL_MS_MIN <= ttl_ms <= SESSION_TTL_MS_MAX:
        return malformed(f"ttl_ms: expected {SESSION_TTL_MS_MIN} to {SESSION_TTL_MS_MAX}")
    row = tables.load_group(apply.connection, group)
    if row is None:
        return unknown_group(group)
    execute = apply.connection.execute
    deadline_ms = session_deadline(apply.connection, member)
    if deadline_ms is not None and deadline_ms <= apply.elapsed_ms:
        # The session has expired but is not deleted yet, and must not be revived.
        _leave_all_now(apply, member)
        row = tables.load_group(apply.connection, group) or row  # leaving issues tokens
    others = members_of(apply.connection, row.id)
    if if_absent is True and member in others:
        return Rejection("already_joined", f'group "{group}" already has a member "{member}"')
    if member not in others and len(others) >= MEMBERS_MAX:
        return Rejection("limit_exceeded", f"a group has at most {MEMBERS_MAX} members")
    deadline_ms = apply.elapsed_ms + int(ttl_ms)
    if apply.version >= EXTENDS_SINCE:  # joining a further group keeps what `extend` has granted
        query = "SELECT deadline_ms FROM group_sessions WHERE member = ? AND ttl_ms = ?"
        deadline_ms = max(deadline_ms, execute(query, (member, ttl_ms)).get or 0)
    execute("INSERT OR REPLACE INTO group_sessions VALUES(?, ?, ?)", (member, ttl_ms, deadline_ms))
    execute("INSERT OR IGNORE INTO group_members VALUES(?, ?)", (member, row.id))
    execute("DELETE FROM group_leavers WHERE group_id = ? AND member = ?", (row.id, member))
    if predecessor in others:
        execute("INSERT OR IGNORE INTO group_leavers VALUES(?, ?)", (row.id, predecessor))
    # The first member of a group that was suspended while idle gets all partitions at once.
    if not sleeping.activate(apply, row, owner=member):
        if inherit is not None:
            row = inherit(row)
        elif member in others or _owns_any(apply, row, member):
            row = _fence_previous_run(apply, row, member)
        reassign(apply, row)
    _release_leases(apply)
    return deadline_ms


def keepalive(apply: Apply, member: Any) -> int | Rejection:
    """Renew the session of `member` for all its groups, and return the new deadline."""
    return _renew_session(apply, member, ttls=1)


def extend(apply: Apply, member: Any) -> int | Rejection:
    """Renew a session like `keepalive`, but for EXTENDED_TTLS times as long."""
    return _renew_session(apply, member, ttls=EXTENDED_TTLS)


def _renew_session(apply: Apply, member: Any, ttls: int) -> int | Rejection:
    deadline_ms = session_deadline(apply.connection, member)
    if deadline_ms is None or deadline_ms <= apply.elapsed_ms:
        shown = member if isinstance(member, str) else "?"
        return Rejection("unknown_member", f'member "{shown}" has no session; it must join again')
    apply.connection.execute(
        "UPDATE group_sessions SET deadline_ms = max(deadline_ms, ttl_ms * ? + ?) WHERE member = ?",
        (ttls, apply.elapsed_ms, member),
    )
    return session_deadline(apply.connection, member) or 0


def renew(apply: Apply, members: Any) -> list[str] | Rejection:
    """Apply `group.renew`, and return the members that have no session."""
    if not isinstance(members, list) or not all(isinstance(each, str) for each in members):
        return malformed("members: expected a list of strings")
    if len(members) > RENEWED_MEMBERS_MAX:
        return Rejection("limit_exceeded", f"group.renew: at most {RENEWED_MEMBERS_MAX} members")
    rows = apply.connection.executemany(
        "UPDATE group_sessions SET deadline_ms = max(deadline_ms, ttl_ms + ?1)"
        " WHERE member = ?2 AND deadline_ms > ?1 RETURNING member",
        [(apply.elapsed_ms, each) for each in members],
    )
    renewed = {member for (member,) in rows}
    return [each for each in members if each not in renewed]


def leave(apply: Apply, member: Any, group: Any = None) -> int | Rejection:
    """Remove a member that has checkpointed and stopped from `group`, or from all its groups.

    Its partitions move at once, and its leased events are redelivered without counting. Returns how
    many groups it left, 0 for an unknown member. With very many groups it leaves only the first
    ones here and its session expires. `expire` then removes it from the others in slices.
    """
    if not isinstance(member, str):
        return malformed("member: expected a string")
    if group is None:
        groups = groups_of(apply.connection, member)
    else:
        named = tables.load_group(apply.connection, group)
        groups = [named] if named and member in members_of(apply.connection, named.id) else []
    immediate = _first_slice(apply, groups)
    _leave_groups(apply, member, immediate, left=True)
    for row in groups[len(immediate) :]:
        competing_leases.end_leases(apply, row.id, member, left=True)
    if len(immediate) < len(groups):
        apply.connection.execute(
            "UPDATE group_sessions SET deadline_ms = ? WHERE member = ?",
            (apply.elapsed_ms, member),
        )
    _release_leases(apply)
    return len(groups)


def expire(apply: Apply, up_to_elapsed_ms: Any) -> int | Rejection:
    """Remove a bounded number of memberships whose session expired by `up_to_elapsed_ms`.

    Returns how many were removed. `next_deadline` shows whether more are due.
    """
    if not is_count(up_to_elapsed_ms):
        return malformed("up_to_elapsed_ms: expected a non-negative integer")
    expired = apply.connection.execute(
        "SELECT member FROM group_sessions WHERE deadline_ms <= ? ORDER BY deadline_ms, member",
        (min(up_to_elapsed_ms, apply.elapsed_ms),),
    ).fetchall()
    removed, partitions_left = 0, REASSIGNED_PARTITIONS_MAX
    for (name,) in expired:
        member = str(name)
        groups = groups_of(apply.connection, member, EXPIRE_MEMBERSHIPS_MAX - removed)
        immediate = _within_partitions(apply, groups, partitions_left)
        _leave_groups(apply, member, immediate, left=False)
        removed += len(immediate)
        partitions_left -= sum(row.partitions for row in immediate)
        if removed >= EXPIRE_MEMBERSHIPS_MAX or len(immediate) < len(groups):
            break
    _release_leases(apply)
    return removed


def expire_now(apply: Apply, member: str, group: str | None = None) -> None:
    """End a member's session early, or only its part in `group`, because its code has ended."""
    if group is None:
        query = "UPDATE group_sessions SET deadline_ms = min(deadline_ms, ?) WHERE member = ?"
        apply.connection.execute(query, (apply.elapsed_ms, member))
        expire(apply, apply.elapsed_ms)
    elif row := tables.load_group(apply.connection, group):
        _leave_groups(apply, member, [row], left=False)
        _release_leases(apply)


def rebalance(apply: Apply, up_to_elapsed_ms: Any) -> int | Rejection:
    """Rebalance a bounded number of groups whose cooldown has ended, and return how many."""
    if not is_count(up_to_elapsed_ms):
        return malformed("up_to_elapsed_ms: expected a non-negative integer")
    rows: list[Any] = apply.connection.execute(
        "SELECT g.* FROM group_moves AS m JOIN consumer_groups AS g ON g.id = m.group_id"
        " WHERE due_ms <= ? ORDER BY due_ms, g.id LIMIT ?",
        (min(up_to_elapsed_ms, apply.elapsed_ms), REBALANCED_GROUPS_MAX),
    ).fetchall()
    for row in rows:
        reassign(apply, Group(*row))
    return len(rows)


def next_deadline(connection: apsw.Connection) -> int | None:
    """Return when the next session expires, on the elapsed clock, or None."""
    value = connection.execute("SELECT min(deadline_ms) FROM group_sessions").get
    return None if value is None else int(value)


def next_rebalance(connection: apsw.Connection) -> int | None:
    """Return when the next cooldown that delays a move ends, or None."""
    value = connection.execute("SELECT min(due_ms) FROM group_moves").get
    return None if value is None else int(value)


def groups_of(connection: apsw.Connection, member: str, limit: int = -1) -> list[Group]:
    rows = connection.execute(
        "SELECT g.* FROM group_members AS m JOIN consumer_groups AS g ON g.id = m.group_id"
        " WHERE m.member = ? ORDER BY m.group_id LIMIT ?",
        (member, limit),
    )
    return [Group(*row) for row in rows]


def _first_slice(apply: Apply, groups: list[Group]) -> list[Group]:
    """Return as many of a member's groups as it can leave in one operation."""
    if apply.version < SLICED_SINCE:
        return groups
    return _within_partitions(apply, groups[:EXPIRE_MEMBERSHIPS_MAX], REASSIGNED_PARTITIONS_MAX)


def _within_partitions(apply: Apply, groups: list[Group], partitions_max: int) -> list[Group]:
    """Return the first groups that have at most `partitions_max` partitions together."""
    if apply.version < SLICED_BY_PARTITIONS_SINCE:
        return groups
    totals = accumulate(row.partitions for row in groups)
    return groups[: sum(total <= partitions_max for total in totals)]


def session_deadline(connection: apsw.Connection, member: Any) -> int | None:
    """Return when a member's session expires, or None if it has none."""
    if not isinstance(member, str):
        return None
    value = connection.execute(
        "SELECT deadline_ms FROM group_sessions WHERE member = ?", (member,)
    ).get
    return None if value is None else int(value)


def members_of(connection: apsw.Connection, group_id: int) -> list[str]:
    rows = connection.execute(
        "SELECT member FROM group_members WHERE group_id = ? ORDER BY member", (group_id,)
    )
    return [str(member) for (member,) in rows]


def _leaving(connection: apsw.Connection, group_id: int) -> list[str]:
    rows = connection.execute(
        "SELECT member FROM group_leavers WHERE group_id = ? ORDER BY member", (group_id,)
    )
    return [str(member) for (member,) in rows]


def _leave_groups(apply: Apply, member: str, groups: Sequence[Group], *, left: bool) -> None:
    """Remove memberships, and the session with the last one. `left`: the member asked to leave."""
    for row in groups:
        _remove(apply, member, row, left=left)
        if not sleeping.try_sleep(apply, row):
            reassign(apply, row)
    _end_unused_session(apply, member)


def remove_unassigned(apply: Apply, member: str, row: Group) -> None:
    """Remove a member whose partitions the caller reassigns."""
    _remove(apply, member, row, left=True)
    _end_unused_session(apply, member)


def _end_unused_session(apply: Apply, member: str) -> None:
    apply.connection.execute(
        "DELETE FROM group_sessions WHERE member = ?1"
        " AND NOT EXISTS (SELECT 1 FROM group_members WHERE member = ?1)",
        (member,),
    )


def _leave_all_now(apply: Apply, member: str) -> None:
    """Remove every membership of an expired session, and leave it to `rebalance` to reassign the
    groups that do not fit into this command."""
    groups = groups_of(apply.connection, member)
    if apply.version < SLICED_BY_PARTITIONS_SINCE:
        _leave_groups(apply, member, groups, left=False)
        return
    immediate = _first_slice(apply, groups)
    for row in groups[len(immediate) :]:
        _remove(apply, member, row, left=False)
        if not group_settings.load(apply.connection, row.id).is_competing:
            apply.connection.execute(
                "INSERT INTO group_moves VALUES(?1, NULL, ?2)"
                " ON CONFLICT(group_id) DO UPDATE SET due_ms = ?2",
                (row.id, apply.elapsed_ms),
            )
            tables.record_change(apply, row.name)
    _leave_groups(apply, member, immediate, left=False)


def _remove(apply: Apply, member: str, row: Group, *, left: bool) -> None:
    for table in ("group_members", "group_leavers"):
        apply.connection.execute(
            f"DELETE FROM {table} WHERE member = ? AND group_id = ?", (member, row.id)
        )
    handovers.forget_member(apply.connection, row.id, member)
    competing_leases.end_leases(apply, row.id, member, left=left)
    job_definitions.remove_worker(apply, row.id, member)
    job_overlaps.forget_member(apply.connection, row.id, member)
    if apply.version >= tables.CHANGES_NAMED_SINCE:  # its stream may be idle
        tables.record_change(apply, row.name)


def _owns_any(apply: Apply, row: Group, member: str) -> bool:
    """Check for partitions that `_leave_all_now` left with a member's previous run."""
    if apply.version < SLICED_BY_PARTITIONS_SINCE:
        return False
    query = "SELECT 1 FROM group_partitions WHERE group_id = ? AND owner = ? LIMIT 1"
    return bool(apply.connection.execute(query, (row.id, member)).get)


def _release_leases(apply: Apply) -> None:
    """Release one bounded slice of the leases that have just ended, for redelivery."""
    due_ms = competing_leases.next_due(apply.connection)
    if due_ms is not None and due_ms <= apply.elapsed_ms:
        competing_leases.expire(apply, apply.elapsed_ms)


def _fence_previous_run(apply: Apply, row: Group, member: str) -> Group:
    """Fence a member's previous run: its partitions get new tokens, or finish a pending move."""
    connection = apply.connection
    competing_leases.end_leases(apply, row.id, member, left=False)
    job_definitions.remove_worker(apply, row.id, member)
    job_overlaps.forget_member(connection, row.id, member)
    handovers.forget_member(connection, row.id, member)
    token = row.token
    changed: list[Partition] = []
    for partition in tables.load_partitions(connection, row.id):
        if partition.owner != member:
            continue
        if partition.next_owner is not None:
            # Nothing of the new run is in flight, so there is nothing to drain.
            changed.append(partition._replace(owner=None))
        else:
            token += 1
            changed.append(partition._replace(token=token))
    tables.store_partitions(connection, row.id, changed)
    tables.store_token(connection, row.id, token)
    tables.record_change(apply, row.name)
    return row._replace(token=token)


def reassign(apply: Apply, row: Group) -> None:
    """Assign a group's partitions to its current members."""
    connection = apply.connection
    settings = group_settings.load(connection, row.id)
    if settings.is_competing:
        return
    members = members_of(connection, row.id)
    leaving = _leaving(connection, row.id)
    before = tables.load_partitions(connection, row.id)
    moved_ms = None
    if settings.cooldown_ms:
        moved_ms = connection.execute(
            "SELECT moved_ms FROM group_moves WHERE group_id = ?", (row.id,)
        ).get
    may_move = moved_ms is None or apply.elapsed_ms - moved_ms >= settings.cooldown_ms
    if declared := handovers.declarations(connection, row.id):
        after, token = _hand_over(
            apply, row, before, _statuses(members, leaving, declared), declared
        )
    else:
        after, token = assign(
            row.name, before, members, row.token, leaving=leaving, may_move=may_move
        )
    changed = [new for old, new in zip(before, after, strict=True) if new != old]
    if changed:
        tables.store_partitions(connection, row.id, changed)
        tables.store_token(connection, row.id, token)
        tables.record_change(apply, row.name)
    if settings.cooldown_ms and not declared:
        if any(map(_has_moved, before, after, strict=False)):
            moved_ms = apply.elapsed_ms
        is_balanced = assign(row.name, after, members, token, leaving=leaving)[0] == after
        due_ms = None if is_balanced or moved_ms is None else moved_ms + settings.cooldown_ms
        connection.execute(
            "INSERT OR REPLACE INTO group_moves VALUES(?, ?, ?)", (row.id, moved_ms, due_ms)
        )
    else:  # it may have had a cooldown before
        connection.execute("DELETE FROM group_moves WHERE group_id = ?", (row.id,))


def _statuses(
    members: list[str], leaving: list[str], declared: dict[str, Declaration]
) -> dict[str, int]:
    statuses = {
        each: declared[each].status if each in declared else Status.SERVING for each in members
    }
    return statuses | {each: max(statuses[each], Status.ASIDE) for each in leaving}


def _hand_over(
    apply: Apply,
    row: Group,
    before: list[Partition],
    statuses: dict[str, int],
    declared: dict[str, Declaration],
) -> tuple[list[Partition], int]:
    """Like `assign`, but move partitions at once between members with the same policy."""
    best = min(statuses.values())
    leaving = [member for member, status in statuses.items() if status > best]
    after, token = assign(
        row.name, before, [*statuses], row.token, leaving=leaving, may_move=best == Status.SERVING
    )
    for each in after:
        if each.next_owner and handovers.agree(declared, each.owner, each.next_owner):
            token += 1
            after[each.number] = handovers.move(apply, row.id, each, each.next_owner, token)
    handovers.end_overlapping(apply.connection, row.id, after, declared)
    return after, token


def _has_moved(before: Partition, after: Partition) -> bool:
    """Check whether a partition has moved, or will move, between two members."""
    if after.next_owner not in (None, before.next_owner):
        return True
    return before.owner != after.owner and None not in (before.owner, after.owner)
