"""Validate a transaction, and keep track of those that have conflicted (docs/adr/0081).

A handler or job that reads the store is an optimistic transaction. Its effects begin with a *check*
of what it has read. If any of that has changed, the transaction *conflicts* and runs again. It is
identified by the revision of its event or job, and by its *source*, which names the function.

A *contender* is a transaction that has conflicted and has not committed since. So that it does not
starve, it reserves the keys and ranges (*spans*) that it needs, and newer transactions may not
write those (`reservations`). Jobs and steps that write the same key take turns (`conflict_queues`).
If no reservation can help, they pause between their runs instead.
"""

from collections.abc import Iterable, Iterator, Sequence
from typing import Any, Final, NamedTuple

import apsw

from pubsub.apply import Apply
from pubsub.group_state import (
    conflict_queues,
    released_contention,
    released_reservations,
    reservations,
)
from pubsub.group_state.conflict_queues import Member
from pubsub.group_state.reservations import Conflict, Holder, KeySpan
from tremula.events import sources
from tremula.jobs.states import RUNNING
from tremula.limits.keys import RESERVATION_COOLDOWN_MS_MAX, RESERVATION_MS_MAX
from tremula.values import read_sets
from tremula.values.arguments import is_count
from tremula.values.rejection import Rejection

SINCE: Final = 15  # entry version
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
_RERUN_DELAY_MS: Final = 50  # before a job runs again, unless this is its first conflict
_SEPARATE_RANGES_MAX: Final = 8  # each check of a range may have to skip many expired keys
_OVERDUE_MS: Final = 5_000  # a run that is this much later than usual has ended in another way
_HAS_RESERVATIONS: Final = (
    "EXISTS(SELECT 1 FROM reservations WHERE is_range = 0 AND until_ms > ?1)"
    " OR EXISTS(SELECT 1 FROM reservations WHERE is_range = 1 AND until_ms > ?1)"
)


class Starving(NamedTuple):
    """A transaction that keeps conflicting."""

    source: str
    revision: int
    conflicts: int
    age_ms: int
    is_job: bool


def is_absent(apply: Apply) -> bool:
    """Return whether there is no contender and no reservation. Only a conflict adds one."""
    if apply.version < SINCE:
        return False
    query = f"SELECT EXISTS(SELECT 1 FROM contenders) OR {_HAS_RESERVATIONS}"
    return not apply.connection.execute(query, (apply.elapsed_ms,)).get


def validate(
    apply: Apply,
    events: Sequence[int],
    check: Any,
    writes: Any,
    member: Member | None,
    is_uncontended: bool,
) -> Rejection | None:
    """Reject a transaction whose reads have changed, or whose writes are reserved. Hot path.

    `events` are the revisions that the transaction handles. `check` is `[operation, [reads,
    reserve_ms, positions of read-only keys]]`, of which the last two are optional. `member` is
    given for a job or a step. Unless the transaction loses, its reservations end, and so do those
    of the newer transactions whose keys it writes. `is_uncontended` says that `is_absent` holds.
    """
    if apply.version < SINCE:
        return _released_validate(apply, events, check, writes)
    _, check_args = check
    revision = min(events)  # a batch that runs again may have newer events
    has_reservations, is_contender = (False, False) if is_uncontended else _look_up(apply, events)
    overtaken: set[tuple[int, str]] = set()
    if has_reservations:
        for key in read_sets.written_keys(writes) or ():
            for holder in sorted(reservations.holders(apply.connection, key, apply.elapsed_ms)):
                if holder.revision < revision or (
                    member and conflict_queues.has_turn_before(apply, holder.revision, member)
                ):
                    if member is not None:
                        _wait_for(apply, member, key, holder, check_args)
                    detail = f'the key "{key}" is reserved for an older transaction'
                    return Rejection(read_sets.RESERVED, detail)
                overtaken.add((holder.revision, holder.source))
    result: Rejection | None = apply.run(*check)
    if result is not None and result.code == read_sets.CONFLICT:
        _on_conflict(apply, _describe_conflict(apply, revision, *check_args), writes, member)
        return result
    if is_contender:
        source = _source(apply)
        _forget(apply, source, events)
        overtaken.discard((revision, source))
    for newer, source in sorted(overtaken):  # losing to an older transaction causes no cooldown
        conflict_queues.on_released(apply, reservations.release(apply, source, [newer]))
    if member is not None and result is None:
        reads, *_ = check_args
        conflict_queues.leave(apply, member, _updated(map(_span_of, reads), writes))
    return result


def withdraw(apply: Apply, member: Member) -> None:
    """Let no others wait for a job or step whose run has ended without a transaction."""
    source = conflict_queues.leave(apply, member, updated=())
    if source is not None:
        _forget(apply, source, [member.job])


def pause_ms(apply: Apply, revision: int) -> int:
    """Return how long a job or step that has just conflicted leaves its slot to others, or 0."""
    query = "SELECT max(pause_ms) FROM contenders WHERE revision = ? AND last_ms = ?"
    return int(apply.connection.execute(query, (revision, apply.elapsed_ms)).get or 0)


def rerun_delay_ms(apply: Apply, revision: int, code: str) -> int:
    """Return when a job runs again whose transaction was just rejected with this code."""
    if code != read_sets.CONFLICT:
        return _RERUN_DELAY_MS
    is_first = _is_first_conflict(apply, revision)
    return pause_ms(apply, revision) or (0 if is_first else _RERUN_DELAY_MS)


def _is_first_conflict(apply: Apply, revision: int) -> bool:
    if apply.version < reservations.SINCE:
        return released_reservations.is_first_conflict(apply, revision)
    query = "SELECT 1 FROM reservations WHERE revision = ? AND conflicts = 1 AND since_ms = ?"
    return bool(apply.connection.execute(query, (revision, apply.elapsed_ms)).get)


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


def _look_up(apply: Apply, events: Sequence[int]) -> tuple[bool, bool]:
    """Return whether anything is reserved, and whether these events may be contenders. Hot path.

    This also deletes the expired contenders.
    """
    execute = apply.connection.execute
    until_ms, has_reservations, is_contender = execute(
        f"SELECT (SELECT min(until_ms) FROM contenders), {_HAS_RESERVATIONS},"
        " EXISTS(SELECT 1 FROM contenders WHERE revision BETWEEN ?2 AND ?3)",
        (apply.elapsed_ms, min(events), max(events)),
    ).get
    if until_ms is not None and until_ms <= apply.elapsed_ms:
        execute("DELETE FROM contenders WHERE until_ms <= ?", (apply.elapsed_ms,))
    return has_reservations, is_contender


def _forget(apply: Apply, source: str, events: Sequence[int]) -> None:
    """Delete a contender with its reservations and cooldowns."""
    query = "DELETE FROM contenders WHERE revision = ? AND source = ?"
    apply.connection.executemany(query, [(each, source) for each in events])
    conflict_queues.on_released(apply, reservations.release(apply, source, events))


def _on_conflict(apply: Apply, conflict: Conflict, writes: Any, member: Member | None) -> None:
    """Let a loser wait behind an older one, or else protect its next run as far as possible."""
    key = min(_updated(conflict.changed, writes), default=None)
    if member is not None and key is not None and _join(apply, member, key, conflict):
        return
    is_paused = False
    if conflict.reserve_ms:
        is_protected = reservations.reserve(apply, conflict)
        is_paused = _record(apply, conflict, is_protected=is_protected) > 0
        if not is_protected:
            conflict_queues.on_released(apply, (span.start for span in conflict.writable))
    if member is not None and (key is None or is_paused):
        conflict_queues.leave(apply, member)


def _wait_for(apply: Apply, member: Member, key: str, holder: Holder, check: Sequence[Any]) -> None:
    """Queue a job or step behind a reservation. The arguments of its check are not validated."""
    padded: list[Any] = [*check, None, None]
    reads, requested_ms, *_ = padded
    reserve_ms = min(requested_ms, RESERVATION_MS_MAX) if is_count(requested_ms) else 0
    spans = [*map(_span_of, reads)] if read_sets.are_reads(reads) else []
    reserved = {span for span in spans if span.contains_any([key])}
    conflict = Conflict(_source(apply), member.job, reserve_ms, set(), reserved, _first_read(spans))
    _join(apply, member, holder.start, conflict, blocked_ms=holder.until_ms - apply.elapsed_ms)


def _join(apply: Apply, member: Member, key: str, conflict: Conflict, blocked_ms: int = 0) -> bool:
    """Join a key's conflict queue, and return whether to wait. A waiting member holds no keys."""
    queue = conflict_queues.queue_for(apply, member, key, is_slow=conflict.is_slow)
    must_wait = conflict_queues.join(apply, queue, member, conflict, blocked_ms)
    if must_wait:
        keys = set(reservations.release(apply, conflict.source, [member.job], apply.elapsed_ms))
        conflict_queues.on_released(apply, keys - {key})
    return must_wait


def _updated(spans: Iterable[KeySpan], writes: Any) -> Iterator[str]:
    """Yield the start of each span that a transaction writes to."""
    keys = set(read_sets.written_keys(writes) or ())
    for span in spans:
        if span.contains_any(keys):
            yield span.start


def _describe_conflict(
    apply: Apply,
    revision: int,
    reads: Sequence[read_sets.Read],
    reserve_ms: int | None = None,
    read_only: Iterable[int] | None = None,
) -> Conflict:
    """The last three arguments are those of the check that has failed."""
    spans = [*map(_span_of, reads)]
    unwritable = set(read_only or ())
    distinct = dict(zip(spans, reads, strict=True))
    return Conflict(
        source=_source(apply),
        revision=revision,
        reserve_ms=min(reserve_ms or 0, RESERVATION_MS_MAX),
        writable={span for at, span in enumerate(spans) if at not in unwritable},
        changed=_changed(apply, distinct) or set(spans),
        first_read=_first_read(spans),
    )


def _first_read(spans: Sequence[KeySpan]) -> KeySpan | None:
    """Return what was read first, if that is known. A read set lists keys before ranges."""
    return spans[0] if spans and spans[0].is_range == spans[-1].is_range else None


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


def _record(apply: Apply, conflict: Conflict, *, is_protected: bool) -> int:
    """Count a conflict, and return the pause. Only a repeated one without protection needs any."""
    execute, now_ms = apply.connection.execute, apply.elapsed_ms
    key = (conflict.revision, conflict.source)
    pause = 0
    # The pause grows with the number of the function's paused jobs, so that together they occupy
    # one worker slot for less than half of the time.
    if not is_protected:
        query = (
            "SELECT count(*) FROM contenders WHERE revision != ? AND source = ? AND pause_ms > 0"
        )
        paused = 1 + execute(query, key).get
        run_ms = max(conflict.run_ms, _RERUN_DELAY_MS)
        pause = min(2 * paused * run_ms, RESERVATION_COOLDOWN_MS_MAX)
    until_ms = now_ms + max(RESERVATION_MS_MAX, 20 * conflict.reserve_ms)
    stored_ms: int = execute(
        "INSERT INTO contenders VALUES(?1, ?2, 1, ?3, ?3, 0, ?4) ON CONFLICT DO UPDATE"
        " SET conflicts = conflicts + 1, last_ms = ?3, pause_ms = ?5, until_ms = ?4 + ?5"
        " RETURNING pause_ms",
        (*key, now_ms, until_ms, pause),
    ).get
    return stored_ms


def _released_validate(
    apply: Apply, events: Sequence[int], check: Any, writes: Any
) -> Rejection | None:
    """Before entry version 15, each version had its own rules."""
    if apply.version < reservations.SINCE:
        return released_reservations.validate(apply, events, check, writes)
    return released_contention.validate(apply, events, check, writes)
