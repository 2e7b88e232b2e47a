"""The operations on single keys of the key-value store.

Operations (first argument `apply`) change the state within an entry and return a plain value, or a
Rejection after changing nothing. The table and its reads are in kv_table.py.

A key expires when the steady clock of the applied state reaches its expiry time. From that entry on
no read or operation finds it, at the same log position on every node. Its row is deleted and its
expiry event emitted by `kv.expire` or by the next put of the key, whichever comes first. Each
change is exactly one event, whose revision becomes the key's `mod_revision`.

A key with a lease has no expiry time. It stays visible until it is deleted with its lease. This
module only stores that column and reports its changes to plugins, which give it a meaning.

While the key history is on, each change is also recorded there (key_history/history.py). A key is
*fed* if a hook on keys follows its prefix, and its changes then go to key_events.py too.
"""

from collections.abc import Iterable, Mapping
from typing import Any, Final

from cluster.core.machine import key_events
from cluster.core.machine.apply_context import (
    EXPIRES_MS,
    KEY_VERSION,
    LEASE,
    MOD_REVISION,
    ROW_ID,
    ROW_VALUE_BYTES_MAX,
    VALUE,
    ApplyContext,
)
from cluster.core.machine.indexed_records import RECORDS, report_bypass
from cluster.core.machine.key_history.history import DELETED, NO_LEASE
from cluster.core.machine.kv_table import (
    SELECT_STORED,
    SELECT_WITHOUT_VALUE,
    STORED_COLUMNS,
    next_expiry,
)
from cluster.core.machine.operations import is_text
from cluster.core.machine.plugins import plugins
from tremula.events.event import KV_DELETE_COMMITTED, KV_TTL_EXPIRED, KV_WRITE_COMMITTED, Meta
from tremula.limits.keys import (
    EXPIRED_BYTES_MAX,
    EXPIRED_KEYS_MAX,
    KEY_BYTES_MAX,
    OLDER_VALUE_BYTES_MAX,
    TTL_MS_MAX,
    VALUE_BYTES_MAX,
)
from tremula.values.arguments import is_count
from tremula.values.rejection import Rejection

_SYSTEM_META: Final = ("system",)
"""The meta of an expiry that a put discovers: the writer did not cause it."""
HIDDEN_SINCE: Final = 4
"""The entry version from which an expired key is hidden.

Before, it stayed visible until `kv.expire` was applied, and it still does on nodes of older
releases.
"""
LARGER_VALUES_SINCE: Final = 10
REATTACHED: Final = "reattached"
"""The reason for which a key is detached by a put that keeps its lease."""


def over_ms(steady_ms: int, version: int) -> int:
    """Return the time up to which keys count as expired, given a state's clock and entry
    version."""
    return steady_ms if version >= HIDDEN_SINCE else 0


def value_bytes_max(version: int) -> int:
    """Return the size of the largest value in an entry version."""
    return VALUE_BYTES_MAX if version >= LARGER_VALUES_SINCE else OLDER_VALUE_BYTES_MAX


def put(
    apply: ApplyContext,
    key: Any,
    value: Any,
    ttl_ms: Any = None,
    expected_revision: Any = None,
    lease: Any = None,
    keep_ttl: Any = None,
) -> int | Rejection:
    """Apply `put`, and return the revision. Hot path.

    An expected revision of 0 means that the key must not exist. Without `ttl_ms` or `lease` the key
    never expires, even if it had a TTL or a lease before. See `store` for `keep_ttl`.
    """
    problem = put_problem(apply, key, value, ttl_ms, expected_revision, lease, keep_ttl)
    if problem is not None:
        return problem
    return store(apply, key, value, ttl_ms, expected_revision, lease, keep_ttl)


def store(
    apply: ApplyContext,
    key: str,
    value: bytes,
    ttl_ms: int | None = None,
    expected: int | None = None,
    lease: int | None = None,
    keep_ttl: bool | None = None,
) -> int | Rejection:
    """Apply a put whose arguments are valid. Hot path.

    With `keep_ttl`, `ttl_ms` and `lease` apply only to a new key. Any other keeps its own.
    """
    row: Any = apply.rows.get(key)
    history = apply.history
    is_fed = apply.fed_prefixes and key.startswith(apply.fed_prefixes)
    if row is None and key not in apply.absent_keys:
        select = SELECT_STORED if is_fed or history is not None else SELECT_WITHOUT_VALUE
        row = apply.execute(select, (key,)).get
    is_kept = keep_ttl and row is not None and not _is_expired(apply, row[EXPIRES_MS])
    if is_kept:
        ttl_ms = None if row[EXPIRES_MS] is None else row[EXPIRES_MS] - apply.steady_ms
        lease = row[LEASE]  # it may be another owner's, or have expired
    if lease is not None:
        for check in plugins().check_kept if is_kept else plugins().check_attach:
            if problem := check(apply, lease, None if row is None else row[ROW_ID], len(value)):
                return problem
    if row is not None and row[EXPIRES_MS] is not None and _is_expired(apply, row[EXPIRES_MS]):
        if expected:
            return _mismatch(key, expected, 0)
        _expire_key(apply, key, row[ROW_ID], row[MOD_REVISION], row[KEY_VERSION], row[EXPIRES_MS])
        row = None
    expires_ms = wall_ms = None
    if ttl_ms is not None:
        expires_ms = apply.steady_ms + ttl_ms
        wall_ms = expires_ms + apply.correction.offset_ms
    revision = apply.revision + 1
    if row is None:
        if expected:
            return _mismatch(key, expected, 0)
        create_revision, version, previous_revision, old_lease = revision, 1, 0, None
        apply.execute(
            "INSERT INTO kv VALUES(NULL, ?, ?, ?, 1, ?, ?)",
            (key, revision, revision, expires_ms, value),
        )
        row_id = apply.connection.last_insert_rowid()
        apply.absent_keys.discard(key)
    else:
        row_id, create_revision, previous_revision, version, _, old_lease = row[:VALUE]
        if expected is not None and expected != previous_revision:
            return _mismatch(key, expected, previous_revision)
        version += 1
        apply.execute(
            "UPDATE kv SET mod_revision = ?, version = ?, expires_ms = ?, value = ? WHERE id = ?",
            (revision, version, expires_ms, value, row_id),
        )
    if history is not None:
        history.record(apply, revision, key, lease or NO_LEASE, row)
    if is_fed:
        old = (0, None) if row is None else (row[MOD_REVISION], row[VALUE])
        key_events.note(apply, key, "written", value, old, apply.meta)
    apply.cache_row(key, (row_id, create_revision, revision, version, expires_ms, lease, value))
    data: tuple[Any, ...] = (value, create_revision, version, previous_revision, wall_ms)
    if apply.capture is not None:
        data = apply.capture.apply(key, data)
    apply.emit(KV_WRITE_COMMITTED, key, data, apply.meta)
    if RECORDS in key:
        report_bypass(apply, key)
    if old_lease is not None:
        _detach(apply, key, row_id, REATTACHED if old_lease == lease else "overwritten")
    if lease is not None:
        apply.execute("INSERT INTO lease_keys VALUES(?, ?, ?, ?)", (row_id, lease, key, len(value)))
        for hook in plugins().on_key_attached:
            hook(apply, key, lease, value, revision)
    return revision


def put_each(apply: ApplyContext, items: list[Any]) -> list[int]:
    """Apply puts for as long as they only replace the value of a cached key, and return their
    revisions. The outcome must equal that of `put`, because each node has its own cache."""
    if apply.history is not None or apply.capture is not None:
        return []
    rows, meta, first = apply.rows, apply.meta, apply.revision + 1
    updates, events, fed_prefixes = [], [], apply.fed_prefixes
    for revision, item in enumerate(items, first):
        # An item is `[key, value, ttl_ms?, expected_revision?]`. Stop at one that sets an option.
        if not 2 <= len(item) <= 4 or item.count(None) != len(item) - 2:
            break
        key, value = item[0], item[1]
        if type(key) is not str or type(value) is not bytes or key not in rows or RECORDS in key:
            break
        if fed_prefixes and key.startswith(fed_prefixes):
            break
        row_id, created, previous, version, expires_ms, lease, _ = rows[key]
        if expires_ms is not None or lease is not None or len(value) > ROW_VALUE_BYTES_MAX:
            break
        version += 1
        rows[key] = row_id, created, revision, version, None, None, value
        updates.append((revision, version, value, row_id))
        events.append((KV_WRITE_COMMITTED, key, (value, created, version, previous, None), meta))
    if events:
        statement = "UPDATE kv SET mod_revision = ?, version = ?, value = ? WHERE id = ?"
        apply.connection.executemany(statement, updates)
        apply.emit_all(events)
    return list(range(first, apply.revision + 1))


def _detach(apply: ApplyContext, key: str, row_id: int, reason: str) -> None:
    """Clear the `lease` column of a key."""
    # Two statements are faster than RETURNING, which creates a temporary table.
    query = "SELECT lease, size_bytes FROM lease_keys WHERE key_id = ?"
    lease, size = apply.execute(query, (row_id,)).get
    apply.execute("DELETE FROM lease_keys WHERE key_id = ?", (row_id,))
    for hook in plugins().on_key_detached:
        hook(apply, key, lease, size, reason)


def delete(apply: ApplyContext, key: Any, expected_revision: Any = None) -> int | Rejection:
    """Apply `delete`, and return the revision, or 0 if the key did not exist."""
    problem = delete_problem(key, expected_revision)
    if problem is not None:
        return problem
    return remove(apply, key, expected_revision)


def remove(
    apply: ApplyContext, key: str, expected: int | None = None, reason: str = "deleted"
) -> int | Rejection:
    """Apply a delete whose arguments are valid. `reason` is passed to `on_key_detached`."""
    execute = apply.execute
    row = execute(SELECT_WITHOUT_VALUE, (key,)).get
    if row is not None and _is_expired(apply, row[EXPIRES_MS]):
        row = None  # `kv.expire` deletes it and emits the event
    found = 0 if row is None else row[MOD_REVISION]
    if expected is not None and expected != found:
        return _mismatch(key, expected, found)
    if row is None:
        return 0
    record_delete(apply, key)
    execute("DELETE FROM kv WHERE id = ?", (row[ROW_ID],))
    apply.rows.pop(key, None)
    revision = apply.emit(KV_DELETE_COMMITTED, key, (found, row[KEY_VERSION]), apply.meta)
    if RECORDS in key:
        report_bypass(apply, key)
    if row[LEASE] is not None:
        _detach(apply, key, row[ROW_ID], reason)
    return revision


def remove_all(apply: ApplyContext, condition: str, bindings: Mapping[str, Any]) -> None:
    """Delete the keys that meet an SQL condition, in key order. An expired one gets its expiry
    event."""
    query = f"SELECT key, {STORED_COLUMNS}, value FROM kv WHERE {condition} ORDER BY key"
    rows = apply.execute(query, bindings).fetchall()
    apply.execute(f"DELETE FROM kv WHERE {condition}", bindings)
    for key, *row in rows:
        row_id, _, revision, version, expires_ms, lease, _ = row
        is_expired = _is_expired(apply, expires_ms)
        record_delete(apply, key, row, is_expired=is_expired)
        apply.rows.pop(key, None)
        if is_expired:
            wall_ms = expires_ms + apply.correction.offset_ms
            apply.emit(KV_TTL_EXPIRED, key, (revision, version, wall_ms), _SYSTEM_META)
        else:
            apply.emit(KV_DELETE_COMMITTED, key, (revision, version), apply.meta)
            if RECORDS in key:
                report_bypass(apply, key)
        if lease is not None:
            _detach(apply, key, row_id, "deleted")


def record_delete(
    apply: ApplyContext, key: str, row: Any = None, *, is_expired: bool = False
) -> None:
    """Record for the history and for hooks on keys that the next event deletes a key. Without `row`
    it must be stored."""
    is_fed = key.startswith(apply.fed_prefixes)
    if is_fed or apply.history is not None:
        row = row or apply.rows.get(key) or apply.execute(SELECT_STORED, (key,)).get
    if apply.history is not None:
        apply.history.record(apply, apply.revision + 1, key, DELETED, row)
    if is_fed and is_expired:
        key_events.note(apply, key, "expired", None, (row[MOD_REVISION], row[VALUE]), _SYSTEM_META)
    elif is_fed:
        key_events.note(apply, key, "deleted", None, (row[MOD_REVISION], row[VALUE]), apply.meta)


def expire(
    apply: ApplyContext, up_to_steady_ms: Any, limit: Any = EXPIRED_KEYS_MAX
) -> int | Rejection:
    """Apply `kv.expire`: delete expired keys, oldest first, and return how many.

    It never goes beyond the cluster's clock, whatever time was proposed.
    """
    if not is_count(up_to_steady_ms) or not is_count(limit, 1):
        return Rejection("malformed", "kv.expire: expected a time and a positive limit")
    execute = apply.execute
    rows = execute(
        "SELECT length(value), key, id, mod_revision, version, expires_ms FROM kv"
        " WHERE expires_ms IS NOT NULL AND expires_ms <= ? ORDER BY expires_ms, id LIMIT ?",
        (min(up_to_steady_ms, apply.steady_ms), min(limit, EXPIRED_KEYS_MAX)),
    ).fetchall()
    expired = size = 0
    for size_bytes, key, row_id, revision, version, expires_ms in rows:
        size += size_bytes
        if expired and size > EXPIRED_BYTES_MAX and apply.version >= HIDDEN_SINCE:
            break
        _expire_key(apply, key, row_id, revision, version, expires_ms, apply.meta)
        expired += 1
    return expired


def delete_expired(apply: ApplyContext, keys: Iterable[str]) -> None:
    """Delete the expired keys among `keys` first, so that the puts get consecutive revisions."""
    now_ms = over_ms(apply.steady_ms, apply.version)
    due_ms = next_expiry(apply.connection)
    if due_ms is None or due_ms > now_ms:
        return
    for key in keys:
        row = apply.execute(
            "SELECT id, mod_revision, version, expires_ms FROM kv"
            " WHERE key = ? AND expires_ms <= ?",
            (key, now_ms),
        ).get
        if row is not None:
            _expire_key(apply, key, *row)


def _is_expired(apply: ApplyContext, expires_ms: int | None) -> bool:
    return expires_ms is not None and expires_ms <= over_ms(apply.steady_ms, apply.version)


def _expire_key(
    apply: ApplyContext,
    key: str,
    row_id: int,
    revision: int,
    version: int,
    expires_ms: int,
    meta: Meta | None = _SYSTEM_META,
) -> None:
    """Delete an expired key and emit its event."""
    record_delete(apply, key, is_expired=True)
    apply.execute("DELETE FROM kv WHERE id = ?", (row_id,))
    apply.rows.pop(key, None)
    wall_ms = expires_ms + apply.correction.offset_ms
    apply.emit(KV_TTL_EXPIRED, key, (revision, version, wall_ms), meta)


def put_problem(
    apply: ApplyContext, key: Any, value: Any, ttl_ms: Any, expected: Any, lease: Any, keep_ttl: Any
) -> Rejection | None:
    """Validate the arguments of a put, independently of the state. Hot path."""
    if key.__class__ is not str or not key:
        return Rejection("malformed", "put: the key must be a non-empty string")
    if value.__class__ is not bytes:
        return Rejection("malformed", "put: the value must be bytes")
    if len(key) * 4 > KEY_BYTES_MAX and not is_text(key, KEY_BYTES_MAX):
        return Rejection("limit_exceeded", f"put: a key has at most {KEY_BYTES_MAX} bytes")
    if len(value) > OLDER_VALUE_BYTES_MAX and len(value) > (
        limit := value_bytes_max(apply.version)
    ):
        return Rejection("limit_exceeded", f"put: a value has at most {limit} bytes")
    if ttl_ms is not None and not (is_count(ttl_ms, 1) and ttl_ms <= TTL_MS_MAX):
        return Rejection("malformed", f"put: ttl_ms must be from 1 to {TTL_MS_MAX}")
    if keep_ttl is not None and keep_ttl.__class__ is not bool:
        return Rejection("malformed", "put: keep_ttl must be true or false")
    if expected is not None and not is_count(expected):
        return Rejection("malformed", "put: expected_revision must be a non-negative integer")
    if lease is not None:
        if not is_count(lease, 1):
            return Rejection("malformed", "put: the lease must be a positive 63-bit integer")
        if ttl_ms is not None:
            return Rejection("malformed", "put: set either ttl_ms or a lease, not both")
    return None


def delete_problem(key: Any, expected_revision: Any) -> Rejection | None:
    """Validate the arguments of a delete, independently of the state."""
    if key.__class__ is not str or not key:
        return Rejection("malformed", "delete: the key must be a non-empty string")
    if not is_text(key, KEY_BYTES_MAX):
        return Rejection("limit_exceeded", f"delete: a key has at most {KEY_BYTES_MAX} bytes")
    if expected_revision is not None and not is_count(expected_revision):
        return Rejection("malformed", "delete: expected_revision must be a non-negative integer")
    return None


def _mismatch(key: str, expected: int, found: int) -> Rejection:
    return Rejection(
        "revision_mismatch", f'key "{key}" is at revision {found}, expected {expected}'
    )
