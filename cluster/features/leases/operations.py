"""The operations that grant, renew, revoke and expire leases.

As in etcd, a lease is a TTL that several keys share. They are deleted when it expires or is
revoked. Its deadline is on the *elapsed* clock, which stands still while the cluster has no leader.

Only the deletion of keys emits events. Permissions are checked at the client port
(permissions.py), and the owner again here.
"""

from collections.abc import Mapping
from typing import Any, Final

from cluster.core.machine import kv
from cluster.core.machine.apply_context import ApplyContext
from cluster.core.machine.plugins import plugins
from cluster.features.leases import table
from tremula.events.event import KV_DELETE_COMMITTED, KV_TTL_EXPIRED
from tremula.limits.keys import (
    EXPIRED_KEYS_MAX,
    LEASE_BYTES_MAX,
    LEASE_RENEW_IDS_MAX,
    LEASE_TTL_MS_MIN,
    LEASES_MAX,
    TTL_MS_MAX,
)
from tremula.values.arguments import is_count, malformed
from tremula.values.lease_ids import format_lease_id
from tremula.values.rejection import Rejection

_ID_TIME_MS_MAX: Final = 1 << 42
_ID_COUNTER_BITS: Final = 20


def grant(apply: ApplyContext, ttl_ms: Any, lease_id: Any = None) -> int | Rejection:
    """Apply `lease.grant`, and return the lease's id."""
    if rejection := ttl_problem(ttl_ms):
        return rejection
    if lease_id is not None and not is_count(lease_id, 1):
        return malformed("lease.grant: the id must be a positive 63-bit integer")
    totals = table.totals(apply.connection)
    if totals.stored >= LEASES_MAX:
        detail = f"a cluster has at most {LEASES_MAX} leases: revoke some, or let keys share one"
        return Rejection("limit_exceeded", detail)
    if lease_id is None:
        lease_id = _generate_id(apply, totals.last_id)
        totals = totals._replace(last_id=lease_id)
    elif (existing := table.find(apply.connection, lease_id)) is not None:
        is_alive = existing.deadline_ms > apply.elapsed_ms
        problem = "exists: choose another id" if is_alive else "is being deleted: try again"
        return Rejection("lease_exists", f"lease {format_lease_id(lease_id)} {problem}")
    apply.execute(
        "INSERT INTO leases VALUES(?, ?, ?, ?, 0, 0)",
        (lease_id, ttl_ms, apply.elapsed_ms + ttl_ms, apply.actor),
    )
    apply.execute(
        "INSERT OR REPLACE INTO lease_totals VALUES(0, ?, ?, ?, ?)",
        totals._replace(granted=totals.granted + 1),
    )
    return int(lease_id)


def ttl_problem(ttl_ms: Any) -> Rejection | None:
    """Check the TTL of a new lease."""
    if is_count(ttl_ms, LEASE_TTL_MS_MIN) and ttl_ms <= TTL_MS_MAX:
        return None
    return malformed(f"the ttl_ms of a lease must be from {LEASE_TTL_MS_MIN} to {TTL_MS_MAX}")


def _generate_id(apply: ApplyContext, last_id: int) -> int:
    """Return an id above all generated ones.

    It starts with the time, so that a cluster restored from a backup does not repeat ids either.
    """
    lease_id = max(last_id + 1, min(apply.steady_ms, _ID_TIME_MS_MAX) << _ID_COUNTER_BITS)
    while table.find(apply.connection, lease_id) is not None:  # a client chose it
        lease_id += 1
    return lease_id


def renew(apply: ApplyContext, ids: Any) -> list[int] | Rejection:
    """Apply `lease.renew`, and return the ids of the leases that are gone. Hot path."""
    if ids.__class__ is list and len(ids) > LEASE_RENEW_IDS_MAX:
        return Rejection("limit_exceeded", f"lease.renew: at most {LEASE_RENEW_IDS_MAX} ids")
    if ids.__class__ is not list or not all(is_count(each, 1) for each in ids):
        return malformed("lease.renew: expected a list of positive 63-bit integers")
    connection, now_ms = apply.connection, apply.elapsed_ms
    owner = apply.actor if apply.own_leases_only else None
    changes = connection.total_changes()
    connection.executemany(
        "UPDATE leases SET deadline_ms = ?1 + ttl_ms WHERE id = ?2 AND deadline_ms > ?1"
        " AND (?3 IS NULL OR owner = ?3)",
        [(now_ms, each, owner) for each in ids],
    )
    if connection.total_changes() - changes == len(ids):
        return []
    return [each for each in ids if table.find_usable(apply, each) is None]


def revoke(apply: ApplyContext, lease_id: Any) -> int | Rejection:
    """Apply `lease.revoke`, and return the number of keys that it deleted."""
    if not is_count(lease_id, 1):
        return malformed("lease.revoke: the id must be a positive 63-bit integer")
    lease = table.find_usable(apply, lease_id)
    if lease is None:
        return table.unknown(lease_id)
    _delete(apply, {lease.id: None})
    apply.execute("UPDATE lease_totals SET revoked = revoked + 1")
    return lease.key_count


def expire(apply: ApplyContext, up_to_elapsed_ms: Any, limit: Any) -> int | Rejection:
    """Apply `kv.expire_leases`: delete expired leases, oldest first, and return how many.

    `limit` counts leases and their keys, but the first lease is always deleted. It never goes
    beyond the cluster's clock, whatever time was proposed.
    """
    if not is_count(up_to_elapsed_ms) or not is_count(limit, 1):
        return malformed("kv.expire_leases: expected a time and a positive limit")
    limit = min(limit, EXPIRED_KEYS_MAX)
    rows = apply.execute(
        "SELECT * FROM leases WHERE deadline_ms <= ? ORDER BY deadline_ms, id LIMIT ?",
        (min(up_to_elapsed_ms, apply.elapsed_ms), limit),
    ).fetchall()
    expired: dict[int, int] = {}
    steps = size = 0
    for lease in map(table.LeaseRow._make, rows):
        steps += 1 + lease.key_count
        size += lease.size_bytes
        if expired and (steps > limit or size > LEASE_BYTES_MAX):
            break
        expired[lease.id] = apply.wall_ms - (apply.elapsed_ms - lease.deadline_ms)
    _delete(apply, expired)
    apply.execute("UPDATE lease_totals SET expired = expired + ?", (len(expired),))
    return len(expired)


def _delete(apply: ApplyContext, ended: Mapping[int, int | None]) -> None:
    """Delete leases and their keys, lease by lease and in key order.

    `ended` has the time on the wall clock at which each lease expired, or None if it was revoked.
    """
    execute_many, history = apply.connection.executemany, apply.history
    execute_many("DELETE FROM leases WHERE id = ?", zip(ended))
    needs_values = history is not None or apply.fed_prefixes
    rows: list[Any] = execute_many(
        "SELECT key_id, create_revision, mod_revision, version, kv.key, lease,"
        f" {'value' if needs_values else 'NULL'}, size_bytes FROM lease_keys"
        " JOIN kv ON kv.id = key_id WHERE lease = ? ORDER BY lease_keys.key",
        zip(ended),
    ).fetchall()
    row_ids = [row[:1] for row in rows]
    execute_many("DELETE FROM kv WHERE id = ?", row_ids)
    execute_many("DELETE FROM lease_keys WHERE key_id = ?", row_ids)
    previous_lease = None
    for row in rows:
        _, _, revision, version, key, lease, _, size = row
        expired_ms = ended[lease]
        if history is not None and lease != previous_lease:
            # For etcd's clients, the keys of a lease go at one revision.
            history.shared, previous_lease = apply.revision + 1, lease
        if needs_values:
            kv.record_delete(apply, key, row[:7], is_expired=expired_ms is not None)
        apply.rows.pop(key, None)
        if expired_ms is None:
            apply.emit(KV_DELETE_COMMITTED, key, (revision, version, lease), apply.meta)
        else:
            apply.emit(KV_TTL_EXPIRED, key, (revision, version, expired_ms, lease), apply.meta)
        for hook in plugins().on_key_detached:
            hook(apply, key, lease, size, table.REVOKED if expired_ms is None else table.EXPIRED)
    if history is not None:
        history.shared = 0
