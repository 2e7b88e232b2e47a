"""What became of the requests that webhooks sent: the newest attempts of each, by any node.

They come with the checkpoints of handlers (`completion`), and so cost no entry of their own. An
attempt that a node had not written down when it was killed is not here; its event is sent again.

Deciding code: never raises for bad input.
"""

from __future__ import annotations

from collections.abc import Iterable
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
from pubsub.arguments import is_count

SINCE: Final = 9
"""The entry version from which on checkpoints have them."""
ROW_ITEMS: Final = 9  # of a partition's row in a checkpoint, without them
_FACTS_DEPTH: Final = 2  # a map, and the headers in it

SCHEMA: Final = """
CREATE TABLE IF NOT EXISTS deliveries(
    handler TEXT NOT NULL,
    number INTEGER NOT NULL,         -- rises with each attempt of the handler
    revision INTEGER NOT NULL,       -- of the event; of a batch the newest
    attempt INTEGER NOT NULL,        -- from 1
    started_ms INTEGER NOT NULL,     -- by the clock of the node that made it
    duration_ms INTEGER NOT NULL,
    facts BLOB NOT NULL,             -- msgpack map: what was sent, and the answer without its body
    answer BLOB,                     -- the beginning of its body
    PRIMARY KEY(handler, number)
) STRICT, WITHOUT ROWID;
CREATE UNIQUE INDEX IF NOT EXISTS deliveries_once
    ON deliveries(handler, revision, attempt, started_ms);
"""


class Noted(NamedTuple):
    """One attempt as a checkpoint has it."""

    revision: int
    attempt: int
    started_ms: int
    duration_ms: int
    facts: dict[str, Any]
    answer: bytes | None


def take_out(version: int, partitions: Any) -> tuple[Any, list[Noted]]:
    """The partitions of a checkpoint as groups know them, and the attempts that came with them."""
    if version < SINCE or not isinstance(partitions, list | tuple):
        return partitions, []
    noted: list[Noted] = []
    rows: list[Any] = []
    for row in partitions:
        if isinstance(row, list | tuple) and len(row) == ROW_ITEMS + 1:
            *row, attempts = row
            noted += map(Noted._make, filter(_is_noted, attempts if _is_list(attempts) else ()))
        rows.append(row)
    return rows, noted[:DELIVERIES_KEPT_MAX]


def note(apply: Apply, handler: str, noted: Iterable[Noted]) -> None:
    """Remember attempts, and forget as many old ones."""
    execute = apply.connection.execute
    number = int(
        execute("SELECT coalesce(max(number), 0) FROM deliveries WHERE handler = ?", (handler,)).get
    )
    added = 0
    for each in noted:
        execute(
            "INSERT OR IGNORE INTO deliveries VALUES(?, ?, ?, ?, ?, ?, ?, ?)",
            (handler, number + 1, *each[:4], msgpack.packb(each.facts), each.answer),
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


def forget(connection: apsw.Connection, handler: str) -> None:
    """A handler is gone for good."""
    connection.execute("DELETE FROM deliveries WHERE handler = ?", (handler,))


def page(
    connection: apsw.Connection, handler: str, before: int | None, limit: int, now_ms: int = 0
) -> list[dict[str, Any]]:
    """The attempts of a handler before a number, the newest first."""
    rows: Iterable[Any] = connection.execute(
        "SELECT number, revision, attempt, started_ms, duration_ms, facts FROM deliveries"
        " WHERE handler = ? AND number < ? AND started_ms >= ? ORDER BY number DESC LIMIT ?",
        (handler, before or (1 << 62), now_ms - DELIVERIES_AGE_MS_MAX, limit),
    )
    names = ("number", "revision", "attempt", "started_ms", "duration_ms")
    return [{**dict(zip(names, row, strict=False)), **msgpack.unpackb(row[5])} for row in rows]


def answer(connection: apsw.Connection, handler: str, number: int) -> bytes | None:
    """The beginning of what a receiver answered; None: there is no such attempt."""
    row = connection.execute(
        "SELECT coalesce(answer, x'') FROM deliveries WHERE handler = ? AND number = ?",
        (handler, number),
    ).fetchone()
    return None if row is None else bytes(row[0])


def _is_list(value: Any) -> bool:
    return isinstance(value, list | tuple)


def _is_noted(value: Any) -> bool:
    return (
        _is_list(value)
        and len(value) == 6
        and all(map(is_count, value[:4]))
        and isinstance(value[4], dict)
        and is_plain(value[4], _FACTS_DEPTH)
        and (value[5] is None or isinstance(value[5], bytes))
        and len(msgpack.packb(value[4:])) <= DELIVERY_BYTES_MAX
    )
