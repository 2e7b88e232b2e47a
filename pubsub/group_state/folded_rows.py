"""Delete what a group stores about single events, once folds show that they are completed.

The floors alone do not suffice, because one waiting event may hold its floor for days.
"""

import json
from typing import Final

from pubsub.apply import Apply
from pubsub.group_state import group_tables as tables
from pubsub.group_state import inheritance

SINCE: Final = 15  # entry version
_TABLES: Final = ("first_failures", "worker_losses", "failed_changes", "given_up_events")


def prune(apply: Apply, name: str) -> None:
    """A row does not name its partition, so delete only those that all partitions have passed."""
    if apply.version < SINCE:
        return
    connection = apply.connection
    group = tables.load_group(connection, name)
    assert group is not None, "its checkpoint was accepted"
    inherited = inheritance.inherited(connection, name)
    passed = min(
        max(each.floor, inherited.floor_of(number, group.partitions))
        for number, each in enumerate(tables.load_partitions(connection, group.id))
    )
    for table in _TABLES:
        query = f"SELECT json_group_array(revision) FROM {table} AS t"
        query += " WHERE group_id = ?1 AND revision <= ?2"
        if table == "failed_changes":  # these last as long as their dead letters
            query += " AND NOT EXISTS(SELECT 1 FROM dead_letters"
            query += " WHERE group_id = ?1 AND revision = t.revision)"
        revisions = json.loads(connection.execute(query, (group.id, passed)).get)
        connection.executemany(
            f"DELETE FROM {table} WHERE group_id = ? AND revision = ?",
            [(group.id, each) for each in revisions if each not in inherited.waiting],
        )
