"""Delete the dead letters of removed groups in slices: a group can have hundreds of megabytes.

Group ids are never reused, so nothing reads these rows in the meantime.
"""

from itertools import accumulate
from typing import Any, Final

import apsw

from pubsub.apply import Apply
from tremula.limits.events import FAILED_BYTES_MAX
from tremula.values.arguments import is_count, malformed
from tremula.values.rejection import Rejection

SCHEMA: Final = """
CREATE TABLE IF NOT EXISTS removed_groups(
    group_id INTEGER PRIMARY KEY     -- it still has dead letters
) STRICT;
"""
SLICED_SINCE: Final = 10
"""The entry version from which dead letters may outlast the removal of their group."""
_SLICE_MAX: Final = 200  # dead letters for each operation; must be the same on all nodes
_TABLES: Final = ("dead_letters", "dead_letter_failures", "dead_letter_events")


def start(apply: Apply, group_id: int) -> None:
    """Delete the first dead letters of a removed group, and leave the rest to `group.purge`."""
    if apply.version < SLICED_SINCE:
        _released_delete_all(apply.connection, group_id)
        return
    _delete_slice(apply.connection, group_id)


def purge(apply: Apply, elapsed_ms: Any) -> int | Rejection:
    """Apply `group.purge`, and return how many dead letters it deleted."""
    if not is_count(elapsed_ms):
        return malformed("group.purge: expected a non-negative integer")
    group_id = apply.connection.execute("SELECT min(group_id) FROM removed_groups").get
    return 0 if group_id is None else _delete_slice(apply.connection, group_id)


def next_due(connection: apsw.Connection) -> int | None:
    """Return a time in the past if there is something to delete, and otherwise None."""
    return 0 if connection.execute("SELECT 1 FROM removed_groups LIMIT 1").get else None


def _delete_slice(connection: apsw.Connection, group_id: int) -> int:
    rows: list[Any] = connection.execute(
        "SELECT revision, coalesce(length(event), 0) FROM dead_letters"
        " LEFT JOIN dead_letter_events USING(group_id, revision)"
        " WHERE group_id = ? ORDER BY revision LIMIT ?",
        (group_id, _SLICE_MAX + 1),
    ).fetchall()
    # Take rows up to the one that reaches the byte limit, and always at least one.
    sizes = accumulate(size for _, size in rows[: _SLICE_MAX - 1])
    chosen = rows[: 1 + sum(size < FAILED_BYTES_MAX for size in sizes)]
    for table in _TABLES if chosen else ():
        query = f"DELETE FROM {table} WHERE group_id = ? AND revision <= ?"
        connection.execute(query, (group_id, chosen[-1][0]))
    if len(chosen) < len(rows):
        connection.execute("INSERT OR IGNORE INTO removed_groups VALUES(?)", (group_id,))
    else:
        connection.execute("DELETE FROM removed_groups WHERE group_id = ?", (group_id,))
    return len(chosen)


def _released_delete_all(connection: apsw.Connection, group_id: int) -> None:
    for table in _TABLES:
        connection.execute(f"DELETE FROM {table} WHERE group_id = ?", (group_id,))
