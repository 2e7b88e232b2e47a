"""Control a running group: pause it, skip an event, or protect it from retention.

A group can be stopped in two independent ways: an operator pauses it, or its owner holds it (a
disabled handler holds its groups). It runs when neither applies.

A partition's *floor* is the revision up to which all of its events are completed. A competing group
has a *cursor*, up to which it has read the log. Skipping a later event stores it as completed, so
that readers pass over it. A member is *fenced* when its outcomes are no longer accepted.
"""

from typing import Any, Final

from pubsub import log
from pubsub.apply import Apply
from pubsub.consumer_groups import competing_leases, sleeping
from pubsub.group_state import group_settings, handovers, inheritance, job_renames, leasing_groups
from pubsub.group_state import group_tables as tables
from pubsub.group_state.competing_tables import CompetingGroup
from pubsub.group_state.group_tables import Group, unknown_group
from tremula.groups.assignment import partition_of
from tremula.jobs.validation import QUEUE_PREFIX
from tremula.limits.events import COMPLETIONS_MAX
from tremula.values.arguments import is_count, malformed
from tremula.values.rejection import Rejection

STEADY_HOLDS_SINCE: Final = 10
"""From this entry version, a hold is timed on the steady clock, which cannot jump."""


def pause(apply: Apply, group: Any) -> bool | Rejection:
    """Stop deliveries to a group until `resume`. Returns False if it was already paused.

    Members may finish the events in flight: nothing is fenced or lost.
    """
    return _change(apply, group, "INSERT OR IGNORE INTO group_pauses VALUES(:id, :now_ms)")


def resume(apply: Apply, group: Any) -> bool | Rejection:
    """End a pause, and return whether there was one. A held group stays stopped."""
    was_paused = _change(apply, group, "DELETE FROM group_pauses WHERE group_id = :id")
    is_queue = was_paused is True and group.startswith(QUEUE_PREFIX)
    if is_queue and (found := tables.load_group(apply.connection, group)):
        job_renames.review(apply, found.id)
    return was_paused


def hold(apply: Apply, group: Any) -> bool | Rejection:
    """Stop a group on behalf of its owner, like `pause`, until `release`."""
    since = ":steady_ms" if apply.version >= STEADY_HOLDS_SINCE else ":now_ms"
    return _change(apply, group, f"INSERT OR IGNORE INTO group_holds VALUES(:id, {since})")


def release(apply: Apply, group: Any) -> bool | Rejection:
    """End a hold, and return whether there was one. A paused group stays stopped."""
    return _change(apply, group, "DELETE FROM group_holds WHERE group_id = :id")


def protect(apply: Apply, group: Any, protected: bool) -> bool | Rejection:
    """Set whether retention waits for a group, and return whether that changed."""
    row = tables.load_group(apply.connection, group)
    if row is None:
        return unknown_group(group)
    settings = group_settings.load(apply.connection, row.id)
    if settings.protected == protected:
        return False
    group_settings.store(apply.connection, row.id, settings._replace(protected=protected))
    return True


def skip(apply: Apply, group: Any, revision: Any) -> bool | Rejection:
    """Complete one event without handling it. Returns False if it was already completed.

    A member that has it in flight is fenced. In a competing group that affects only this event. In
    a partitioned group it affects the partition, whose owner restarts at the floor, as after a
    seek.
    """
    row = tables.load_group(apply.connection, group)
    if row is None:
        return unknown_group(group)
    if refused := group_settings.refuse_queue(apply.connection, row.id):
        return refused
    if not is_count(revision, 1) or revision > log.last_revision(apply.connection):
        return malformed("revision: expected a revision that is in the log")
    competing = leasing_groups.load(apply, group)
    if competing is None:
        return _skip_partitioned(apply, row, revision)
    return _skip_competing(apply, competing, revision)


def _change(apply: Apply, group: Any, statement: str) -> bool | Rejection:
    """Run a statement that adds or removes a pause or hold. Return whether it changed a row."""
    row = tables.load_group(apply.connection, group)
    if row is None:
        return unknown_group(group)
    values = {"id": row.id, "now_ms": apply.wall_ms, "steady_ms": apply.steady_ms}
    apply.connection.execute(statement, values)
    has_changed = apply.connection.changes() > 0
    if has_changed:
        tables.record_change(apply, row.name)
    return has_changed


def _skip_partitioned(apply: Apply, row: Group, revision: int) -> bool | Rejection:
    connection = apply.connection
    event = apply.event_at(revision)
    if event is None:
        return Rejection("compacted", f"event {revision} was removed by retention")
    key = event.topic if event.key is None else event.key
    number = partition_of(key, row.partitions)
    partition = tables.load_partitions(connection, row.id)[number]
    inherited = inheritance.inherited(connection, row.name)
    if revision <= partition.floor or inherited.covers(key, revision):
        return False
    sleeping.activate(apply, row)
    skipped = _complete_above(apply, row.id, number, revision)
    if skipped is not True:
        return skipped
    fenced = [partition._replace(token=row.token + 1)]
    tables.store_partitions(connection, row.id, fenced)
    handovers.fence(connection, row.id, fenced)
    connection.execute(
        "UPDATE consumer_groups SET token = token + 1, completed = completed + 1 WHERE id = ?",
        (row.id,),
    )
    tables.record_change(apply, row.name)
    return True


def _skip_competing(apply: Apply, group: CompetingGroup, revision: int) -> bool | Rejection:
    if revision > group.cursor:
        skipped = _complete_above(apply, group.id, 0, revision)
        if skipped is not True:
            return skipped
        group.completed += 1
    elif not _skip_read(apply, group, revision):
        return False
    group.store()
    return True


def _skip_read(apply: Apply, group: CompetingGroup, revision: int) -> bool:
    """Complete an event up to the cursor. Returns False if it is completed or not the group's."""
    event = competing_leases.take(apply, group, revision)
    if event is not None:
        group.complete(event)
        return True
    apply.connection.execute(
        "DELETE FROM competing_keys WHERE group_id = ? AND revision = ?", (group.id, revision)
    )
    held = apply.connection.changes()
    group.held -= held
    group.completed += held
    return held > 0


def _complete_above(apply: Apply, group_id: int, number: int, revision: int) -> bool | Rejection:
    """Record a completion above the floor of a partition. Returns False if it already exists."""
    execute = apply.connection.execute
    held = "FROM group_completions WHERE group_id = ? AND partition = ?"
    if execute(f"SELECT 1 {held} AND revision = ?", (group_id, number, revision)).get:
        return False
    if execute(f"SELECT count(*) {held}", (group_id, number)).get >= COMPLETIONS_MAX:
        return Rejection(
            "limit_exceeded", f"at most {COMPLETIONS_MAX} completions above a floor are kept"
        )
    execute("INSERT INTO group_completions VALUES(?, ?, ?)", (group_id, number, revision))
    return True
