"""The replicated list of revoked certificates.

A certificate is revoked by its public key, so the revocation also covers its earlier and later
renewals. For the same reason a revocation never expires (docs/adr/0042-certificates.md).
"""

import re
from typing import Any, Final

import apsw

from pubsub.apply import Apply
from tremula.events.event import expand_meta
from tremula.limits.keys import ACTOR_BYTES_MAX, REVOCATIONS_MAX
from tremula.values.arguments import malformed
from tremula.values.rejection import Rejection

SCHEMA: Final = """
CREATE TABLE IF NOT EXISTS access_revocations(
    key_id TEXT PRIMARY KEY,         -- SHA-256 of the certificate's public key, in hexadecimal
    name TEXT NOT NULL,              -- the certificate's common name, only for display
    revoked_by TEXT,
    revoked_ms INTEGER NOT NULL
) STRICT, WITHOUT ROWID;
"""
_COLUMNS: Final = ("key_id", "name", "revoked_by", "revoked_ms")
_PAGE_ROWS: Final = 1_000
_is_key_id: Final = re.compile("[0-9a-f]{64}").fullmatch


def is_revoked(connection: apsw.Connection, key_id: str) -> bool:
    """Return whether the certificates with this key are revoked."""
    query = "SELECT 1 FROM access_revocations WHERE key_id = ?"
    return bool(key_id and connection.execute(query, (key_id,)).get)


def page(connection: apsw.Connection, after: str) -> list[dict[str, Any]]:
    """Describe the revocations after the key id `after`. An empty page is the end."""
    query = "SELECT * FROM access_revocations WHERE key_id > ? ORDER BY key_id LIMIT ?"
    rows = connection.execute(query, (after, _PAGE_ROWS))
    return [dict(zip(_COLUMNS, row, strict=True)) for row in rows]


def revoke(apply: Apply, name: Any, key_id: Any) -> bool | Rejection:
    """Apply `certificate.revoke`, which is permanent. Return False if it was already revoked."""
    if not isinstance(name, str) or len(name.encode()) > ACTOR_BYTES_MAX:
        return malformed(f"name: expected a string of at most {ACTOR_BYTES_MAX} bytes")
    if not isinstance(key_id, str) or not _is_key_id(key_id):
        return malformed("key_id: expected a SHA-256 hash as 64 lower-case hexadecimal digits")
    connection = apply.connection
    if is_revoked(connection, key_id):
        return False
    if connection.execute("SELECT count(*) FROM access_revocations").get >= REVOCATIONS_MAX:
        detail = f"at most {REVOCATIONS_MAX} certificates can be revoked: rotate the CA instead"
        return Rejection("limit_exceeded", detail)
    actor, *_ = expand_meta(apply.meta)
    row = (key_id, name, actor, apply.wall_ms)
    connection.execute("INSERT INTO access_revocations VALUES(?, ?, ?, ?)", row)
    return True
