"""The replicated history of each webhook's most recent delivery attempts.

Attempts travel with the handler's checkpoints (`completion`), so they need no log entry of their
own. An attempt that was not checkpointed when its node crashed is missing here, and its event is
sent again.

Pure code that never raises for bad input.
"""

from collections.abc import Iterable
from itertools import takewhile
from typing import Any, Final, NamedTuple

import apsw
import msgpack

from hooks.limits import (
    DELIVERIES_AGE_MS_MAX,
    DELIVERIES_KEPT_MAX,
    DELIVERY_BYTES_MAX,
)
from hooks.replicated.registration_report import is_plain
from pubsub.apply import Apply
from tremula.limits.events import INTEGER_MAX
from tremula.values.arguments import is_count

SINCE: Final = 9
"""The first entry version in which checkpoints carry attempts."""
ROW_ITEMS: Final = 9  # the length of a partition's checkpoint row without attempts
NEXT_RETRY: Final = "next_retry_ms"  # in the details of an attempt
FAILURES_COUNTED_MAX: Final = 100  # each costs a row, for every webhook of a list
_DETAILS_DEPTH: Final = 2  # a map, and the headers in it

SCHEMA: Final = """
CREATE TABLE IF NOT EXISTS deliveries(
    handler TEXT NOT NULL,
    number INTEGER NOT NULL,         -- incremented on each attempt of the handler
    revision INTEGER NOT NULL,       -- of the event, or of the newest event of a batch
    attempt INTEGER NOT NULL,        -- from 1
    started_ms INTEGER NOT NULL,     -- by the clock of the node that made it
    duration_ms INTEGER NOT NULL,
    facts BLOB NOT NULL,             -- msgpack map: the request, and the response without its body
    answer BLOB,                     -- the start of the response body
    PRIMARY KEY(handler, number)
) STRICT, WITHOUT ROWID;
CREATE UNIQUE INDEX IF NOT EXISTS deliveries_once
    ON deliveries(handler, revision, attempt, started_ms);
"""


class AttemptKey(NamedTuple):
    """Identifies an attempt of a handler, so that a repeated checkpoint stores it only once."""

    revision: int
    attempt: int
    started_ms: int


class AttemptRecord(NamedTuple):
    """One attempt, as a checkpoint carries it."""

    revision: int
    attempt: int
    started_ms: int
    duration_ms: int
    details: dict[str, Any]
    response_body: bytes | None


def split_attempts(version: int, partitions: Any) -> tuple[Any, list[AttemptRecord]]:
    """Split a checkpoint's partitions into plain group rows and the attached attempts."""
    if version < SINCE or not isinstance(partitions, list | tuple):
        return partitions, []
    records: list[AttemptRecord] = []
    rows: list[Any] = []
    for row in partitions:
        if isinstance(row, list | tuple) and len(row) == ROW_ITEMS + 1:
            *row, attempts = row
            records += map(
                AttemptRecord._make, filter(_is_record, attempts if _is_list(attempts) else ())
            )
        rows.append(row)
    return rows, records[:DELIVERIES_KEPT_MAX]


def record(apply: Apply, handler: str, records: Iterable[AttemptRecord]) -> None:
    """Store attempts, and delete old ones at a matching rate."""
    execute = apply.connection.execute
    number = int(
        execute("SELECT coalesce(max(number), 0) FROM deliveries WHERE handler = ?", (handler,)).get
    )
    added = 0
    for each in records:
        execute(
            "INSERT OR IGNORE INTO deliveries VALUES(?, ?, ?, ?, ?, ?, ?, ?)",
            (handler, number + 1, *each[:4], msgpack.packb(each.details), each.response_body),
        )
        added += apply.connection.changes()
        number += apply.connection.changes()
    if added:
        execute(
            "DELETE FROM deliveries WHERE handler = ? AND number <= ?",
            (handler, number - DELIVERIES_KEPT_MAX),
        )
        execute(
            "DELETE FROM deliveries WHERE handler = ?1 AND started_ms < ?2 AND number IN"
            " (SELECT number FROM deliveries WHERE handler = ?1 ORDER BY number LIMIT ?3)",
            (handler, apply.wall_ms - DELIVERIES_AGE_MS_MAX, 2 * added),
        )


def contains(connection: apsw.Connection, handler: str, key: AttemptKey) -> bool:
    """Return whether an attempt with this key is stored. Hot path."""
    query = (
        "SELECT 1 FROM deliveries"
        " WHERE handler = ? AND revision = ? AND attempt = ? AND started_ms = ?"
    )
    return bool(connection.execute(query, (handler, *key)).get)


def has_up_to(connection: apsw.Connection, handler: str, revision: int) -> bool:
    """Return whether an attempt is stored for this event or an earlier one."""
    query = "SELECT 1 FROM deliveries WHERE handler = ? AND revision <= ? LIMIT 1"
    return connection.execute(query, (handler, revision)).get is not None


def forget(connection: apsw.Connection, handler: str) -> None:
    """Delete the history of a removed handler."""
    connection.execute("DELETE FROM deliveries WHERE handler = ?", (handler,))


def page(
    connection: apsw.Connection, handler: str, before: int | None, limit: int, now_ms: int = 0
) -> list[dict[str, Any]]:
    """Return a handler's attempts with numbers below `before`, newest first."""
    rows: Iterable[Any] = connection.execute(
        "SELECT number, revision, attempt, started_ms, duration_ms, facts FROM deliveries"
        " WHERE handler = ? AND number < ? AND started_ms >= ? ORDER BY number DESC LIMIT ?",
        (handler, before or (1 << 62), now_ms - DELIVERIES_AGE_MS_MAX, limit),
    )
    names = ("number", "revision", "attempt", "started_ms", "duration_ms")
    found = [
        {**dict(zip(names, row, strict=True)), **msgpack.unpackb(details)} for *row, details in rows
    ]
    for each in found:
        if NEXT_RETRY in each and _was_retried(connection, handler, each):
            del each[NEXT_RETRY]
    return found


def count_failures(connection: apsw.Connection, handler: str) -> int:
    """Return how many attempts have failed since the last that succeeded."""
    query = "SELECT facts FROM deliveries WHERE handler = ? ORDER BY number DESC LIMIT ?"
    rows: Iterable[Any] = connection.execute(query, (handler, FAILURES_COUNTED_MAX))
    return len([*takewhile(lambda row: "error" in msgpack.unpackb(row[0]), rows)])


def find(connection: apsw.Connection, handler: str, number: int) -> dict[str, Any] | None:
    """Return one attempt in the format of `page`."""
    found = page(connection, handler, min(number + 1, INTEGER_MAX), 1)
    return found[0] if found and found[0]["number"] == number else None


def answer(connection: apsw.Connection, handler: str, number: int) -> bytes | None:
    """Return the start of a response body, or None if there is no such attempt."""
    row = connection.execute(
        "SELECT coalesce(answer, x'') FROM deliveries WHERE handler = ? AND number = ?",
        (handler, number),
    ).fetchone()
    return None if row is None else bytes(row[0])


def _was_retried(connection: apsw.Connection, handler: str, attempt: dict[str, Any]) -> bool:
    query = (
        "SELECT max(number) FROM deliveries INDEXED BY deliveries_once"
        " WHERE handler = ? AND revision = ?"
    )
    return bool(connection.execute(query, (handler, attempt["revision"])).get > attempt["number"])


def _is_list(value: Any) -> bool:
    return isinstance(value, list | tuple)


def _is_record(value: Any) -> bool:
    """Check that a list from a checkpoint has the fields of an `AttemptRecord`."""
    if not _is_list(value) or len(value) != 6:
        return False
    *numbers, details, body = value
    return (
        all(map(is_count, numbers))
        and isinstance(details, dict)
        and is_plain(details, _DETAILS_DEPTH)
        and (body is None or isinstance(body, bytes))
        and len(msgpack.packb([details, body])) <= DELIVERY_BYTES_MAX
    )
