"""End the leases of a competing group for which the member has reported no outcome.

The events are delivered again. Whether the lost delivery counts depends on the cause:

    the lease or the member's session expired    counts as a failed delivery
    the member joined again (a restart)          also counts: the event may have crashed it
    the member left                              does not count, and there is no backoff

A member that is lost with several events may have only prefetched most of them. So in a consumer
group these deliveries do not count. The events become *suspects*, each of which is then delivered
alone, and counts its losses.

A lease expires at its deadline, not when `lease.expire` deletes it. From then on its member's
outcomes are rejected, even if no other member has the event yet.
"""

from typing import Any, Final

import apsw

from pubsub.apply import Apply
from pubsub.group_state import competing_tables as tables
from pubsub.group_state import leasing_groups
from pubsub.group_state.competing_tables import CompetingGroup, PendingEvent
from pubsub.group_state.queue import Queue
from tremula.limits.events import LEASES_EXPIRED_EVENTS_MAX
from tremula.values.arguments import is_count, malformed
from tremula.values.rejection import Rejection

LEASE_ENDED: Final = "the lease ended without an answer"
SPLIT_SINCE: Final = 10
"""The entry version from which a slice may end in the middle of a lease."""
SUSPECTS_SINCE: Final = 17
_EXPIRED_EVENTS_MAX_BEFORE: Final = 1_000  # in earlier entries, which finish their last lease


def expire(apply: Apply, up_to_elapsed_ms: Any) -> int | Rejection:
    """Release a bounded slice of the leases that expired by then, and return how many events.

    `next_due` shows whether more are due.
    """
    if not is_count(up_to_elapsed_ms):
        return malformed("up_to_elapsed_ms: expected a non-negative integer")
    execute = apply.connection.execute
    groups: dict[int, CompetingGroup] = {}
    lost_members: set[tuple[int, str]] = set()
    ended = size = 0
    splits_leases = apply.version >= SPLIT_SINCE
    events_max = LEASES_EXPIRED_EVENTS_MAX if splits_leases else _EXPIRED_EVENTS_MAX_BEFORE
    while ended < events_max and tables.may_fail_more(apply, size):
        row = execute(
            "SELECT id, group_id, member, events FROM competing_leases WHERE deadline_ms <= ?"
            " ORDER BY deadline_ms, id LIMIT 1",
            (min(up_to_elapsed_ms, apply.elapsed_ms),),
        ).fetchone()
        if row is None:
            break
        lease_id, group_id, member, blob = row
        group = groups.get(group_id)
        if group is None:
            group = groups[group_id] = leasing_groups.load_by_id(apply, group_id)
        leased = tables.unpack_events(blob)
        events = leased[: events_max - ended] if splits_leases else leased
        tables.rewrite_lease(apply.connection, lease_id, leased[len(events) :])
        group.in_flight -= len(events)
        ended += len(events)
        had_others = len(leased) > 1 or (group_id, member) in lost_members
        if member is not None:
            size += sum(event.size_bytes for event in events)
            lost_members.add((group_id, member))
        for event in events:
            # Without a member, that has left (`end_leases`).
            if member is None or _becomes_suspect(apply, group, member, event, had_others):
                group.postpone(event, 0)
            else:
                group.record_loss(event, LEASE_ENDED)
    for group in groups.values():
        group.store()
    return ended


def _becomes_suspect(
    apply: Apply, group: CompetingGroup, member: str, event: PendingEvent, had_others: bool
) -> bool:
    """Record a lost event as a suspect, unless it is one or its member had no other."""
    if apply.version < SUSPECTS_SINCE or isinstance(group, Queue):
        return False
    execute = apply.connection.execute
    query = "SELECT 1 FROM competing_leases WHERE group_id = ? AND member = ? LIMIT 1"
    if not (had_others or execute(query, (group.id, member)).get):
        return False
    query = "DELETE FROM competing_suspects WHERE group_id = ? AND revision <= ?"
    execute(query, (group.id, group.floor))
    execute("INSERT OR IGNORE INTO competing_suspects VALUES(?, ?)", (group.id, event.revision))
    return apply.connection.changes() > 0


def next_due(connection: apsw.Connection) -> int | None:
    """Return when the next lease expires, on the elapsed clock, or None."""
    value = connection.execute("SELECT min(deadline_ms) FROM competing_leases").get
    return None if value is None else int(value)


def take(apply: Apply, group: CompetingGroup, revision: int) -> PendingEvent | None:
    """Remove and return an event that is leased, or waits for a redelivery or for space among the
    dead letters (`dying`).

    Return None for any other.
    """
    execute = apply.connection.execute
    row = execute(
        "SELECT revision, attempt, size_bytes, order_key, due_ms FROM competing_waiting"
        " WHERE group_id = ? AND revision = ?",
        (group.id, revision),
    ).fetchone()
    if row is not None:
        *event, due_ms = row
        group.take_waiting([revision])
        if due_ms is None:
            group.dying -= 1
        else:
            group.waiting -= 1
        return PendingEvent(*event)
    rows: list[Any] = execute(
        "SELECT id, events FROM competing_leases WHERE group_id = ? AND first_revision <= ?",
        (group.id, revision),
    ).fetchall()
    for lease_id, blob in rows:
        leased = {event.revision: event for event in tables.unpack_events(blob)}
        found = leased.pop(revision, None)
        if found is not None:
            tables.rewrite_lease(apply.connection, lease_id, list(leased.values()))
            group.in_flight -= 1
            return found
    return None


def is_leased(apply: Apply, group: CompetingGroup, member: Any, token: int, revision: int) -> bool:
    """Check whether an unexpired lease contains this event."""
    return any(
        revision == event.revision
        for _, _, blob in active_lease_rows(apply, group.id, member, token)
        for event in tables.unpack_events(blob)
    )


def active_lease_rows(apply: Apply, group_id: int, member: Any, token: int) -> list[Any]:
    """Return the rows `(id, deadline_ms, events)` of a member's unexpired lease."""
    if not isinstance(member, str):
        return []
    return apply.connection.execute(
        "SELECT id, deadline_ms, events FROM competing_leases"
        " WHERE group_id = ? AND token = ? AND member = ? AND deadline_ms > ? ORDER BY id",
        (group_id, token, member, apply.elapsed_ms),
    ).fetchall()


def shorten(apply: Apply, group: CompetingGroup, revisions: set[int], deadline_ms: int) -> None:
    """Let leased events expire by `deadline_ms`. Their token and the other events are unchanged."""
    rows: list[Any] = apply.connection.execute(
        "SELECT id, token, member, deadline_ms, events FROM competing_leases"
        " WHERE group_id = ? AND first_revision <= ? AND deadline_ms > ? ORDER BY id",
        (group.id, max(revisions), deadline_ms),
    ).fetchall()
    for lease_id, token, member, _, blob in rows:
        events = tables.unpack_events(blob)
        chosen = [event for event in events if event.revision in revisions]
        if chosen:
            left = [event for event in events if event.revision not in revisions]
            tables.rewrite_lease(apply.connection, lease_id, left)
            group.lease(member, token, deadline_ms, chosen)


def end_leases(apply: Apply, group_id: int, member: str, *, left: bool) -> None:
    """End the leases of `member` in a group.

    The caller then calls `expire` to release the events.
    """
    keep = "NULL" if left else "member"
    apply.connection.execute(
        f"UPDATE competing_leases SET deadline_ms = ?, member = {keep}"
        " WHERE group_id = ? AND member = ?",
        (apply.elapsed_ms, group_id, member),
    )
