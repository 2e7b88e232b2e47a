"""The replicated record of erasures, and of the nodes that have purged their files.

An erasure removes a value in two phases. A scan first removes all copies from the replicated state,
and sets `done_index`. Each member then *purges* the deleted bytes from its files, and reports that.
"""

from dataclasses import astuple, dataclass
from typing import Any, Final, NamedTuple

import apsw
import msgpack

from cluster.features.etcd import kept_values

SCHEMA: Final = f"""{kept_values.SCHEMA}
CREATE TABLE IF NOT EXISTS erasures(
    id INTEGER PRIMARY KEY,          -- the revision of its audit event
    kind TEXT NOT NULL,              -- key, event or delayed
    target ANY NOT NULL,             -- the key, the revision or the id
    subject TEXT,                    -- the key or topic, by which vetoes and locks name it
    first_revision INTEGER NOT NULL, -- no earlier event can have a copy
    last_revision INTEGER NOT NULL,  -- of the newest value to erase
    keeps_current INTEGER NOT NULL,  -- the key had a current value, which stays
    actor TEXT,
    wall_ms INTEGER NOT NULL,
    log_index INTEGER NOT NULL,      -- of the request
    scan BLOB NOT NULL,              -- msgpack: the position of the scan
    events INTEGER NOT NULL,         -- erased in the log
    copies INTEGER NOT NULL,         -- erased elsewhere
    due_ms INTEGER NOT NULL,         -- when the scan continues, on the elapsed clock
    done_index INTEGER               -- the log index from which the state has no copy
) STRICT;
CREATE INDEX IF NOT EXISTS erasures_running ON erasures(id) WHERE done_index IS NULL;
CREATE TABLE IF NOT EXISTS erasure_marks(
    revision INTEGER PRIMARY KEY     -- an event or job that the running erasure has traced
) STRICT;
CREATE TABLE IF NOT EXISTS erasure_purges(
    uid TEXT PRIMARY KEY,            -- of a member's data directory
    erasure_id INTEGER NOT NULL,     -- it was purged after this erasure
    leftovers BLOB NOT NULL,         -- msgpack: names in the directory that may have old data
    problem TEXT                     -- why it cannot be purged after a later erasure
) STRICT, WITHOUT ROWID;
"""

KEY, EVENT, DELAYED = "key", "event", "delayed"


@dataclass(slots=True)
class Erasure:
    """A mutable copy of a row. `store` writes it back."""

    id: int
    kind: str
    target: str | int
    subject: str | None
    first_revision: int
    last_revision: int
    keeps_current: int
    actor: str | None
    wall_ms: int
    log_index: int
    scan: bytes = b""
    events: int = 0
    copies: int = 0
    due_ms: int = 0
    done_index: int | None = None


class Purge(NamedTuple):
    """What a member has reported about its data directory."""

    erasure_id: int
    leftovers: list[str]
    problem: str | None


def store(connection: apsw.Connection, erasure: Erasure) -> None:
    """Write a new or changed erasure."""
    connection.execute(f"REPLACE INTO erasures VALUES(?{', ?' * 14})", astuple(erasure))


def find(connection: apsw.Connection, erasure_id: int) -> Erasure | None:
    """Return an erasure, or None if it is unknown."""
    return next(iter(_select(connection, "id = ?", erasure_id)), None)


def newest(connection: apsw.Connection, limit: int) -> list[Erasure]:
    """Return the newest erasures, newest first."""
    return _select(connection, "true ORDER BY id DESC LIMIT ?", limit)


def running(connection: apsw.Connection) -> Erasure | None:
    """Return the oldest unfinished erasure. They run one at a time."""
    return next(iter(_select(connection, "done_index IS NULL ORDER BY id LIMIT 1")), None)


def last_finished(connection: apsw.Connection) -> Erasure | None:
    """Return the newest erasure of whose values the state has no copy."""
    return next(iter(_select(connection, "done_index NOTNULL ORDER BY id DESC LIMIT 1")), None)


def next_due(connection: apsw.Connection) -> int | None:
    """Return when the next slice is due, on the elapsed clock."""
    erasure = running(connection)
    return None if erasure is None else erasure.due_ms


def purge_of(connection: apsw.Connection, uid: str) -> Purge:
    """Return the last report for a data directory."""
    query = "SELECT erasure_id, leftovers, problem FROM erasure_purges WHERE uid = ?"
    row = connection.execute(query, (uid,)).get
    if row is None:
        return Purge(erasure_id=0, leftovers=[], problem=None)
    erasure_id, leftovers, problem = row
    return Purge(erasure_id, msgpack.unpackb(leftovers), problem)


def member_uids(connection: apsw.Connection) -> list[str]:
    """Return the uids of the members' data directories."""
    return [row[1] for row in msgpack.unpackb(connection.execute("SELECT members FROM meta").get)]


def is_purge_pending(connection: apsw.Connection) -> bool:
    """Check whether the unused space of some member's database may have erased values."""
    return any(
        purge_of(connection, uid).erasure_id < erasure.id
        for erasure in newest(connection, 1)
        for uid in member_uids(connection)
    )


def _select(connection: apsw.Connection, condition: str, *bindings: int) -> list[Erasure]:
    rows: Any = connection.execute(f"SELECT * FROM erasures WHERE {condition}", bindings)
    return [Erasure(*row) for row in rows]
