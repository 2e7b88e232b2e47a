"""The clusters that this one was restored from, and whether it is paused for a rehearsal.

A restore starts a cluster with a new id, whose log continues that of its *ancestor* after a gap in
the revisions. The ancestor may have used revisions of the gap for events that are now lost. An
event's id names the cluster in which it happened, so restored events keep their ids, and no later
event gets the id of a lost one.

`cluster/core/storage/recovery.py` adds an ancestor, while the node is stopped. A cluster whose
revision was raised for an import is its own ancestor: it has a gap too, but has lost nothing.
"""

from typing import Final

import apsw

from tremula.events.ancestry import (
    Ancestor,
)

SCHEMA: Final = """
CREATE TABLE IF NOT EXISTS ancestors(
    cluster_id TEXT NOT NULL,
    last_revision INTEGER PRIMARY KEY,
    next_revision INTEGER NOT NULL,
    is_paused INTEGER NOT NULL       -- it was restored with --paused, and not resumed since
) STRICT;
"""


def load(connection: apsw.Connection) -> list[Ancestor]:
    """Read the ancestors, from the oldest to the newest."""
    query = "SELECT cluster_id, last_revision, next_revision FROM ancestors ORDER BY last_revision"
    return [Ancestor(*row) for row in connection.execute(query)]


def add(connection: apsw.Connection, ancestor: Ancestor, is_paused: bool) -> None:
    """Record a restore."""
    connection.execute("INSERT INTO ancestors VALUES(?, ?, ?, ?)", (*ancestor, is_paused))


def token_floor(connection: apsw.Connection) -> int:
    """Return where a new group's fencing tokens start: a lost group may have had its name."""
    return int(connection.execute("SELECT max(next_revision) FROM ancestors").get or 0)


def is_paused(connection: apsw.Connection) -> bool:
    """Return whether the cluster must start nothing that reaches outside."""
    return bool(connection.execute("SELECT max(is_paused) FROM ancestors").get)


def restored_at(connection: apsw.Connection) -> int:
    """Return the first revision after the latest restore or recovery, or 0."""
    query = (
        "SELECT max(next_revision) FROM ancestors WHERE cluster_id != (SELECT cluster_id FROM meta)"
    )
    return int(connection.execute(query).get or 0)
