"""The table of calls: requests in which a client runs one handler and waits for its result.

A row is added with the call's event, gets the outcome when the call ends, and is deleted some
seconds later. A call that expires gets an outcome too. So a missing row does not show whether the
handler has run.
"""

from collections.abc import Iterable
from typing import Any, Final

import apsw

from tremula.limits.events import CALLS_BYTES_MAX, CALLS_MAX
from tremula.values.rejection import Rejection

SCHEMA: Final = """
CREATE TABLE IF NOT EXISTS calls(
    id INTEGER PRIMARY KEY,          -- the revision of its event
    handler TEXT NOT NULL,
    caller TEXT,                     -- who may read the outcome
    due_ms INTEGER NOT NULL,         -- on the steady clock: it expires, or with a status is deleted
    key_digest BLOB,                 -- of its idempotency key
    status TEXT,                     -- NULL while it waits
    content_type TEXT,
    payload BLOB
) STRICT;
CREATE INDEX IF NOT EXISTS calls_by_due ON calls(due_ms);
CREATE TABLE IF NOT EXISTS call_totals(
    zero INTEGER PRIMARY KEY CHECK (zero = 0),
    calls INTEGER NOT NULL,
    bytes INTEGER NOT NULL           -- of their outcomes
) STRICT;
"""
FULL: Final = Rejection(
    "limit_exceeded",
    f"at most {CALLS_MAX} calls, with {CALLS_BYTES_MAX} bytes of results, are kept:"
    " try again later",
)


def reserve(connection: apsw.Connection, count: int) -> Rejection | None:
    """Count calls before `add`, unless too much is stored. They can then store any outcome."""
    connection.execute(
        "INSERT INTO call_totals SELECT 0, ?1, 0 WHERE ?1 <= ?2"
        " ON CONFLICT DO UPDATE SET calls = calls + ?1 WHERE calls + ?1 <= ?2 AND bytes < ?3",
        (count, CALLS_MAX, CALLS_BYTES_MAX),
    )
    return None if connection.changes() else FULL


def add(
    connection: apsw.Connection,
    call_ids: Iterable[int],
    handler: str,
    caller: str | None,
    due_ms: int,
) -> None:
    statement = "INSERT INTO calls(id, handler, caller, due_ms) VALUES(?, ?, ?, ?)"
    connection.executemany(statement, [(each, handler, caller, due_ms) for each in call_ids])


def set_key(connection: apsw.Connection, call_id: int, digest: bytes) -> None:
    connection.execute("UPDATE calls SET key_digest = ? WHERE id = ?", (digest, call_id))


def expire_now(connection: apsw.Connection, call_id: int) -> None:
    """Move the deadline of a waiting call into the past, so that it can no longer commit."""
    connection.execute("UPDATE calls SET due_ms = 0 WHERE id = ?", (call_id,))


def expire_all(connection: apsw.Connection, handler: str) -> None:
    """Like `expire_now`, for all calls that wait for a handler."""
    statement = "UPDATE calls SET due_ms = 0 WHERE handler = ? AND status IS NULL"
    connection.execute(statement, (handler,))


def find_waiting(connection: apsw.Connection, call_id: int) -> tuple[str, int, bytes | None] | None:
    """Return the handler, deadline and key digest of a call, unless it has ended."""
    query = "SELECT handler, due_ms, key_digest FROM calls WHERE id = ? AND status IS NULL"
    found: tuple[str, int, bytes | None] | None = connection.execute(query, (call_id,)).get
    return found


def list_waiting(connection: apsw.Connection, after: int, limit: int) -> list[Any]:
    """Return the id and the handler of the next calls that have not ended, oldest first."""
    query = "SELECT id, handler FROM calls WHERE id > ? AND status IS NULL ORDER BY id LIMIT ?"
    return connection.execute(query, (after, limit)).fetchall()


def deadline_ms(connection: apsw.Connection, call_id: int) -> int:
    """Return when a waiting call expires, on the steady clock."""
    return int(connection.execute("SELECT due_ms FROM calls WHERE id = ?", (call_id,)).get)


def find(connection: apsw.Connection, call_id: int) -> tuple[str | None, list[Any]] | None:
    """Return a call's caller, and `[id]` or `[id, status, payload, content type]`."""
    query = "SELECT caller, status, payload, content_type FROM calls WHERE id = ?"
    row = connection.execute(query, (call_id,)).get
    if row is None:
        return None
    caller, status, payload, content_type = row
    return caller, [call_id] if status is None else [call_id, status, payload, content_type]


def end(connection: apsw.Connection, outcome: list[Any], kept_until_ms: int) -> None:
    """Store `[id, status, payload, content type]`."""
    connection.execute(
        "UPDATE calls SET status = ?2, payload = ?3, content_type = ?4, due_ms = ?5 WHERE id = ?1",
        (*outcome, kept_until_ms),
    )
    _, _, payload, _ = outcome
    add_to_totals(connection, 0, len(payload))


def delete(connection: apsw.Connection, call_ids: list[int], size: int) -> None:
    """Delete calls that have ended. `size` is that of their outcomes."""
    if call_ids:
        connection.executemany("DELETE FROM calls WHERE id = ?", [(each,) for each in call_ids])
        add_to_totals(connection, -len(call_ids), -size)


def next_due(connection: apsw.Connection) -> int | None:
    due_ms: int | None = connection.execute("SELECT min(due_ms) FROM calls").get
    return due_ms


def add_to_totals(connection: apsw.Connection, calls: int, size: int) -> None:
    connection.execute(
        "INSERT INTO call_totals VALUES(0, ?1, ?2)"
        " ON CONFLICT DO UPDATE SET calls = calls + ?1, bytes = bytes + ?2",
        (calls, size),
    )
