"""Puts with etcd's `ignore_value`, which write the stored value of a key again.

Erasing one write must also erase the other writes of the same value, but the event of such a put
looks like any other. So a table records each *run*: the writes of a key from the put that sent a
value to the last one that kept it. An erasure of one of them covers the run. Pure code.
"""

from typing import Any, Final

import apsw

from cluster.features.etcd import items, ranges
from cluster.features.etcd.items import KEY, PUT, VALUE
from pubsub import retention
from pubsub.apply import Apply
from tremula.events.event import KV_WRITE_COMMITTED, SYSTEM_TOPICS

SINCE: Final = 11
"""The entry version from which a kept value counts toward quotas, and erasure finds it."""
# Each new run deletes this many runs whose events retention has removed, so no timer is needed.
TRIMMED_MAX: Final = 8

SCHEMA: Final = """
CREATE TABLE IF NOT EXISTS kept_values(
    last_revision INTEGER PRIMARY KEY,
    first_revision INTEGER NOT NULL, -- of the put that sent the value
    key TEXT NOT NULL
) STRICT;
"""


def size_bytes(connection: apsw.Connection, args: list[Any]) -> int:
    """Return the size of the values that `etcd.txn` may keep."""
    kept = (part[KEY] for kind, part in items.parts(args) if kind == PUT and part[VALUE] is None)
    return sum(ranges.value_bytes(connection, key, b"") for key in kept)


def record(apply: Apply, key: str, previous: int, revision: int) -> None:
    """Record that the write at `revision` has kept the value of the one at `previous`."""
    if apply.version < SINCE:
        return
    connection = apply.connection
    execute = connection.execute
    execute(
        "UPDATE kept_values SET last_revision = ? WHERE last_revision = ?", (revision, previous)
    )
    if connection.changes():
        return
    execute("INSERT INTO kept_values VALUES(?, ?, ?)", (revision, previous, key))
    if gone := retention.compacted(connection, SYSTEM_TOPICS[KV_WRITE_COMMITTED], 1):
        execute(
            "DELETE FROM kept_values WHERE last_revision IN (SELECT last_revision FROM kept_values"
            " WHERE last_revision < ? ORDER BY 1 LIMIT ?)",
            (gone.first_revision, TRIMMED_MAX),
        )


def find(
    connection: apsw.Connection, revision: int, key: str | None
) -> tuple[str, int, int] | None:
    """Return the key, the first and the last revision of the run that has a revision. Without its
    key, which is unknown once retention has removed the event, only the ends of a run are found."""
    run: tuple[str, int, int] | None = connection.execute(
        "SELECT key, first_revision, last_revision FROM kept_values WHERE last_revision >= ?1"
        " AND (?1 IN (first_revision, last_revision) OR key = ?2 AND first_revision <= ?1)"
        " ORDER BY last_revision LIMIT 1",
        (revision, key),
    ).get
    return run
