"""Stop retention from waiting for webhooks that have been disabled too long, and report the gap.

    webhook.abandon [steady_ms, names]   -> how many groups it has abandoned

Retention normally waits until a webhook's consumer group has read an event: the group is
*protected*. This operation *abandons* the webhooks that were disabled at `steady_ms` or earlier,
which ends that protection. The *gap* is the range of revisions in which they then lose events. Such
a webhook keeps its position, and gets the events that remain when it is enabled. Retention then
waits for it again.

The registration of a webhook from a file does not have its type. Such a webhook is recognized by
its delivery attempts, or by `names`, the webhooks in the leader's files.

Pure code that never raises for bad input.
"""

import json
from collections.abc import Sequence
from typing import Any, Final

import apsw

from hooks.configuration.definition import GROUP_PREFIX, NODE_SEPARATOR, group_name, handler_of
from hooks.limits import HOOKS_MAX
from hooks.replicated import handler_groups
from pubsub.apply import Apply
from pubsub.consumer_groups import group_control, losses, sleeping
from pubsub.group_state import group_tables
from pubsub.group_state.group_tables import Group
from pubsub.retention_rules import compacted
from tremula.events.event import WEBHOOK_ABANDONED, WEBHOOK_GAP
from tremula.events.topics import validate_name
from tremula.values.arguments import is_count, malformed
from tremula.values.rejection import Rejection

ABANDONED_MAX: Final = 256  # by one operation

# SQL for the NAME in a group's name, which is `hook.NAME` or `hook.NAME@NODE`.
_HANDLER: Final = (
    f"substr(g.name, {len(GROUP_PREFIX) + 1},"
    f" instr(g.name || '{NODE_SEPARATOR}', '{NODE_SEPARATOR}') - {len(GROUP_PREFIX) + 1})"
)
# A disabled webhook has a row in `group_holds`. Despite its name, `wall_ms` is on the steady clock,
# except in rows that older entries have written.
_OVERDUE: Final = f"""
SELECT g.* FROM group_holds AS h CROSS JOIN consumer_groups AS g ON g.id = h.group_id
WHERE h.wall_ms <= ?
AND NOT EXISTS (SELECT 1 FROM group_settings WHERE group_id = h.group_id AND NOT protected)
AND (EXISTS (SELECT 1 FROM endpoints WHERE id = {_HANDLER})
    OR EXISTS (SELECT 1 FROM deliveries WHERE handler = {_HANDLER})
    OR {_HANDLER} IN (SELECT value FROM json_each(?)))
ORDER BY h.group_id LIMIT {ABANDONED_MAX}
"""


def overdue(connection: apsw.Connection, steady_ms: int, names: Sequence[str]) -> list[Group]:
    """Return some protected groups of webhooks that have been disabled since `steady_ms`."""
    return [Group(*row) for row in connection.execute(_OVERDUE, (steady_ms, json.dumps(names)))]


def abandon(apply: Apply, steady_ms: Any, names: Any = ()) -> int | Rejection:
    """Apply `webhook.abandon`."""
    if not is_count(steady_ms):
        return malformed("steady_ms: expected a non-negative integer")
    if not isinstance(names, list | tuple) or len(names) > HOOKS_MAX:
        return malformed(f"names: expected a list of at most {HOOKS_MAX} handlers")
    if problem := next(filter(None, (validate_name(name, "handler") for name in names)), None):
        return malformed(problem)
    found = overdue(apply.connection, steady_ms, names)
    for row in found:
        group_control.protect(apply, row.name, False)
        apply.connection.execute(
            "INSERT INTO group_gaps VALUES(?, 1, NULL, NULL)"
            " ON CONFLICT(group_id) DO UPDATE SET is_abandoned = 1",
            (row.id,),
        )
        data = (handler_of(row.name), _floor(apply.connection, row) + 1)
        apply.emit(WEBHOOK_ABANDONED, None, data, apply.meta)
    return len(found)


def protect_again(apply: Apply, handler: str) -> None:
    """Make retention wait for a handler again. Call it before enabling moves its position."""
    connection = apply.connection
    used = handler_groups.usage(connection, handler, handler_groups.of_handler(connection, handler))
    for group, is_used in used.items():
        row = group_tables.load_group(connection, group)
        if row is None or not _state(connection, row)[0]:
            continue
        connection.execute("UPDATE group_gaps SET is_abandoned = 0 WHERE group_id = ?", (row.id,))
        group_control.protect(apply, group, is_used)
        if gap := _open_gap(connection, row):
            connection.execute(
                "UPDATE group_gaps SET from_revision = ?, to_revision = ? WHERE group_id = ?",
                (*gap, row.id),
            )
            apply.emit(WEBHOOK_GAP, None, (handler, *gap), apply.meta)


def describe(connection: apsw.Connection, webhook: str) -> dict[str, Any]:
    """Return whether a webhook is abandoned, and the latest range in which it has lost events."""
    row = group_tables.load_group(connection, group_name(webhook))
    is_abandoned, gap = (False, None) if row is None else _state(connection, row)
    return {
        "abandoned": is_abandoned,
        "gap": None if gap is None else {"from_revision": gap[0], "to_revision": gap[1]},
    }


def with_gaps(connection: apsw.Connection) -> list[str]:
    """Return the abandoned groups that have lost events, in order."""
    rows = connection.execute(
        "SELECT g.* FROM group_gaps CROSS JOIN consumer_groups AS g ON id = group_id"
        " WHERE is_abandoned ORDER BY name"
    )
    return [row.name for row in map(Group._make, rows) if _open_gap(connection, row)]


def _state(connection: apsw.Connection, row: Group) -> tuple[bool, tuple[int, int] | None]:
    """Return whether a group is abandoned, and its current or latest gap."""
    stored: Any = connection.execute(
        "SELECT is_abandoned, from_revision, to_revision FROM group_gaps WHERE group_id = ?",
        (row.id,),
    ).fetchone()
    is_abandoned, first, last = stored or (False, None, None)
    gap = _open_gap(connection, row) if is_abandoned else None
    return bool(is_abandoned), gap or (None if first is None or last is None else (first, last))


def _open_gap(connection: apsw.Connection, row: Group) -> tuple[int, int] | None:
    """Return the revisions after a group's floor in which retention may have deleted its events."""
    floor = _floor(connection, row)
    if 0 < sleeping.newest_event(connection, row.id) <= floor:
        return None  # it has had no event since
    lost = compacted(connection, row.pattern, losses.expected_from(connection, row.name, floor + 1))
    return None if lost is None else (floor + 1, lost.first_revision - 1)


def _floor(connection: apsw.Connection, row: Group) -> int:
    """Return the revision up to which a group has completed all events."""
    return group_tables.load_partitions(connection, row.id, slowest_only=True)[0].floor
