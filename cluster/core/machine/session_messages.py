"""The messages of the rejections that sessions keep for retries.

A session stores the results of its client's recent requests, so that a retry gets the same result
(sessions.py). The size of those results decides when old ones are deleted, and how far one step of
an erasure gets. But a release may reword a message, and nodes of two releases would then disagree
on which requests are too old. So the messages are in a table of their own, which no decision reads.
"""

from collections.abc import Sequence
from typing import Any, Final

import apsw

from tremula.errors import VETOED, QuotaExceeded
from tremula.values.rejection import Rejection

SCHEMA: Final = """
CREATE TABLE IF NOT EXISTS session_messages(
    client_id INTEGER NOT NULL,
    log_index INTEGER NOT NULL,      -- of the row in session_results
    seq INTEGER NOT NULL,
    message TEXT NOT NULL,
    PRIMARY KEY(client_id, log_index, seq)
) STRICT, WITHOUT ROWID;
"""
SEPARATE_SINCE: Final = 11
"""The entry version from which messages are stored here, and not among the results."""
MOVED_SINCE: Final = 15
"""The entry version from which an upgrade moves the messages of format 9 here."""

_MESSAGE_CHARACTERS_MAX: Final = 1_000  # bounds this table, as its bytes count towards no limit
_DATA_CODES: Final = (VETOED, QuotaExceeded.kind)
"""Rejections whose detail is data in a fixed format. It stays among the results."""


def has_message(result: Any) -> bool:
    """Check whether a result is a rejection with a text that a release may reword."""
    return result.__class__ is Rejection and result.code not in _DATA_CODES


def without_message(result: Any) -> Any:
    """Return a result as `store` leaves it."""
    return Rejection(result.code, "") if has_message(result) else result


def store(
    connection: apsw.Connection,
    client_id: int,
    log_index: int,
    seqs: Sequence[int],
    results: list[Any],
) -> None:
    """Move the messages out of `results`, and into the table."""
    for position, result in enumerate(results):
        if has_message(result):
            row = (client_id, log_index, seqs[position], result.detail[:_MESSAGE_CHARACTERS_MAX])
            connection.execute("INSERT INTO session_messages VALUES(?, ?, ?, ?)", row)
            results[position] = without_message(result)


def restore(
    connection: apsw.Connection, client_id: int, log_index: int, seq: int, result: Any
) -> Any:
    """Return a stored result with its message, if `store` took one from it."""
    if not has_message(result) or result.detail:
        return result
    message = connection.execute(
        "SELECT message FROM session_messages WHERE client_id = ? AND log_index = ? AND seq = ?",
        (client_id, log_index, seq),
    ).get
    return Rejection(result.code, message or "")


def delete(connection: apsw.Connection, client_id: int, before_index: int) -> None:
    """Delete the messages of a session's results from earlier entries."""
    connection.execute(
        "DELETE FROM session_messages WHERE client_id = ? AND log_index < ?",
        (client_id, before_index),
    )
