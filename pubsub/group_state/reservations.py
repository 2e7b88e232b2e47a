"""Reserve what a transaction has read, for a few runs after a conflict (docs/adr/0081).

The transaction of a handler or job *conflicts* if something that it has read changes before it
commits. It then runs again, and on a busy key it could lose every time. A reservation stops the
transactions of newer events from writing the key, so the oldest makes progress. It escalates:

1. The first conflict reserves what has changed.
2. The second reserves everything that was read.
3. The third also delays all other writes (cluster/core/server/write_delays.py), unless the function
   is too slow for them to wait.

A reservation that ends without a commit has only obstructed others. A *cooldown* follows, during
which the same function (the *source*) reserves nothing if it conflicts on that key.

Nothing protects a slow function from plain writes. One such write may be chance, so its reservation
ends with the second run that they spoil.
"""

from collections.abc import Collection, Iterable
from typing import Any, Final, NamedTuple

import apsw

from pubsub.apply import Apply
from tremula.limits.keys import (
    EXPIRED_KEYS_MAX,
    RESERVATION_COOLDOWN_MS_MAX,
    RESERVATION_MS_MAX,
    RESERVED_RANGES_MAX,
    WRITE_DELAY_CONFLICTS,
    WRITE_DELAY_MS_MAX,
)
from tremula.values import read_sets

SINCE: Final = 14  # entry version
SCHEMA: Final = """
CREATE TABLE IF NOT EXISTS reservations(
    is_range INTEGER NOT NULL,
    start TEXT NOT NULL,
    stop TEXT NOT NULL,               -- '' for a key, or for a range without an end
    source TEXT NOT NULL,
    is_slow INTEGER NOT NULL,         -- so that slow events cause no cooldown for quick ones
    revision INTEGER NOT NULL,        -- of the event or job that holds it
    conflicts INTEGER NOT NULL,
    since_ms INTEGER NOT NULL,        -- on the elapsed clock
    until_ms INTEGER NOT NULL,
    delay_until_ms INTEGER NOT NULL,  -- other writes wait until then, or 0
    cooldown_ms INTEGER NOT NULL,     -- follows `until_ms`
    PRIMARY KEY(is_range, start, stop, source, is_slow)
) STRICT, WITHOUT ROWID;
CREATE INDEX IF NOT EXISTS reservations_by_revision ON reservations(revision);
CREATE INDEX IF NOT EXISTS reservations_by_end ON reservations(is_range, until_ms);
CREATE INDEX IF NOT EXISTS reservations_by_delay ON reservations(delay_until_ms);
"""
_ONE: Final = "is_range = ? AND start = ? AND stop = ? AND source = ? AND is_slow = ?"
_HOLDERS: Final = "SELECT revision, source, start, until_ms, delay_until_ms FROM reservations"
_COVERING: Final = (
    f"{_HOLDERS} WHERE is_range = 0 AND start = ?1 AND +until_ms > ?2 UNION ALL"
    f" {_HOLDERS} INDEXED BY reservations_by_end"
    " WHERE is_range = 1 AND until_ms > ?2 AND start <= ?1 AND (stop = '' OR ?1 < stop)"
)
_COOLDOWN_GROWTH: Final = 4


class KeySpan(NamedTuple):
    """A key or a range."""

    is_range: bool
    start: str
    stop: str

    def contains_any(self, keys: Collection[str]) -> bool:
        if not self.is_range:
            return self.start in keys
        return any(read_sets.is_within(key, self.start, self.stop) for key in keys)


class Conflict(NamedTuple):
    """A run of a transaction that could not commit."""

    source: str
    revision: int
    reserve_ms: int
    writable: set[KeySpan]  # what it has read, and has the permission to write
    changed: set[KeySpan]
    first_read: KeySpan | None

    @property
    def run_ms(self) -> int:
        """The duration of its function. This reverses `reservation_ms`."""
        return (self.reserve_ms - read_sets.reservation_ms(0)) // 2

    @property
    def is_slow(self) -> bool:
        """Whether its function takes longer than other writes can wait."""
        return self.run_ms > WRITE_DELAY_MS_MAX


class Holder(NamedTuple):
    """A transaction that has reserved a key."""

    revision: int
    source: str
    start: str  # of the reserved key or range
    until_ms: int
    delay_until_ms: int


class _Row(NamedTuple):
    revision: int
    conflicts: int
    since_ms: int
    until_ms: int
    delay_until_ms: int
    cooldown_ms: int


def holders(connection: apsw.Connection, key: str, now_ms: int) -> list[Holder]:
    """Return the transactions that have reserved a key, in any order."""
    return [*map(Holder._make, connection.execute(_COVERING, (key, now_ms)))]


def last_delay_ms(connection: apsw.Connection) -> int:
    """Return until when the writes to any key wait, on the elapsed clock, or 0. Hot path."""
    return int(connection.execute("SELECT max(delay_until_ms) FROM reservations").get or 0)


def reserve(apply: Apply, conflict: Conflict) -> bool:
    """Protect the next run of a transaction. Return False if no reservation can help it now.

    The function's earlier reservations divide the spans (keys and ranges) into sets: `cooling`
    spans are in their cooldown, `taken` spans belong to an older event, and `held` spans belong to
    this event. The held spans show which stage of the escalation it has reached.
    """
    now_ms, changed = apply.elapsed_ms, conflict.changed
    rows = _load(apply, conflict)
    active = {span: row for span, row in rows.items() if row.until_ms > now_ms}
    ended = {span: row for span, row in rows.items() if span not in active}
    cooling = {span for span, row in ended.items() if now_ms < row.until_ms + row.cooldown_ms}
    taken = {span for span, row in active.items() if row.revision < conflict.revision}
    held = {span for span, row in active.items() if row.revision == conflict.revision}
    available = conflict.writable - cooling - taken
    # A reservation is useless unless it covers everything that has caused the conflict.
    if not changed <= available:
        _delete(apply, conflict, held)
        return changed - available <= taken  # its turn follows that of an older event
    # This is the first conflict. If some changed keys were reserved before, reserve only those, so
    # that no others are blocked until a reservation has worked on the busy ones.
    if not held:
        _forget_old(apply)
        _store(apply, conflict, changed.intersection(rows) or changed, rows, conflicts=1)
        return True
    last = max(rows[span] for span in held)
    if now_ms < last.delay_until_ms:
        return True  # a delay is never extended, so all nodes end it together
    if conflict.is_slow and now_ms - last.since_ms < conflict.run_ms:
        return True  # a parallel step, which began before the reservation
    spoiled = held & changed if conflict.is_slow else set()
    is_spoiled_again = any(rows[span].cooldown_ms for span in spoiled)
    has_failed = is_spoiled_again or last.conflicts >= WRITE_DELAY_CONFLICTS
    if has_failed:  # the last stage has not helped: end the reservation, which starts its cooldown
        lost = held & changed or held
        _delete(apply, conflict, held - lost)
        ends = [(now_ms, *key) for key in _primary_keys(conflict, lost)]
        apply.connection.executemany(f"UPDATE reservations SET until_ms = ? WHERE {_ONE}", ends)
        return False
    _store(apply, conflict, held if spoiled else available, rows, conflicts=last.conflicts + 1)
    return True


def release(apply: Apply, source: str, revisions: Iterable[int], after_ms: int = 0) -> list[str]:
    """End the reservations of these events, and return the start of each.

    This also ends the cooldowns that they have caused, unless those began by `after_ms`.
    """
    rows = apply.connection.executemany(
        "DELETE FROM reservations WHERE revision = ? AND source = ? AND until_ms > ?"
        " RETURNING start",
        [(revision, source, after_ms) for revision in revisions],
    )
    return [start for (start,) in rows]


def clear(apply: Apply) -> None:
    """Forget all reservations. The bounds of a range may contain a value that is being erased."""
    apply.connection.execute("DELETE FROM reservations")


def _primary_keys(conflict: Conflict, spans: Iterable[KeySpan]) -> list[tuple[Any, ...]]:
    return [(*span, conflict.source, conflict.is_slow) for span in sorted(spans)]


def _load(apply: Apply, conflict: Conflict) -> dict[KeySpan, _Row]:
    keys = _primary_keys(conflict, conflict.writable)
    found = apply.connection.executemany(f"SELECT * FROM reservations WHERE {_ONE}", keys)
    return {KeySpan._make(row[:3]): _Row._make(row[5:]) for row in found}


def _delete(apply: Apply, conflict: Conflict, spans: set[KeySpan]) -> None:
    keys = _primary_keys(conflict, spans)
    apply.connection.executemany(f"DELETE FROM reservations WHERE {_ONE}", keys)


def _store(
    apply: Apply,
    conflict: Conflict,
    spans: set[KeySpan],
    rows: dict[KeySpan, _Row],
    *,
    conflicts: int,
) -> None:
    """Reserve `spans`. `rows` are their earlier reservations."""
    execute, now_ms = apply.connection.execute, apply.elapsed_ms
    until_ms = now_ms + conflict.reserve_ms
    delay_until_ms = 0
    if conflicts >= WRITE_DELAY_CONFLICTS and not conflict.is_slow:
        delay_until_ms = min(until_ms, now_ms + WRITE_DELAY_MS_MAX)
    query = "SELECT count(*) FROM reservations WHERE is_range = 1 AND until_ms > ?"
    ranges = execute(query, (now_ms,)).get if any(span.is_range for span in spans) else 0
    for span in sorted(spans):
        previous = rows.get(span)
        if span.is_range and (previous is None or previous.until_ms <= now_ms):
            if ranges >= RESERVED_RANGES_MAX:
                continue
            ranges += 1
        cooldown_ms = _cooldown_ms(conflict, span, previous, now_ms)
        row = _Row(conflict.revision, conflicts, now_ms, until_ms, delay_until_ms, cooldown_ms)
        execute(
            "INSERT OR REPLACE INTO reservations VALUES(?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)",
            (*span, conflict.source, conflict.is_slow, *row),
        )


def _cooldown_ms(conflict: Conflict, span: KeySpan, previous: _Row | None, now_ms: int) -> int:
    """Return the cooldown that follows if a reservation fails. It grows with each failure.

    A slow function has none until the span has spoiled a run, or was reserved in vain.
    """
    first_ms = _COOLDOWN_GROWTH * conflict.reserve_ms
    if previous is None:
        return 0 if conflict.is_slow else first_ms
    if previous.until_ms <= now_ms:
        longer_ms = _COOLDOWN_GROWTH * previous.cooldown_ms
        return min(longer_ms or first_ms, RESERVATION_COOLDOWN_MS_MAX)
    if previous.revision == conflict.revision and span in conflict.changed:
        return previous.cooldown_ms or first_ms
    return previous.cooldown_ms


def _forget_old(apply: Apply) -> None:
    key = "is_range, start, stop, source, is_slow"
    apply.connection.execute(
        f"DELETE FROM reservations WHERE ({key}) IN (SELECT {key} FROM reservations"
        " WHERE is_range IN (0, 1) AND until_ms < ?"
        " ORDER BY is_range, until_ms, start, stop, source, is_slow LIMIT ?)",
        (apply.elapsed_ms - RESERVATION_COOLDOWN_MS_MAX - RESERVATION_MS_MAX, EXPIRED_KEYS_MAX),
    )
