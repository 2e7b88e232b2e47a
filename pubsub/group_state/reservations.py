"""Reserve keys for a transaction that has lost a conflict, so that it is not starved.

A reservation only stops the transactions of newer events, so the oldest always makes progress. It
ends when its transaction commits, or after a time limit. Keys are stored as digests, which need no
erasure.
"""

from collections.abc import Iterable
from hashlib import sha256
from typing import Final

from pubsub.apply import Apply
from tremula.limits.keys import RESERVATION_MS_MAX
from tremula.values.rejection import Rejection

SCHEMA: Final = """
CREATE TABLE IF NOT EXISTS key_reservations(
    key_digest BLOB PRIMARY KEY,
    revision INTEGER NOT NULL,       -- of the event or job that holds it
    until_ms INTEGER NOT NULL        -- on the elapsed clock
) STRICT, WITHOUT ROWID;
CREATE INDEX IF NOT EXISTS key_reservations_by_revision ON key_reservations(revision);
CREATE INDEX IF NOT EXISTS key_reservations_by_end ON key_reservations(until_ms);
"""


def exist(apply: Apply) -> bool:
    """Return whether any key is reserved, after removing expired reservations. Hot path."""
    execute = apply.connection.execute
    until_ms = execute("SELECT min(until_ms) FROM key_reservations").get
    if until_ms is not None and until_ms <= apply.elapsed_ms:
        execute("DELETE FROM key_reservations WHERE until_ms <= ?", (apply.elapsed_ms,))
    return until_ms is not None


def reject_reserved(apply: Apply, revision: int, keys: Iterable[str]) -> Rejection | None:
    """Reject writes to keys that an older event has reserved."""
    query = "SELECT 1 FROM key_reservations WHERE key_digest = ? AND revision < ?"
    for key in keys:
        if apply.connection.execute(query, (_digest(key), revision)).get:
            return Rejection(
                "key_reserved", f'the key "{key}" is reserved for an older transaction'
            )
    return None


def reserve(apply: Apply, revision: int, keys: Iterable[str], duration_ms: int) -> None:
    """Reserve those of the keys that no older event has."""
    until_ms = apply.elapsed_ms + min(duration_ms, RESERVATION_MS_MAX)
    apply.connection.executemany(
        "INSERT INTO key_reservations VALUES(?, ?, ?) ON CONFLICT DO UPDATE"
        " SET revision = excluded.revision, until_ms = excluded.until_ms"
        " WHERE excluded.revision <= revision",
        [(_digest(key), revision, until_ms) for key in keys],
    )


def release(apply: Apply, revisions: Iterable[int]) -> None:
    """End the reservations of these events."""
    rows = [(revision,) for revision in revisions]
    apply.connection.executemany("DELETE FROM key_reservations WHERE revision = ?", rows)


def _digest(key: str) -> bytes:
    return sha256(key.encode()).digest()[:16]
