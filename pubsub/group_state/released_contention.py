"""Transactions as Raft entries of version 14 validate them. Newer ones use `contention`.

Do not change this code: those entries must give the same state as when they were written.

It shares the tables of `contention` and `reservations`, and the queries for a job's delay. There
are no conflict queues, and a slow function's reservation ends with the first change of its key.
"""

from collections.abc import Iterable, Sequence
from typing import Any, Final, NamedTuple

import apsw

from pubsub.apply import Apply
from tremula.events import sources
from tremula.limits.keys import (
    EXPIRED_KEYS_MAX,
    RESERVATION_COOLDOWN_MS_MAX,
    RESERVATION_MS_MAX,
    RESERVED_RANGES_MAX,
    WRITE_DELAY_CONFLICTS,
    WRITE_DELAY_MS_MAX,
)
from tremula.values import read_sets
from tremula.values.rejection import Rejection

_TURN_DELAY_MS: Final = 50  # before a job runs again, unless this is its first conflict
_SEPARATE_RANGES_MAX: Final = 8  # each check of a range may have to skip many expired keys
_ONE: Final = "is_range = ? AND start = ? AND stop = ? AND source = ? AND is_slow = ?"
_COVERING: Final = (
    "SELECT revision, source, delay_until_ms FROM reservations"
    " WHERE is_range = 0 AND start = ?1 AND +until_ms > ?2 UNION ALL"
    " SELECT revision, source, delay_until_ms FROM reservations INDEXED BY reservations_by_end"
    " WHERE is_range = 1 AND until_ms > ?2 AND start <= ?1 AND (stop = '' OR ?1 < stop)"
)
_COOLDOWN_GROWTH: Final = 4


class KeySpan(NamedTuple):
    """A key or a range."""

    is_range: bool
    start: str
    stop: str


class Conflict(NamedTuple):
    """A run of a transaction that could not commit."""

    source: str
    revision: int
    reserve_ms: int
    writable: set[KeySpan]  # what it has read, and has the permission to write
    changed: set[KeySpan]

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
    delay_until_ms: int


class _Row(NamedTuple):
    revision: int
    conflicts: int
    since_ms: int
    until_ms: int
    delay_until_ms: int
    cooldown_ms: int


def validate(apply: Apply, events: Sequence[int], check: Any, writes: Any) -> Rejection | None:
    """Reject a transaction whose reads have changed, or whose writes are reserved. Hot path.

    `events` are the revisions that the transaction handles. `check` is `[operation, [reads,
    reserve_ms, positions of read-only keys]]`, of which the last two are optional. A conflict makes
    the transaction a contender. Otherwise its reservations end, and so do those of the newer
    transactions whose keys it writes.
    """
    revision = min(events)  # a batch that runs again may have newer events
    is_contended = _has_contenders(apply)
    overtaken: set[Holder] = set()
    if is_contended:
        for key in read_sets.written_keys(writes) or ():
            for holder in _holders(apply.connection, key, apply.elapsed_ms):
                if holder.revision < revision:
                    detail = f'the key "{key}" is reserved for an older transaction'
                    return Rejection(read_sets.RESERVED, detail)
                overtaken.add(holder)
    result: Rejection | None = apply.run(*check)
    if result is not None and result.code == read_sets.CONFLICT:
        _on_conflict(apply, revision, *check[1])
    elif is_contended:
        source = _source(apply)
        query = "DELETE FROM contenders WHERE revision = ? AND source = ?"
        apply.connection.executemany(query, [(each, source) for each in events])
        _release(apply, source, events)
        for holder in sorted(overtaken):  # losing to an older transaction causes no cooldown
            _release(apply, holder.source, [holder.revision])
    return result


def _source(apply: Apply) -> str:
    return sources.in_meta(apply.meta) or ""


def _has_contenders(apply: Apply) -> bool:
    """Return whether there may be contenders, and delete the expired ones. Hot path.

    Without contenders there are no active reservations either.
    """
    execute = apply.connection.execute
    until_ms = execute("SELECT min(until_ms) FROM contenders").get
    if until_ms is not None and until_ms <= apply.elapsed_ms:
        execute("DELETE FROM contenders WHERE until_ms <= ?", (apply.elapsed_ms,))
    return until_ms is not None


def _on_conflict(
    apply: Apply,
    revision: int,
    reads: Sequence[read_sets.Read],
    reserve_ms: int | None = None,
    read_only: Iterable[int] | None = None,
) -> None:
    """Reserve the reads for `reserve_ms`, except those at the positions in `read_only`."""
    if not reserve_ms:
        return
    spans = [*map(_span_of, reads)]
    unwritable = set(read_only or ())
    distinct = dict(zip(spans, reads, strict=True))
    conflict = Conflict(
        source=_source(apply),
        revision=revision,
        reserve_ms=min(reserve_ms, RESERVATION_MS_MAX),
        writable={span for at, span in enumerate(spans) if at not in unwritable},
        changed=_changed(apply, distinct) or set(spans),
    )
    _record(apply, conflict, is_protected=_reserve(apply, conflict))


def _changed(apply: Apply, reads: dict[KeySpan, read_sets.Read]) -> set[KeySpan]:
    """Find out which reads have changed, by checking them separately."""
    if len(reads) == 1:
        return set(reads)
    ranges = [span for span in reads if span.is_range]
    parts = [[span] for span in reads if not span.is_range]
    parts += [[span] for span in ranges] if len(ranges) <= _SEPARATE_RANGES_MAX else [ranges]
    changed: set[KeySpan] = set()
    for part in parts:
        if apply.run(read_sets.CHECK, [[reads[span] for span in part]]):
            changed.update(part)
    return changed


def _span_of(read: read_sets.Read) -> KeySpan:
    start, end = read_sets.bounds(read)
    return KeySpan(end is not None, start, end or "")


def _record(apply: Apply, conflict: Conflict, *, is_protected: bool) -> None:
    """Count a contender's conflict, and store its pause. A protected one needs no pause."""
    execute, now_ms = apply.connection.execute, apply.elapsed_ms
    key = (conflict.revision, conflict.source)
    query = "DELETE FROM contenders WHERE revision = ? AND source = ? RETURNING conflicts, first_ms"
    conflicts, first_ms = execute(query, key).get or (0, now_ms)
    pause = 0
    # The pause grows with the number of the function's paused jobs, so that together they occupy
    # one worker slot for less than half of the time.
    if conflicts and not is_protected:
        query = "SELECT count(*) FROM contenders WHERE source = ? AND pause_ms > 0"
        paused = 1 + execute(query, (conflict.source,)).get
        run_ms = max(conflict.run_ms, _TURN_DELAY_MS)
        pause = min(2 * paused * run_ms, RESERVATION_COOLDOWN_MS_MAX)
    until_ms = now_ms + pause + max(RESERVATION_MS_MAX, 20 * conflict.reserve_ms)
    row = (*key, conflicts + 1, first_ms, now_ms, pause, until_ms)
    execute("INSERT INTO contenders VALUES(?, ?, ?, ?, ?, ?, ?)", row)


def _holders(connection: apsw.Connection, key: str, now_ms: int) -> list[Holder]:
    """Return the transactions that have reserved a key, in any order."""
    return [*map(Holder._make, connection.execute(_COVERING, (key, now_ms)))]


def _reserve(apply: Apply, conflict: Conflict) -> bool:
    """Protect the next run of a transaction. Return False if no reservation can help it now.

    The function's earlier reservations divide the spans (keys and ranges) into sets: `cooling`
    spans are in their cooldown, `taken` spans belong to an older event, and `held` spans belong to
    this event. The held spans show which stage of the escalation it has reached.
    """
    now_ms, changed = apply.elapsed_ms, conflict.changed
    _forget_old(apply)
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
        _store(apply, conflict, changed.intersection(rows) or changed, rows, conflicts=1)
        return True
    last = max(rows[span] for span in held)
    if conflict.is_slow:
        if now_ms - last.since_ms < conflict.run_ms:
            return True  # a parallel step, which began before the reservation
        has_failed = last.conflicts > 1 or not held.isdisjoint(changed)
    else:
        if now_ms < last.delay_until_ms:
            return True  # a delay is never extended, so all nodes end it together
        has_failed = last.delay_until_ms > 0
    if has_failed:  # the last stage has not helped: end the reservation, which starts its cooldown
        lost = held & changed or held
        _delete(apply, conflict, held - lost)
        ends = [(now_ms, *key) for key in _primary_keys(conflict, lost)]
        apply.connection.executemany(f"UPDATE reservations SET until_ms = ? WHERE {_ONE}", ends)
        return False
    _store(apply, conflict, available, rows, conflicts=last.conflicts + 1)
    return True


def _release(apply: Apply, source: str, revisions: Iterable[int]) -> None:
    """End the reservations of these events, and the cooldowns that they have caused."""
    query = "DELETE FROM reservations WHERE revision = ? AND source = ?"
    apply.connection.executemany(query, [(revision, source) for revision in revisions])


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
    """Reserve `spans`. `rows` are their earlier reservations.

    A span whose last reservation ended without a commit gets a longer cooldown than before.
    """
    execute, now_ms = apply.connection.execute, apply.elapsed_ms
    until_ms = now_ms + conflict.reserve_ms
    delay_until_ms = 0
    if conflicts >= WRITE_DELAY_CONFLICTS:
        delay_until_ms = min(until_ms, now_ms + WRITE_DELAY_MS_MAX)
    query = "SELECT count(*) FROM reservations WHERE is_range = 1 AND until_ms > ?"
    ranges = execute(query, (now_ms,)).get
    for span in sorted(spans):
        previous = rows.get(span)
        if previous is not None and previous.until_ms > now_ms:
            cooldown_ms = previous.cooldown_ms
        elif span.is_range and ranges >= RESERVED_RANGES_MAX:
            continue
        else:
            ranges += span.is_range
            shorter_ms = conflict.reserve_ms if previous is None else previous.cooldown_ms
            cooldown_ms = min(_COOLDOWN_GROWTH * shorter_ms, RESERVATION_COOLDOWN_MS_MAX)
        row = _Row(conflict.revision, conflicts, now_ms, until_ms, delay_until_ms, cooldown_ms)
        execute(
            "INSERT OR REPLACE INTO reservations VALUES(?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)",
            (*span, conflict.source, conflict.is_slow, *row),
        )


def _forget_old(apply: Apply) -> None:
    key = "is_range, start, stop, source, is_slow"
    apply.connection.execute(
        f"DELETE FROM reservations WHERE ({key}) IN (SELECT {key} FROM reservations"
        " WHERE is_range IN (0, 1) AND until_ms < ?"
        " ORDER BY is_range, until_ms, start, stop, source, is_slow LIMIT ?)",
        (apply.elapsed_ms - RESERVATION_COOLDOWN_MS_MAX - RESERVATION_MS_MAX, EXPIRED_KEYS_MAX),
    )
