"""The queue of each lock: who holds it, who waits, and the handover.

A contender is a key `NAME/<hex>` that is attached to the lease with that id. The key-value store
reports every change of a leased key, so it makes no difference how such a key is written or
removed. Only contenders that came through `lock.acquire` have a kind, and only they cause events.

Each step reads the head of one queue, so its cost does not depend on the number of waiters.
"""

import re
from collections import deque
from collections.abc import Iterable
from typing import Final, NamedTuple

import apsw

from cluster.core.machine import kv
from cluster.core.machine.apply_context import ApplyContext
from cluster.features.leases import table as leases
from tremula.events.event import LOCK_ACQUIRED, LOCK_LOST, LOCK_RELEASED
from tremula.limits.keys import INTEGER_MAX, LOCK_VALUE_BYTES_MAX

SCHEMA: Final = """
CREATE TABLE IF NOT EXISTS lock_contenders(
    token INTEGER PRIMARY KEY,       -- the revision of the put that joined the queue
    key TEXT NOT NULL UNIQUE,
    name TEXT NOT NULL,
    lease INTEGER NOT NULL,
    kind TEXT,                       -- lock, semaphore or election; NULL for a plain key
    holders_max INTEGER NOT NULL,
    is_waiting INTEGER NOT NULL,
    actor TEXT,
    value BLOB                       -- for events: NULL if it is large or not captured in full
) STRICT;
CREATE INDEX IF NOT EXISTS lock_queues ON lock_contenders(name, is_waiting, token);
"""

WAITING, HELD, GONE = "waiting", "held", "gone"
RELEASED: Final = "released"
_SELECT: Final = "SELECT * FROM lock_contenders WHERE "
_HEX: Final = re.compile(r"[0-9a-f]{1,16}")
CHANGED_CONTENDERS_MAX: Final = 16_384  # beyond this, all waiters are checked


class LockChanges:
    """The changes that apply reports to this node's waiters. They are not replicated."""

    def __init__(self) -> None:
        # The tokens of contenders whose state has changed. The client port drains it.
        self.contenders: deque[int] = deque(maxlen=CHANGED_CONTENDERS_MAX)
        # The locks last taken from a holder, each with its elapsed time.
        self.broken: deque[tuple[str, int]] = deque(maxlen=CHANGED_CONTENDERS_MAX)


class _Contender(NamedTuple):
    token: int
    key: str
    name: str
    lease: int
    kind: str | None
    holders_max: int
    is_waiting: int
    actor: str | None
    value: bytes | None


def parse_key(key: str) -> tuple[str, int] | None:
    """Return the lock's name and the lease id in a key of the form `NAME/<hex>`."""
    name, _, lease = key.rpartition("/")
    lease_id = int(lease, 16) if name and _HEX.fullmatch(lease) else 0
    return (name, lease_id) if 0 < lease_id <= INTEGER_MAX else None


def key_written(apply: ApplyContext, key: str, lease: int, value: bytes, revision: int) -> None:
    """Queue a key that was just written with a lease, or record its new value."""
    parsed = parse_key(key)
    if parsed is None or parsed[1] != lease:
        return
    captured = (value,) if apply.capture is None else apply.capture.apply(key, (value,))
    is_shown = captured == (value,) and len(value) <= LOCK_VALUE_BYTES_MAX
    apply.execute(
        "INSERT INTO lock_contenders VALUES(?, ?, ?, ?, NULL, 1, 1, ?, ?)"
        " ON CONFLICT(key) DO UPDATE SET value = excluded.value",
        (revision, key, *parsed, apply.actor, value if is_shown else None),
    )
    _promote(apply, parsed[0])


def key_detached(apply: ApplyContext, key: str, lease: int, size: int, reason: str) -> None:
    """Remove a key that was just taken off its lease, and hand its lock over.

    `reason` is `RELEASED`, or that of `hooks.lock.lost`.
    """
    if reason == kv.REATTACHED or parse_key(key) is None:
        return
    row = apply.execute(_SELECT + "key = ?", (key,)).get
    if row is None:
        return
    contender = _Contender(*row)
    apply.execute("DELETE FROM lock_contenders WHERE token = ?", (contender.token,))
    apply.states[LockChanges].contenders.append(contender.token)
    if not contender.is_waiting:
        if reason == RELEASED:
            _emit(apply, LOCK_RELEASED, contender)
        else:
            _emit(apply, LOCK_LOST, contender, reason)
            if reason != leases.EXPIRED and contender.kind is not None:  # It may still run.
                apply.states[LockChanges].broken.append((contender.name, apply.elapsed_ms))
    _promote(apply, contender.name)


def set_kind(apply: ApplyContext, token: int, kind: str, holders_max: int) -> None:
    """Turn the plain key that was just queued into a contender of `lock.acquire`."""
    update = "UPDATE lock_contenders SET kind = ?, holders_max = ? WHERE token = ? RETURNING *"
    contender = _Contender(*apply.execute(update, (kind, holders_max, token)).get)
    if not contender.is_waiting:
        _emit(apply, LOCK_ACQUIRED, contender)
    elif holders_max > 1:
        _promote(apply, contender.name)


def token_of(apply: ApplyContext, key: str) -> int | None:
    """Return the token of a key, or None if it is not a contender."""
    token: int | None = apply.execute("SELECT token FROM lock_contenders WHERE key = ?", (key,)).get
    return token


def limit_of(apply: ApplyContext, name: str) -> int | None:
    """Return the limit of a lock's first contender, or None if it has none."""
    first = _first(apply, name)
    return None if first is None else first.holders_max


def is_available(apply: ApplyContext, name: str, holders_max: int) -> bool:
    """Check whether a new contender would hold the lock at once."""
    return (
        _first(apply, name, is_waiting=True) is None and _count_holders(apply, name) < holders_max
    )


def is_held(apply: ApplyContext, name: str, token: int) -> bool:
    """Check a fencing token. It is stale once its lease has expired, even if its key is stored."""
    query = "SELECT lease FROM lock_contenders WHERE token = ? AND name = ? AND NOT is_waiting"
    lease = apply.execute(query, (token, name)).get
    return lease is not None and leases.is_alive(apply.connection, lease, apply.elapsed_ms)


def state_of(connection: apsw.Connection, key: str, token: int) -> str:
    """Return whether a contender is `WAITING`, `HELD` or `GONE`."""
    query = "SELECT is_waiting FROM lock_contenders WHERE token = ? AND key = ?"
    is_waiting = connection.execute(query, (token, key)).get
    return GONE if is_waiting is None else WAITING if is_waiting else HELD


def count_among(connection: apsw.Connection, keys: Iterable[str]) -> int:
    """Count the keys that are contenders. Hot path."""
    if not count(connection, 1):
        return 0
    query = "SELECT 1 FROM lock_contenders WHERE key = ?"
    return sum(1 for _ in connection.executemany(query, zip(filter(parse_key, keys))))


def count(connection: apsw.Connection, limit: int) -> int:
    """Count the contenders of all locks, up to `limit`."""
    query = "SELECT count(*) FROM (SELECT 1 FROM lock_contenders LIMIT ?)"
    return int(connection.execute(query, (limit,)).get)


def _promote(apply: ApplyContext, name: str) -> None:
    """Give the lock to the first waiters, as far as it has free slots.

    A waiter whose lease has expired is not passed over: the removal of its key is due, and hands
    the lock on. A plain key, whose limit is 1, never shares the lock with a semaphore's holders.
    """
    first = _first(apply, name)
    if first is None or not (first.is_waiting or first.holders_max > 1):
        return
    waiter = first if first.is_waiting else _first(apply, name, is_waiting=True)
    holders = 0 if first.is_waiting or waiter is None else _count_holders(apply, name)
    while (
        waiter is not None
        and holders < waiter.holders_max == first.holders_max
        and leases.is_alive(apply.connection, waiter.lease, apply.elapsed_ms)
    ):
        apply.execute("UPDATE lock_contenders SET is_waiting = 0 WHERE token = ?", (waiter.token,))
        apply.states[LockChanges].contenders.append(waiter.token)
        _emit(apply, LOCK_ACQUIRED, waiter)
        holders += 1
        waiter = _first(apply, name, is_waiting=True) if holders < first.holders_max else None


def _first(apply: ApplyContext, name: str, is_waiting: bool = False) -> _Contender | None:
    """Return the first contender, or the first one that `is_waiting`."""
    row = apply.execute(
        _SELECT + "name = ? AND is_waiting >= ? ORDER BY is_waiting, token LIMIT 1",
        (name, is_waiting),
    ).get
    return None if row is None else _Contender(*row)


def _count_holders(apply: ApplyContext, name: str) -> int:
    query = "SELECT count(*) FROM lock_contenders WHERE name = ? AND is_waiting = 0"
    return int(apply.execute(query, (name,)).get)


def _emit(apply: ApplyContext, topic: int, holder: _Contender, *reason: str) -> None:
    if holder.kind is not None:
        data = (holder.kind, holder.name, holder.token, holder.key, holder.actor, holder.value)
        apply.emit(topic, holder.name, (*data, *reason), apply.meta)
