"""Advance the floors of many idle groups in one operation, so that none needs a checkpoint.

    group.advance [to, [[group, pattern, member | nil, after], ...]]   -> how many groups moved

A node knows for each of its idle readers that no event after some revision was for its group. A
floor that has reached that revision can therefore move to the end of what the node has read. This
is a fact about the log, so it needs no fencing token, and holds after a seek or a handover.

A *floor* is the revision up to which a partition's events are completed. Retention waits for the
floors, so they have to move even while a group gets no events.
"""

from collections.abc import Sequence
from typing import Any, Final, NamedTuple

import apsw

from pubsub import log
from pubsub.apply import Apply
from pubsub.group_state import group_tables as tables
from pubsub.group_state.handovers import IS_SHARED_SQL
from tremula.limits.events import ADVANCED_GROUPS_MAX
from tremula.values.arguments import is_count, malformed
from tremula.values.rejection import Rejection

OPERATION: Final = "group.advance"


class Idle(NamedTuple):
    """A reader that has found no event for its group after a revision."""

    group: str
    pattern: str  # as the reader knows it
    member: str | None  # None in a competing group
    after: int


def advance(apply: Apply, to: Any, readers: Any) -> int | Rejection:
    """Apply `group.advance`."""
    connection = apply.connection
    if not is_count(to) or to > log.last_revision(connection):
        return malformed("to: expected a revision that is in the log")
    if not isinstance(readers, list) or len(readers) > ADVANCED_GROUPS_MAX:
        return malformed(f"readers: expected a list of at most {ADVANCED_GROUPS_MAX}")
    if not all(map(_is_reader, readers)):
        return malformed("readers: expected [group, pattern, member, revision] for each")
    return sum(_advance(connection, Idle(*each), to) for each in readers)


def behind(connection: apsw.Connection, to: int, readers: Sequence[Idle]) -> list[Idle]:
    """Return the readers whose floors `advance` would move."""
    query = (
        "SELECT 1 FROM consumer_groups JOIN group_partitions AS p ON group_id = id WHERE name = ?"
        " AND pattern = ? AND owner IS ? AND floor >= ? AND floor < ?"
        f" AND NOT {IS_SHARED_SQL} LIMIT 1"
    )
    return [each for each in readers if connection.execute(query, (*each, to)).get]


def _advance(connection: apsw.Connection, reader: Idle, to: int) -> bool:
    row = tables.load_group(connection, reader.group)
    if row is None or row.pattern != reader.pattern:
        return False
    values = (to, row.id, reader.after)
    if reader.member is None:
        connection.execute(
            "UPDATE competing_groups SET cursor = ?1"
            " WHERE group_id = ?2 AND cursor >= ?3 AND cursor < ?1",
            values,
        )
        if not connection.changes():
            return False
    connection.execute(
        "UPDATE group_partitions AS p SET floor = ?1"
        " WHERE group_id = ?2 AND floor >= ?3 AND floor < ?1 AND owner IS ?4"
        f" AND NOT {IS_SHARED_SQL}",  # a former owner may have another pattern
        (*values, reader.member),
    )
    has_moved = connection.changes() > 0
    connection.execute(  # an operator may have skipped an event that was not for the group
        "DELETE FROM group_completions AS c WHERE group_id = ?1 AND revision <="
        " (SELECT floor FROM group_partitions WHERE group_id = ?1 AND partition = c.partition)",
        (row.id,),
    )
    return has_moved


def _is_reader(value: Any) -> bool:
    match value:
        case [str(), str(), str() | None, after]:
            return is_count(after)
    return False
