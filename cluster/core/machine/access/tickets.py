"""Stream tickets: short-lived secrets that allow one subscription pattern and nothing else.

A browser's EventSource can authenticate only in its URL, where a token must never appear. A ticket
has no grants of its own. It records how its requester authenticated, and each use derives the
rights from that again (docs/adr/0036-stream-tickets.md). The replicated state has only its hash.
"""

from __future__ import annotations

from typing import Any, Final, NamedTuple

import apsw

from cluster.core.machine.access import secrets
from cluster.core.machine.access.grants import Need
from pubsub.apply import Apply
from tremula.errors import Malformed
from tremula.events.event import expand_meta
from tremula.events.topics import pattern_covers, validate_pattern
from tremula.requests import Request
from tremula.values.arguments import is_count, malformed
from tremula.values.rejection import Rejection

TICKET_MS_DEFAULT: Final = 600_000
TICKET_MS_MAX: Final = 3_600_000
TICKETS_MAX: Final = 10_000  # valid tickets of one principal; apply depends on this
TICKETS_PURGED_MAX: Final = 64  # expired tickets that a new one deletes; apply depends on this
SCHEMA: Final = """
CREATE TABLE IF NOT EXISTS access_tickets(
    hash BLOB PRIMARY KEY,           -- SHA-256 of the secret
    principal TEXT NOT NULL,
    requester BLOB NOT NULL,         -- how it authenticated; apply does not interpret this
    pattern TEXT NOT NULL,
    expires_ms INTEGER NOT NULL      -- wall-clock time, like the expiry of a JWT
) STRICT, WITHOUT ROWID;
CREATE INDEX IF NOT EXISTS access_tickets_by_expiry ON access_tickets(expires_ms);
CREATE INDEX IF NOT EXISTS access_tickets_by_principal ON access_tickets(principal, expires_ms);
"""


class Ticket(NamedTuple):
    """A stored ticket."""

    requester: bytes
    pattern: str
    expires_ms: int


def find(connection: apsw.Connection, text: str) -> Ticket | None:
    """Return the ticket with this secret, even if it has expired."""
    if (presented := secrets.parse_token(text, secrets.TICKET_PREFIX)) is None:
        return None
    query = "SELECT requester, pattern, expires_ms FROM access_tickets WHERE hash = ?"
    row = connection.execute(query, (presented.hash,)).fetchone()
    return None if row is None else Ticket._make(row)


def missing(pattern: str, row: Request, args: list[Any]) -> Need | None:
    """Return the missing permission if a ticket for `pattern` does not allow a request.

    The result does not depend on who requested the ticket.
    """
    if row.by_ticket and not row.arguments:
        return None
    given = {argument.name: value for argument, value in zip(row.arguments, args, strict=False)}
    if not row.by_ticket or not isinstance(wanted := given.get("pattern"), str):
        return Need(f"for {row.name}")
    if problem := validate_pattern(wanted):
        raise Malformed(problem)
    return None if pattern_covers(pattern, wanted) else Need("topics.read", wanted)


def store(
    apply: Apply, secret_hash: Any, requester: Any, pattern: Any, expires_ms: Any
) -> int | Rejection:
    """Apply `access.ticket`, and return the current revision.

    Each new ticket deletes some expired ones, so no timer is needed.
    """
    are_bytes = isinstance(secret_hash, bytes) and isinstance(requester, bytes)
    if not are_bytes or validate_pattern(pattern) or not is_count(expires_ms):
        return malformed("access.ticket: expected a hash, a requester, a pattern and a time")
    actor, *_ = expand_meta(apply.meta)
    principal = actor or ""
    execute = apply.connection.execute
    query = "SELECT count(*) FROM access_tickets WHERE principal = ? AND expires_ms > ?"
    if execute(query, (principal, apply.wall_ms)).get >= TICKETS_MAX:
        detail = f"a caller may have {TICKETS_MAX} valid tickets: share them or expire them sooner"
        return Rejection("limit_exceeded", detail)
    execute(
        "DELETE FROM access_tickets WHERE hash IN (SELECT hash FROM access_tickets"
        " WHERE expires_ms <= ? ORDER BY expires_ms, hash LIMIT ?)",
        (apply.wall_ms, TICKETS_PURGED_MAX),
    )
    row = (secret_hash, principal, requester, pattern, expires_ms)
    execute("INSERT OR IGNORE INTO access_tickets VALUES(?, ?, ?, ?, ?)", row)
    return apply.revision
