"""The replicated tables of leases, and the hooks that account for their keys.

A lease is a TTL that several keys share. It is alive until its deadline on the *elapsed* clock,
which stands still while the cluster has no leader. After that nothing can renew it or attach to it.
Its row and its keys stay until `kv.expire_leases` deletes them together.
"""

from typing import Final, NamedTuple

import apsw

from cluster.core.machine.apply_context import ApplyContext
from tremula.limits.keys import LEASE_BYTES_MAX, LEASE_KEYS_MAX
from tremula.protocol import prefix_range
from tremula.values.counters import COUNTER_MIN
from tremula.values.lease_ids import format_lease_id
from tremula.values.rejection import Rejection

REVOKED, EXPIRED = "lease_revoked", "lease_expired"
"""The reasons for which keys are detached when their lease ends."""
_UNLOGGED_MS: Final = 750  # an idle leader checks this every 250 ms

SCHEMA: Final = """
CREATE TABLE IF NOT EXISTS leases(
    id INTEGER PRIMARY KEY,
    ttl_ms INTEGER NOT NULL,
    deadline_ms INTEGER NOT NULL,    -- on the elapsed clock
    owner TEXT,                      -- the principal that requested it
    key_count INTEGER NOT NULL,
    size_bytes INTEGER NOT NULL      -- of the values of its keys
) STRICT;
CREATE INDEX IF NOT EXISTS leases_by_deadline ON leases(deadline_ms);
CREATE TABLE IF NOT EXISTS lease_totals(
    id INTEGER PRIMARY KEY CHECK (id = 0),
    granted INTEGER NOT NULL,
    revoked INTEGER NOT NULL,
    expired INTEGER NOT NULL,
    last_id INTEGER NOT NULL         -- the newest generated id
) STRICT;
"""


class LeaseRow(NamedTuple):
    """A row of the lease table."""

    id: int
    ttl_ms: int
    deadline_ms: int
    owner: str | None
    key_count: int
    size_bytes: int


class Totals(NamedTuple):
    """The counters of all leases since the cluster was created."""

    granted: int = 0
    revoked: int = 0
    expired: int = 0
    last_id: int = 0

    @property
    def stored(self) -> int:
        return self.granted - self.revoked - self.expired


def find(connection: apsw.Connection, lease_id: int, elapsed_ms: int = -1) -> LeaseRow | None:
    """Return a lease that is alive at `elapsed_ms`; by default, any that is still stored."""
    row = connection.execute(
        "SELECT * FROM leases WHERE id = ? AND deadline_ms > ?", (lease_id, elapsed_ms)
    ).get
    return None if row is None else LeaseRow(*row)


def find_usable(apply: ApplyContext, lease_id: int) -> LeaseRow | None:
    """Return a lease that is alive, and that the current operation's actor may use.

    The client port has checked the owner, but the id may have been granted since then.
    """
    lease = find(apply.connection, lease_id, apply.elapsed_ms)
    return None if lease and apply.own_leases_only and lease.owner != apply.actor else lease


def is_alive(connection: apsw.Connection, lease_id: int, elapsed_ms: int) -> bool:
    return find(connection, lease_id, elapsed_ms) is not None


def totals(connection: apsw.Connection) -> Totals:
    row = connection.execute("SELECT granted, revoked, expired, last_id FROM lease_totals").get
    return Totals(*row or ())


def next_deadline(connection: apsw.Connection) -> int | None:
    """Return when the next lease expires, on the elapsed clock."""
    deadline_ms = connection.execute("SELECT min(deadline_ms) FROM leases").get
    return None if deadline_ms is None else int(deadline_ms)


def is_clock_stale(connection: apsw.Connection, logged_ms: int, now_ms: int) -> bool:
    """Check whether an idle leader should write an entry, only to record the elapsed clock.

    After a restart of all nodes the clock continues from the last entry, which extends each lease
    by the time since then. This bounds the extension to a second, or 1% of the lease's TTL.
    """
    if now_ms - logged_ms < _UNLOGGED_MS:
        return False
    deadline_ms = next_deadline(connection)
    return deadline_ms is not None and 100 * (now_ms - logged_ms) >= deadline_ms - logged_ms


def keys_of(connection: apsw.Connection, lease_id: int) -> list[str]:
    """Return the keys of a lease in order."""
    query = "SELECT key FROM lease_keys WHERE lease = ? ORDER BY key"
    return [key for (key,) in connection.execute(query, (lease_id,))]


def first_key_outside(
    connection: apsw.Connection, lease_id: int, prefixes: list[str]
) -> str | None:
    """Return a lease's first key outside the sorted prefixes. It reads one key per prefix."""
    query = "SELECT min(key) FROM lease_keys WHERE lease = ? AND key >= ?"
    key: str | None = connection.execute(query, (lease_id, "")).get
    for prefix in prefixes:
        if key is not None and key.startswith(prefix):
            end = prefix_range(prefix)[1]
            key = connection.execute(query, (lease_id, end)).get if end else None
    return key


def unknown(lease_id: int) -> Rejection:
    """Return the rejection for a lease that is not alive."""
    detail = f"lease {format_lease_id(lease_id)} has expired, was revoked or never existed"
    return Rejection("unknown_lease", f"{detail}: grant a new one")


def attach_problem(
    apply: ApplyContext, lease_id: int, key_id: int | None, size: int
) -> Rejection | None:
    """Check that a lease is alive and can take a value of this size. A new key has no id."""
    usage = apply.connection.execute(
        "SELECT key_count, size_bytes,"
        " (SELECT size_bytes FROM lease_keys WHERE key_id = ?3 AND lease = ?1)"
        " FROM leases WHERE id = ?1 AND deadline_ms > ?2 AND (?4 IS NULL OR owner = ?4)",
        (lease_id, apply.elapsed_ms, key_id, apply.actor if apply.own_leases_only else None),
    ).get
    if usage is None:
        return unknown(lease_id)
    key_count, size_bytes, replaced = usage
    if replaced is None and key_count >= LEASE_KEYS_MAX:
        limit = f"{LEASE_KEYS_MAX} keys"
    elif size_bytes - (replaced or 0) + size > LEASE_BYTES_MAX:
        limit = f"{LEASE_BYTES_MAX} bytes of values"
    else:
        return None
    return Rejection("limit_exceeded", f"put: a lease has at most {limit}; grant another lease")


def growth_problem(
    apply: ApplyContext, lease_id: int, key_id: int | None, size: int
) -> Rejection | None:
    """Check that a lease can take a new value of one of its keys."""
    if size <= len(str(COUNTER_MIN)):  # a counter may always grow
        return None
    others = apply.connection.execute(
        "SELECT size_bytes - (SELECT size_bytes FROM lease_keys WHERE key_id = ?)"
        " FROM leases WHERE id = ?",
        (key_id, lease_id),
    ).get
    if others + size <= LEASE_BYTES_MAX:
        return None
    return Rejection("limit_exceeded", f"a lease has at most {LEASE_BYTES_MAX} bytes of values")


def key_attached(apply: ApplyContext, key: str, lease_id: int, value: bytes, revision: int) -> None:
    """Count a key toward the limits of its lease."""
    _add_usage(apply.connection, lease_id, 1, len(value))


def key_detached(apply: ApplyContext, key: str, lease_id: int, size: int, reason: str) -> None:
    """Stop counting a key, unless its lease is deleted anyway."""
    if reason not in (REVOKED, EXPIRED):
        _add_usage(apply.connection, lease_id, -1, -size)


def _add_usage(connection: apsw.Connection, lease_id: int, keys: int, size: int) -> None:
    connection.execute(
        "UPDATE leases SET key_count = key_count + ?, size_bytes = size_bytes + ? WHERE id = ?",
        (keys, size, lease_id),
    )
