"""Stream tickets: short-lived secrets that allow one subscription pattern and nothing else.

A ticket may also be limited to the events of one key, or of the keys with a prefix.

A browser's EventSource can authenticate only in its URL, where a token must never appear. A ticket
has no grants of its own. It records how its requester authenticated, and each use derives the
rights from that again (docs/adr/0036-stream-tickets.md). The replicated state has only its hash.
"""

from typing import Any, Final, NamedTuple

import apsw

from cluster.core.machine.access import secrets
from cluster.core.machine.access.grants import Need
from pubsub.apply import Apply
from tremula.errors import Malformed
from tremula.events.event import expand_meta
from tremula.events.topics import pattern_covers, validate_pattern
from tremula.limits.keys import KEY_BYTES_MAX
from tremula.requests import Kind, Request
from tremula.values.arguments import is_count, malformed
from tremula.values.rejection import Rejection

TICKETS_MAX: Final = 10_000  # valid tickets of one principal; apply depends on this
TICKETS_PURGED_MAX: Final = 64  # expired tickets that a new one deletes; apply depends on this
KEYS_SINCE: Final = 16  # entry version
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
CREATE TABLE IF NOT EXISTS access_ticket_keys(
    hash BLOB PRIMARY KEY,           -- of a ticket that is limited to some keys
    key TEXT,                        -- exactly one of these two is set
    key_prefix TEXT
) STRICT, WITHOUT ROWID;
"""


class TicketScope(NamedTuple):
    """The events that a ticket allows."""

    pattern: str
    key: str | None = None
    key_prefix: str | None = None

    def covers_keys(self, key: Any, watched_prefix: Any) -> bool:
        """Return whether a subscription with these arguments gets only allowed keys."""
        if self.key is not None:
            return bool(key == self.key)
        if self.key_prefix is None:
            return True
        wanted = watched_prefix if key is None else key
        return isinstance(wanted, str) and wanted.startswith(self.key_prefix)


class Ticket(NamedTuple):
    """A stored ticket."""

    requester: bytes
    scope: TicketScope
    expires_ms: int


def find(connection: apsw.Connection, text: str) -> Ticket | None:
    """Return the ticket with this secret, even if it has expired."""
    if (presented := secrets.parse_token(text, secrets.TICKET_PREFIX)) is None:
        return None
    row = connection.execute(
        "SELECT requester, expires_ms, pattern, key, key_prefix"
        " FROM access_tickets LEFT JOIN access_ticket_keys USING (hash) WHERE hash = ?",
        (presented.hash,),
    ).fetchone()
    if row is None:
        return None
    requester, expires_ms, *scope = row
    return Ticket(requester, TicketScope(*scope), expires_ms)


def missing(scope: TicketScope, row: Request, args: list[Any]) -> Need | None:
    """Return the missing permission if a ticket does not allow a request.

    The result does not depend on who requested the ticket.
    """
    if row.by_ticket and not row.arguments:
        return None
    given = {argument.name: value for argument, value in zip(row.arguments, args, strict=False)}
    if not row.by_ticket or not isinstance(wanted := given.get("pattern"), str):
        return Need(f"for {row.name}")
    if problem := validate_pattern(wanted):
        raise Malformed(problem)
    if not pattern_covers(scope.pattern, wanted):
        return Need("topics.read", wanted)
    if row.kind is Kind.STREAM and not scope.covers_keys(given.get("key"), given.get("watch")):
        return Need("for other keys than its own")
    return None


def missing_when_shared(row: Request, args: list[Any]) -> Need | None:
    """Return the missing permission if a connection that tickets share may not send a request.

    A request that has a `ticket` is checked against that when it runs.
    """
    given = dict(zip(row.argument_names, args, strict=False))
    is_allowed = row.by_ticket and (not row.arguments or isinstance(given.get("ticket"), str))
    return None if is_allowed else Need(f"for {row.name}")


def keys_problem(key: Any, key_prefix: Any) -> str | None:
    """Return why a ticket cannot be limited to this key or prefix, or None."""
    if key is not None and key_prefix is not None:
        return "a ticket takes either key or key_prefix, not both"
    for text in (key, key_prefix):
        if text is not None and (type(text) is not str or len(text.encode()) > KEY_BYTES_MAX):
            return f"key and key_prefix must be strings of at most {KEY_BYTES_MAX} bytes"
    return None


def store(
    apply: Apply,
    secret_hash: Any,
    requester: Any,
    pattern: Any,
    expires_ms: Any,
    key: Any = None,
    key_prefix: Any = None,
) -> int | Rejection:
    """Apply `access.ticket`, and return the current revision.

    Each new ticket deletes some expired ones, so no timer is needed.
    """
    are_bytes = isinstance(secret_hash, bytes) and isinstance(requester, bytes)
    if not are_bytes or validate_pattern(pattern) or not is_count(expires_ms):
        return malformed("access.ticket: expected a hash, a requester, a pattern and a time")
    if problem := keys_problem(key, key_prefix):
        return malformed(problem)
    actor, *_ = expand_meta(apply.meta)
    principal = actor or ""
    execute = apply.connection.execute
    query = "SELECT count(*) FROM access_tickets WHERE principal = ? AND expires_ms > ?"
    if execute(query, (principal, apply.wall_ms)).get >= TICKETS_MAX:
        detail = f"a caller may have {TICKETS_MAX} valid tickets: share them or expire them sooner"
        return Rejection("limit_exceeded", detail)
    expired = "expires_ms <= ? ORDER BY expires_ms, hash LIMIT ?"
    _delete(apply, expired, (apply.wall_ms, TICKETS_PURGED_MAX))
    row = (secret_hash, principal, requester, pattern, expires_ms)
    execute("INSERT OR IGNORE INTO access_tickets VALUES(?, ?, ?, ?, ?)", row)
    if key is not None or key_prefix is not None:
        keys = (secret_hash, key, key_prefix)
        execute("INSERT OR IGNORE INTO access_ticket_keys VALUES(?, ?, ?)", keys)
    return apply.revision


def delete_all(apply: Apply, principal: str) -> None:
    """Delete the tickets of a principal."""
    _delete(apply, "principal = ?", (principal,))


def _delete(apply: Apply, condition: str, values: tuple[int | str, ...]) -> None:
    selected = f"SELECT hash FROM access_tickets WHERE {condition}"
    for table in ("access_ticket_keys", "access_tickets"):
        apply.connection.execute(f"DELETE FROM {table} WHERE hash IN ({selected})", values)
