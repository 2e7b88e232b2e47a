"""Describe tokens and certificate entries, without any secret or hash."""

from typing import Any

import apsw

from cluster.core.machine.access.state import CredentialRow, find, scan, unknown_token
from pubsub.wall_clock import correction_at
from tremula.limits.events import READ_BYTES_MAX, READ_ROWS_MAX
from tremula.values.rejection import Rejection


def page(
    connection: apsw.Connection, after: str, limit: int = READ_ROWS_MAX, search: str = ""
) -> list[dict[str, Any]]:
    """Describe the rows after `after`, by name, up to a size limit. An empty page is the end.

    `search` is text in the name, a grant or a role.
    """
    found: list[dict[str, Any]] = []
    size = 0
    for row in scan(connection, after):
        text = "\n".join((row.name, *row.grants, *row.roles))
        if search.lower() in text.lower():
            found.append(_describe(connection, row))
            size += len(text.encode())
        if size >= READ_BYTES_MAX or len(found) == limit:
            break
    return found


def show(connection: apsw.Connection, name: str) -> dict[str, Any] | Rejection:
    """Describe one token or certificate."""
    row = find(connection, name)
    return unknown_token(connection, name) if row is None else _describe(connection, row)


def _describe(connection: apsw.Connection, row: CredentialRow) -> dict[str, Any]:
    """Describe a row with wall-clock times."""
    offset_ms = correction_at(connection).offset_ms

    def shown(steady_ms: int | None) -> int | None:
        return None if steady_ms is None else steady_ms + offset_ms

    return {
        "name": row.name,
        "kind": "certificate" if row.identity is None else "token",
        "state": "revoked" if row.is_revoked else "valid" if row.over_ms is None else "expired",
        "grants": row.grants,
        "roles": row.roles,
        "creator": row.creator,
        "created_ms": row.created_ms,
        "expires_ms": shown(row.expires_ms),
        "ended_ms": shown(row.over_ms),
        "old_secret_until_ms": shown(row.old_until_ms),
    }
