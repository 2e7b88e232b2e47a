"""Validate a transaction, and keep track of those that have conflicted (docs/adr/0101).

A handler or job that reads the store is an optimistic transaction. Its effects begin with a *check*
of what it has read. If any of that has changed, the transaction *conflicts* and runs again. It is
identified by the revision of its event or job, and by its *source*, which names the function.

A *contender* is a transaction that has conflicted and has not committed since. So that it does not
starve, it reserves the keys and ranges (*spans*) that it needs, and newer transactions may not
write those (`reservations`). If no reservation can help, a job pauses between its runs instead.
"""

from collections.abc import Iterable, Sequence
from typing import Any, Final, NamedTuple

import apsw

from pubsub.apply import Apply
from pubsub.group_state import released_reservations, reservations
from pubsub.group_state.reservations import Conflict, KeySpan
from tremula.events import sources
from tremula.jobs.states import RUNNING
from tremula.limits.keys import RESERVATION_COOLDOWN_MS_MAX, RESERVATION_MS_MAX
from tremula.values import read_sets
from tremula.values.rejection import Rejection

SCHEMA: Final = """
CREATE TABLE IF NOT EXISTS contenders(
    revision INTEGER NOT NULL,  -- of an event or job that has conflicted, and not committed since
    source TEXT NOT NULL,
    conflicts INTEGER NOT NULL,
    first_ms INTEGER NOT NULL,  -- on the elapsed clock
    last_ms INTEGER NOT NULL,
    pause_ms INTEGER NOT NULL,  -- before a job or step runs again; 0 if a reservation may help it
    until_ms INTEGER NOT NULL,  -- without a further conflict, it is forgotten then
    PRIMARY KEY(revision, source)
) STRICT, WITHOUT ROWID;
CREATE INDEX IF NOT EXISTS contenders_by_end ON contenders(until_ms);
CREATE INDEX IF NOT EXISTS contenders_paused ON contenders(source) WHERE pause_ms > 0;
"""
_TURN_DELAY_MS: Final = 50  # before a job runs again, unless this is its first conflict
_SEPARATE_RANGES_MAX: Final = 8  # each check of a range may have to skip many expired keys
_OVERDUE_MS: Final = 5_000  # a run that is this much later than usual has ended in another way


class Starving(NamedTuple):
    """A transaction that keeps conflicting."""

    source: str
    revision: int
    conflicts: int
    age_ms: int
    is_job: bool


def validate(apply: Apply, events: Sequence[int], check: Any, writes: Any) -> Rejection | None:
    """Reject a transaction whose reads have changed, or whose writes are reserved. Hot path.

    `events` are the revisions that the transaction handles. `check` is `[operation, [reads,
    reserve_ms, positions of read-only keys]]`, of which the last two are optional. A conflict makes
    the transaction a contender. Otherwise its reservations end, and so do those of the newer
    transactions whose keys it writes.
    """
    if apply.version < reservations.SINCE:
        return released_reservations.validate(apply, events, check, writes)
    revision = min(events)  # a batch that runs again may have newer events
    is_contended = _has_contenders(apply)
    overtaken: set[reservations.Holder] = set()
    if is_contended:
        for key in read_sets.written_keys(writes) or ():
            for holder in reservations.holders(apply.connection, key, apply.elapsed_ms):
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
        reservations.release(apply, source, events)
        for holder in sorted(overtaken):  # losing to an older transaction causes no cooldown
            reservations.release(apply, holder.source, [holder.revision])
    return result


def pause_ms(apply: Apply, revision: int) -> int:
    """Return how long a job or step that has just conflicted leaves its slot to others, or 0."""
    query = "SELECT max(pause_ms) FROM contenders WHERE revision = ? AND last_ms = ?"
    return int(apply.connection.execute(query, (revision, apply.elapsed_ms)).get or 0)


def rerun_delay_ms(apply: Apply, revision: int, code: str) -> int:
    """Return when a job runs again whose transaction was just rejected with this code."""
    if code != read_sets.CONFLICT:
        return _TURN_DELAY_MS
    if apply.version < reservations.SINCE:
        is_first = released_reservations.is_first_conflict(apply, revision)
    else:
        query = "SELECT 1 FROM reservations WHERE revision = ? AND conflicts = 1 AND since_ms = ?"
        is_first = bool(apply.connection.execute(query, (revision, apply.elapsed_ms)).get)
    return pause_ms(apply, revision) or (0 if is_first else _TURN_DELAY_MS)


def starving(connection: apsw.Connection, now_ms: int, age_ms_min: int) -> list[Starving]:
    """Return the transactions that have conflicted repeatedly for this long, the oldest first."""
    rows = connection.execute(
        "SELECT source, revision, conflicts, ?1 - first_ms, id IS NOT NULL"
        " FROM contenders LEFT JOIN (SELECT id, state FROM jobs) ON id = revision"
        " WHERE conflicts > 1 AND first_ms <= ?1 - ?2 AND (id IS NULL OR state <= ?3)"
        # Omit those whose next conflict is overdue, judging by twice their mean interval.
        " AND ?1 < last_ms + pause_ms + 2 * (last_ms - first_ms) / (conflicts - 1) + ?4"
        " ORDER BY revision, source",
        (now_ms, age_ms_min, RUNNING, _OVERDUE_MS),
    )
    return [*map(Starving._make, rows)]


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
    _record(apply, conflict, is_protected=reservations.reserve(apply, conflict))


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
