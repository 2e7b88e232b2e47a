"""The table of the key-value store, and the reads on it. Only operations (kv.py) change it.

The row of an expired key stays until an operation deletes it. A read that takes `expired_until_ms`
(from `kv.over_ms`) skips such rows.
"""

from typing import Final, NamedTuple

import apsw

from cluster.core.machine.apply_context import (
    ApplyContext,
)
from cluster.core.machine.corruption import storage_error
from pubsub.wall_clock import OFFSET
from tremula.limits.keys import (
    RANGE_BYTES_MAX,
    RANGE_ROWS_MAX,
)

# A rowid table with an index on the key. WITHOUT ROWID moves any row above a quarter of a page to
# an overflow page, which made puts of 1000 bytes three times as slow.
SCHEMA: Final = """
CREATE TABLE kv(
    id INTEGER PRIMARY KEY,
    key TEXT NOT NULL UNIQUE,
    create_revision INTEGER NOT NULL,
    mod_revision INTEGER NOT NULL,
    version INTEGER NOT NULL,        -- 1 for a new key, +1 with each put
    expires_ms INTEGER,              -- on the steady clock; readers see it on the wall clock
    value BLOB NOT NULL
) STRICT;
CREATE INDEX kv_by_expiry ON kv(expires_ms, id) WHERE expires_ms IS NOT NULL;
"""
# The `lease` column was added later, and few keys use it, so it has a table of its own.
LEASE_COLUMN_SCHEMA: Final = """
CREATE TABLE IF NOT EXISTS lease_keys(
    key_id INTEGER PRIMARY KEY,      -- kv.id
    lease INTEGER NOT NULL,
    key TEXT NOT NULL,
    size_bytes INTEGER NOT NULL      -- of its value
) STRICT;
CREATE INDEX IF NOT EXISTS lease_keys_by_lease ON lease_keys(lease, key);
"""
LEASE_OF_KEY: Final = "(SELECT lease FROM lease_keys WHERE key_id = kv.id)"
"""A column for queries of `kv`: the key's lease, or NULL."""

_COLUMNS: Final = (
    f"create_revision, mod_revision, version, expires_ms + {OFFSET}, {LEASE_OF_KEY} FROM kv WHERE "
)
_IS_NOT_EXPIRED: Final = "(expires_ms IS NULL OR expires_ms > ?) AND "
_SELECT: Final = "SELECT key, value, " + _COLUMNS
_SELECT_KEYS: Final = "SELECT key, NULL, " + _COLUMNS
STORED_COLUMNS: Final = f"id, create_revision, mod_revision, version, expires_ms, {LEASE_OF_KEY}"
SELECT_STORED: Final = f"SELECT {STORED_COLUMNS}, value FROM kv WHERE key = ?"
SELECT_WITHOUT_VALUE: Final = f"SELECT {STORED_COLUMNS} FROM kv WHERE key = ?"


class KeyRow(NamedTuple):
    """A key as readers see it. `value` is None if only keys were requested.

    Only the row of a leased key has a seventh item, as on the wire: clients may require six.
    """

    key: str
    value: bytes | None
    create_revision: int
    mod_revision: int
    version: int
    expires_ms: int | None  # on the wall clock, with its current correction

    @property
    def lease(self) -> int | None:
        return next(iter(self[_ROW_LEASE:]), None)


_ROW_LEASE: Final = 6  # its position in a `KeyRow`
_new = tuple.__new__  # a third of the time that the constructor of a named tuple takes


def get(connection: apsw.Connection, key: str) -> KeyRow | None:
    """Return the row of a key, or None."""
    try:
        row = connection.execute(_SELECT + "key = ?", (key,)).fetchone()
    except apsw.Error as error:
        raise storage_error(connection.filename, error) from error
    return None if row is None else _new(KeyRow, row if row[_ROW_LEASE] else row[:_ROW_LEASE])


def get_cached(apply: ApplyContext, key: str, expired_until_ms: int) -> KeyRow | None:
    """Return the row of an unexpired key, from the cache if possible. Hot path."""
    stored = apply.rows.get(key)
    if stored is None:
        if key in apply.absent_keys:
            return None
        try:
            stored = apply.execute(SELECT_STORED, (key,)).get
        except apsw.Error as error:
            raise storage_error(apply.connection.filename, error) from error
        if stored is None:
            apply.cache_absence(key)
            return None
        apply.cache_row(key, stored)
    _, create_revision, mod_revision, version, expires_ms, lease, value = stored
    if lease is not None:
        return _new(KeyRow, (key, value, create_revision, mod_revision, version, None, lease))
    if expires_ms is not None:
        if expires_ms <= expired_until_ms:
            return None
        expires_ms += apply.correction.offset_ms
    return _new(KeyRow, (key, value, create_revision, mod_revision, version, expires_ms))


def get_revisions(
    apply: ApplyContext, key: str, expired_until_ms: int
) -> tuple[int, int, int] | None:
    """Return the create revision, mod revision and version of an unexpired key, without reading its
    value, which may be large."""
    stored = apply.rows.get(key)
    if stored is None:
        row = apply.execute(
            "SELECT create_revision, mod_revision, version, expires_ms FROM kv WHERE key = ?",
            (key,),
        ).get
        if row is None:
            return None
        *revisions, expires_ms = row
    else:
        _, *revisions, expires_ms, _, _ = stored
    if expires_ms is not None and expires_ms <= expired_until_ms:
        return None
    create_revision, mod_revision, version = revisions
    return create_revision, mod_revision, version


def range_(
    connection: apsw.Connection,
    start: str,
    end: str | None,
    limit: int = RANGE_ROWS_MAX,
    after: str | None = None,
    keys_only: bool = False,
    bytes_max: int = RANGE_BYTES_MAX,
    expired_until_ms: int = 0,
) -> tuple[list[KeyRow], bool]:
    """Return the rows with start <= key < end in key order, and whether there are more. Keys that
    have expired at `expired_until_ms` are skipped.

    `end` None means the single key `start`, and an empty `end` means no upper bound. `after` is the
    last key of the previous page. A page ends at `limit` rows or before the row that would exceed
    `bytes_max`, but always includes its first row.
    """
    condition, bindings = _condition(start, end, after)
    rows: list[KeyRow] = []
    size = 0
    try:
        cursor = connection.execute(
            (_SELECT_KEYS if keys_only else _SELECT)
            + _IS_NOT_EXPIRED
            + condition
            + " ORDER BY key",
            (expired_until_ms, *bindings),
        )
        for row in cursor:
            size += len(row[0]) + len(row[1] or b"")
            if len(rows) >= limit or (rows and size > bytes_max):
                cursor.close()
                return rows, True
            rows.append(_new(KeyRow, row if row[_ROW_LEASE] else row[:_ROW_LEASE]))
    except apsw.Error as error:
        raise storage_error(connection.filename, error) from error
    return rows, False


def count(
    connection: apsw.Connection, start: str, end: str | None, expired_until_ms: int = 0
) -> int:
    """Count the keys in a range, as `range_` defines it. The cost is proportional to the count."""
    condition, bindings = _condition(start, end, None)
    # This reads only two indexes. Checking each row for expiry takes five times as long.
    statement = (
        f"SELECT (SELECT count(*) FROM kv WHERE {condition}) - (SELECT count(*) FROM kv"
        f" INDEXED BY kv_by_expiry WHERE expires_ms <= ? AND {condition})"
    )
    try:
        return int(connection.execute(statement, (*bindings, expired_until_ms, *bindings)).get)
    except apsw.Error as error:
        raise storage_error(connection.filename, error) from error


def next_expiry(connection: apsw.Connection) -> int | None:
    """Return when the next key expires, on the steady clock, or None."""
    try:
        expires_ms = connection.execute(
            "SELECT min(expires_ms) FROM kv WHERE expires_ms IS NOT NULL"
        ).get
    except apsw.Error as error:
        raise storage_error(connection.filename, error) from error
    return None if expires_ms is None else int(expires_ms)


def count_expired(connection: apsw.Connection, expired_until_ms: int, limit: int) -> int:
    """Count the expired keys that are still stored, up to `limit`. A range has to skip them."""
    return int(
        connection.execute(
            "SELECT count(*) FROM (SELECT 1 FROM kv WHERE expires_ms <= ? LIMIT ?)",
            (expired_until_ms, limit),
        ).get
    )


def _condition(start: str, end: str | None, after: str | None) -> tuple[str, tuple[str, ...]]:
    """Return the WHERE clause of a range and its bindings."""
    bindings: tuple[str, ...]
    if end is None:
        condition, bindings = "key = ?", (start,)
    elif end == "":
        condition, bindings = "key >= ?", (start,)
    else:
        condition, bindings = "key >= ? AND key < ?", (start, end)
    if after is not None:
        return condition + " AND key > ?", (*bindings, after)
    return condition, bindings
