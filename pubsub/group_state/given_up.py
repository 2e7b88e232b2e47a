"""The events that an operator has given up, until their handler has made them dead letters.

Each addition also deletes the rows up to the group's lowest *floor*, the revision up to which all
events are completed. `folded_rows.py` deletes those above it.
"""

from typing import Final

import apsw

SCHEMA: Final = """
CREATE TABLE IF NOT EXISTS given_up_events(
    group_id INTEGER NOT NULL,
    revision INTEGER NOT NULL,
    PRIMARY KEY(group_id, revision)
) STRICT, WITHOUT ROWID;
"""
TABLES_BY_GROUP: Final = ("given_up_events",)


def add(connection: apsw.Connection, group_id: int, revision: int) -> None:
    connection.execute(
        "DELETE FROM given_up_events WHERE group_id = ?1"
        " AND revision <= (SELECT min(floor) FROM group_partitions WHERE group_id = ?1)",
        (group_id,),
    )
    connection.execute("INSERT OR IGNORE INTO given_up_events VALUES(?, ?)", (group_id, revision))


def revisions(connection: apsw.Connection, group: str) -> set[int]:
    query = "SELECT revision FROM given_up_events JOIN consumer_groups ON id = group_id"
    return {revision for (revision,) in connection.execute(f"{query} WHERE name = ?", (group,))}


def forget(connection: apsw.Connection, group_id: int) -> None:
    connection.execute("DELETE FROM given_up_events WHERE group_id = ?", (group_id,))
