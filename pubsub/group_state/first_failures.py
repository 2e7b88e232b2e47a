"""Store when a handler first failed on an event, for the time limit of its option `retry_for`.

A node keeps its retries in memory, so the time would start again whenever the partition moves to
another node. The node therefore reports first failures with `hook.retrying`, and the next owner
looks them up. Each report also deletes the rows up to the group's lowest *floor*, the revision up
to which all events are completed. `folded_rows.py` deletes those above it.
"""

from typing import Any, Final

import apsw

from pubsub.apply import Apply
from pubsub.group_state.group_tables import load_group, unknown_group
from tremula.limits.events import COMPLETIONS_MAX
from tremula.values.arguments import is_count, malformed
from tremula.values.rejection import Rejection

OPERATION: Final = "hook.retrying"
REPORTED_MAX: Final = COMPLETIONS_MAX  # events in one operation
SCHEMA: Final = """
CREATE TABLE IF NOT EXISTS first_failures(
    group_id INTEGER NOT NULL,
    revision INTEGER NOT NULL,
    elapsed_ms INTEGER NOT NULL,
    PRIMARY KEY(group_id, revision)
) STRICT, WITHOUT ROWID;
"""
TABLES_BY_GROUP: Final = ("first_failures",)


def record(apply: Apply, group: Any, revisions: Any) -> Rejection | None:
    """Apply `hook.retrying`. An event that has a row keeps it."""
    is_list = isinstance(revisions, list) and len(revisions) <= REPORTED_MAX
    if not is_list or not all(map(is_count, revisions)):
        return malformed(f"revisions: expected a list of at most {REPORTED_MAX} revisions")
    if (row := load_group(apply.connection, group)) is None:
        return unknown_group(group)
    apply.connection.executemany(
        "INSERT OR IGNORE INTO first_failures VALUES(?, ?, ?)",
        [(row.id, revision, apply.elapsed_ms) for revision in revisions],
    )
    apply.connection.execute(
        "DELETE FROM first_failures WHERE group_id = ?1"
        " AND revision <= (SELECT min(floor) FROM group_partitions WHERE group_id = ?1)",
        (row.id,),
    )
    return None


def find(connection: apsw.Connection, group: str, revision: int) -> int | None:
    """Return when an event first failed, on the elapsed clock, or None."""
    query = (
        "SELECT elapsed_ms FROM first_failures"
        " WHERE group_id = (SELECT id FROM consumer_groups WHERE name = ?) AND revision = ?"
    )
    found: int | None = connection.execute(query, (group, revision)).get
    return found


def forget(connection: apsw.Connection, group_id: int) -> None:
    """Restart the `retry_for` time of all events of a group."""
    connection.execute("DELETE FROM first_failures WHERE group_id = ?", (group_id,))
