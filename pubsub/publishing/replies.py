"""Requests that are waiting for a reply. The first reply wins.

A request is an event on its topic, and its id is the event's revision. It also has a row until its
reply is fetched. A reply is accepted until the due time, measured on the steady clock of the entry
that carries the reply. An unfetched reply is deleted `REPLY_KEPT_MS` after the due time. A request
without a row will never have a reply.
"""

from typing import Any, Final, NamedTuple

import apsw
import msgpack

from pubsub.apply import Apply
from tremula.limits.events import (
    REPLIES_BYTES_MAX,
    REPLY_KEPT_MS,
    REPLY_MS_MAX,
    REQUESTS_EXPIRED_MAX,
    REQUESTS_WAITING_MAX,
)
from tremula.values.arguments import is_count, malformed
from tremula.values.rejection import Rejection

SCHEMA: Final = """
CREATE TABLE IF NOT EXISTS reply_waits(
    id INTEGER PRIMARY KEY,          -- the revision of the request
    topic TEXT NOT NULL,
    asker TEXT,                      -- who may fetch the reply
    due_ms INTEGER NOT NULL,         -- on the steady clock; a later reply is refused
    end_ms INTEGER NOT NULL,         -- the row is deleted after this time
    answered INTEGER,                -- the log index of the accepted reply
    size_bytes INTEGER NOT NULL,
    reply BLOB                       -- msgpack [payload, content type, headers, actor, wall_ms]
) STRICT;
CREATE INDEX IF NOT EXISTS reply_waits_by_end ON reply_waits(end_ms, id);
CREATE INDEX IF NOT EXISTS reply_waits_by_answer ON reply_waits(answered)
    WHERE answered IS NOT NULL;
CREATE TABLE IF NOT EXISTS reply_totals(
    zero INTEGER PRIMARY KEY CHECK (zero = 0),
    requests INTEGER NOT NULL,
    bytes INTEGER NOT NULL           -- of replies that have not been fetched yet
) STRICT;
INSERT OR IGNORE INTO reply_totals VALUES(0, 0, 0);
"""


class PendingRequest(NamedTuple):
    """The state of a request on this node."""

    requester: str | None
    due_ms: int
    reply: list[Any] | None


def check_capacity(apply: Apply, timeout_ms: object) -> Rejection | None:
    """Return a rejection if the timeout is invalid or too many requests are waiting."""
    if not is_count(timeout_ms, 1) or timeout_ms > REPLY_MS_MAX:  # type: ignore[operator]
        return malformed(f"emit: the reply timeout must be from 1 to {REPLY_MS_MAX} ms")
    waiting = apply.connection.execute("SELECT requests FROM reply_totals").get
    if waiting >= REQUESTS_WAITING_MAX:
        return Rejection(
            "limit_exceeded", f"at most {REQUESTS_WAITING_MAX} requests wait for a reply"
        )
    return None


def expect(apply: Apply, request_id: int, topic: str, timeout_ms: int) -> None:
    """Register a request that was published in this entry."""
    execute = apply.connection.execute
    due_ms = apply.steady_ms + timeout_ms
    requester = apply.meta[0] if apply.meta else None
    execute(
        "INSERT INTO reply_waits VALUES(?, ?, ?, ?, ?, NULL, 0, NULL)",
        (request_id, topic, requester, due_ms, due_ms),
    )
    execute("UPDATE reply_totals SET requests = requests + 1")


def accept(apply: Apply, request_id: Any, payload: bytes, *rest: Any) -> bool | Rejection:
    """Store a reply if it is the first and in time, and return whether it was stored.

    `rest` is the content type and the headers. They and the payload must already be validated.
    """
    if not is_count(request_id):
        return malformed("respond: the request id must be a non-negative integer")
    execute = apply.connection.execute
    due_ms = execute(
        "SELECT due_ms FROM reply_waits WHERE id = ? AND answered IS NULL", (request_id,)
    ).get
    if due_ms is None or due_ms < apply.steady_ms:
        return False
    actor = apply.meta[0] if apply.meta else None
    reply = msgpack.packb((payload, *rest, actor, apply.wall_ms))
    if execute("SELECT bytes FROM reply_totals").get + len(reply) > REPLIES_BYTES_MAX:
        return Rejection(
            "limit_exceeded", f"at most {REPLIES_BYTES_MAX} bytes of replies wait to be fetched"
        )
    execute(
        "UPDATE reply_waits SET answered = ?, end_ms = ?, size_bytes = ?, reply = ? WHERE id = ?",
        (apply.log_index, due_ms + REPLY_KEPT_MS, len(reply), reply, request_id),
    )
    execute("UPDATE reply_totals SET bytes = bytes + ?", (len(reply),))
    return True


def forget(apply: Apply, request_id: Any, later: Any = None) -> bool | Rejection:
    """Apply `reply.forget`, for a caller that has its reply or no longer wants one.

    Return whether the caller had such a request. If `later` is true, keep the reply for up to
    `REPLY_KEPT_MS`, in case the caller's own response is lost.
    """
    if not is_count(request_id):
        return malformed("reply.forget: the request id must be a non-negative integer")
    actor = apply.meta[0] if apply.meta else None
    size = apply.connection.execute(
        "SELECT size_bytes FROM reply_waits WHERE id = ? AND asker IS ?", (request_id, actor)
    ).get
    if size is None:
        return False
    if later is True:
        apply.connection.execute(
            "UPDATE reply_waits SET end_ms = min(end_ms, ?) WHERE id = ?",
            (apply.steady_ms + REPLY_KEPT_MS, request_id),
        )
        return True
    _delete(apply, [(request_id, size)])
    return True


def expire(apply: Apply, up_to_steady_ms: Any) -> int | Rejection:
    """Apply `reply.expire`, and return the number deleted. Never run ahead of the clock."""
    if not is_count(up_to_steady_ms):
        return malformed("reply.expire: expected a non-negative integer")
    rows = apply.connection.execute(
        "SELECT id, size_bytes FROM reply_waits WHERE end_ms < ? ORDER BY end_ms, id LIMIT ?",
        (min(up_to_steady_ms, apply.steady_ms), REQUESTS_EXPIRED_MAX),
    ).fetchall()
    _delete(apply, rows)
    return len(rows)


def totals(connection: apsw.Connection) -> tuple[int, int]:
    """Return the number of stored requests and the total size of their replies."""
    found: tuple[int, int] = connection.execute("SELECT requests, bytes FROM reply_totals").get
    return found


def next_due(connection: apsw.Connection) -> int | None:
    """Return the steady time at which the next row can be deleted, or None if there is none."""
    end_ms = connection.execute("SELECT min(end_ms) FROM reply_waits").get
    return None if end_ms is None else int(end_ms) + 1


def find(connection: apsw.Connection, request_id: int) -> PendingRequest | None:
    """Return a request, or None if it has ended or never existed."""
    row = connection.execute(
        "SELECT asker, due_ms, reply FROM reply_waits WHERE id = ?", (request_id,)
    ).fetchone()
    if row is None:
        return None
    requester, due_ms, reply = row
    return PendingRequest(requester, due_ms, None if reply is None else msgpack.unpackb(reply))


def topic_of(connection: apsw.Connection, request_id: int) -> str | None:
    """Return the topic of a stored request."""
    topic: str | None = connection.execute(
        "SELECT topic FROM reply_waits WHERE id = ?", (request_id,)
    ).get
    return topic


def replied_after(connection: apsw.Connection, log_index: int) -> list[int]:
    """Return the ids of the requests that got their reply after `log_index`."""
    rows = connection.execute("SELECT id FROM reply_waits WHERE answered > ?", (log_index,))
    return [request_id for (request_id,) in rows]


def _delete(apply: Apply, rows: list[Any]) -> None:
    if rows:
        connection = apply.connection
        connection.executemany(
            "DELETE FROM reply_waits WHERE id = ?", [(request_id,) for request_id, _ in rows]
        )
        connection.execute(
            "UPDATE reply_totals SET requests = requests - ?, bytes = bytes - ?",
            (len(rows), sum(size for _, size in rows)),
        )
