"""Present `etcd.txn` to veto rules as a native put or delete for each key that it may change.

Veto rules can refuse a write. A node evaluates them before it proposes the request, and attaches
the result (the *verdict*) with the revisions of the keys that it has read. Here the state decides
which keys a range delete removes, and which value or expiry a put keeps. `inputs` lists those
dependencies, so that apply can reject a verdict that is out of date.

A part is `["put", key, value, lease, prev_kv]`, where a nil value or lease keeps the stored one, or
`["delete", key, end, prev_kv]`, where an empty end means one key.
"""

from collections.abc import Iterator
from typing import Any, Final, NamedTuple

import apsw

from cluster.core.machine.key_history import keys
from cluster.features.etcd import items, ranges
from cluster.features.etcd.items import END, KEY, LEASE, VALUE
from hooks.vetoes.rule import Operation, Rule
from pubsub.wall_clock import OFFSET
from tremula.errors import LimitExceeded
from tremula.limits.keys import ETCD_DELETED_KEYS_MAX, ETCD_TXN_BYTES_MAX

ANY_NEW_KEY: Final = ""
"""Among a verdict's keys, it voids the verdict if a deleted range or lease gets a new key."""


class KeptExpiry(NamedTuple):
    """In the place of a put's TTL: the key keeps its time of expiry."""

    wall_ms: int


def changes(args: list[Any], connection: apsw.Connection) -> Iterator[tuple[str, Any, Any]]:
    """Yield the name and the native arguments of each change, and the item that makes it."""
    keys_left, bytes_left = ETCD_DELETED_KEYS_MAX, ETCD_TXN_BYTES_MAX
    for kind, part in items.parts(args):
        if kind == items.DELETE and part[END]:
            found = connection.execute(
                f"SELECT key FROM kv WHERE {keys.condition(part[KEY], part[END])} LIMIT :limit",
                {**keys.bindings(part[KEY], part[END]), "limit": keys_left + 1},
            ).fetchall()
            if (keys_left := keys_left - len(found)) < 0:
                limit = ETCD_DELETED_KEYS_MAX
                raise LimitExceeded("etcd_deleted_keys_max", limit - keys_left, limit)
            yield from ((kind, [name], []) for (name,) in found)
        elif kind == items.DELETE and (name := keys.as_text(part[KEY])):
            yield kind, [name], part
        elif kind == items.PUT and (name := keys.as_text(part[KEY])):
            _, key, value, lease, _ = part
            expiry = None
            if value is None or lease is None:
                if (stored := ranges.get(connection, key)) is None:
                    continue  # apply rejects it
                if (bytes_left := bytes_left - len(stored.value)) < 0:
                    limit = ETCD_TXN_BYTES_MAX
                    raise LimitExceeded("etcd_txn_bytes_max", limit - bytes_left, limit)
                value = stored.value if value is None else value
                if lease is None:
                    lease, expiry = stored.lease, _kept_expiry(connection, name)
            # The arguments of a native put: [key, value, ttl_ms, expected_revision, lease].
            yield kind, [name, value, expiry, None, lease or None], part


def _kept_expiry(connection: apsw.Connection, key: str) -> KeptExpiry | None:
    wall_ms = connection.execute(f"SELECT expires_ms + {OFFSET} FROM kv WHERE key = ?", (key,)).get
    return None if wall_ms is None else KeptExpiry(wall_ms)


def inputs(args: list[Any]) -> Iterator[str]:
    """Yield the keys whose state `changes` reads, and `ANY_NEW_KEY` if it reads a range."""
    for kind, part in items.parts(args):
        if kind == items.DELETE and part[END]:
            yield ANY_NEW_KEY
        elif (
            kind == items.PUT
            and None in (part[VALUE], part[LEASE])
            and (name := keys.as_text(part[KEY]))
        ):
            yield name


def has_new_key(
    connection: apsw.Connection, rules: tuple[Rule, ...], args: list[Any], revision: int
) -> bool:
    """Check whether a rule guards a key of a deleted range that was created after a revision."""
    guarded = tuple(rule.keys or "" for rule in rules if Operation.DELETE in rule.operations)
    rows_left = 2 * ETCD_DELETED_KEYS_MAX
    for kind, part in items.parts(args) if guarded else ():
        if kind == items.DELETE and part[END]:
            rows: list[Any] = connection.execute(
                "SELECT iif(create_revision > :revision, key, NULL) FROM kv"
                f" WHERE {keys.condition(part[KEY], part[END])} ORDER BY key LIMIT :limit",
                {**keys.bindings(part[KEY], part[END]), "revision": revision, "limit": rows_left},
            ).fetchall()
            rows_left -= len(rows)
            if not rows_left or any(key and key.startswith(guarded) for (key,) in rows):
                return True
    return False
