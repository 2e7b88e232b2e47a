"""The replicated schedules: the effects of each, and its next *slot* (scheduled time).

The operations here define, pause, move and remove schedules. Those that fire them are in `runs`.

All times are on the wall clock. `shown_ms` and `local_ms` both mean a slot's local time. A *mark*
on a job submission exempts it from the defaults that workers register.
"""

from collections.abc import Callable, Iterable
from hashlib import sha256
from itertools import filterfalse
from typing import Any, Final, NamedTuple

import apsw
import msgpack

from hooks import authors
from hooks.limits import FIRINGS_MAX, SCHEDULE_BYTES_MAX, SCHEDULES_MAX
from hooks.schedules.definitions import (
    are_times,
    has_same_timing,
    is_definition,
    is_identical,
    is_move,
    with_marks,
)
from pubsub import history
from pubsub.apply import Apply
from pubsub.group_state import job_definitions
from pubsub.group_state.effect_unit import validate_operations
from pubsub.wall_clock import correction_at
from tremula.events.event import expand_meta
from tremula.events.topics import validate_name
from tremula.jobs.validation import NO_DEFAULTS_SINCE
from tremula.limits.events import INTEGER_MAX, READ_BYTES_MAX, READ_ROWS_MAX
from tremula.values.arguments import malformed
from tremula.values.rejection import Rejection

SCHEMA: Final = f"""{authors.SCHEMA}
CREATE TABLE IF NOT EXISTS schedules(
    name TEXT PRIMARY KEY,
    definition BLOB NOT NULL,        -- msgpack map: timing, effects and options, as they were given
    actor TEXT,                      -- the principal that it runs as
    slot_ms INTEGER,                 -- the next slot; NULL if it is finished or paused
    due_ms INTEGER,                  -- the next slot plus its jitter
    shown_ms INTEGER,                -- the slot's local time in its zone, encoded as UTC
    is_paused INTEGER NOT NULL,
    fired INTEGER NOT NULL,          -- slots that fired
    skipped INTEGER NOT NULL,        -- slots that were missed and skipped
    failures INTEGER NOT NULL,       -- rejections and dead jobs since the last success
    last_ms INTEGER,                 -- the slot that fired last
    error TEXT                       -- of the last failure
) STRICT, WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS schedule_files(
    name TEXT NOT NULL,
    node TEXT NOT NULL,
    definition BLOB NOT NULL,        -- as in the node's configuration files
    PRIMARY KEY(name, node)
) STRICT, WITHOUT ROWID;
CREATE INDEX IF NOT EXISTS schedules_by_due ON schedules(due_ms, name) WHERE due_ms IS NOT NULL;
CREATE TRIGGER IF NOT EXISTS job_schedule_deleted AFTER DELETE ON job_schedules
WHEN old.is_installed BEGIN
    DELETE FROM schedules WHERE name = old.name;
    DELETE FROM authors WHERE kind = '{authors.SCHEDULE}' AND name = old.name;
END;
"""
IDEMPOTENT_SINCE: Final = 10
"""From this entry version, an identical definition does not reset a schedule."""
KEPT_SLOTS_SINCE: Final = 16
"""From this entry version, a change or a pause keeps a slot that has come, or counts it as skipped.
The row of a paused schedule may then have a `slot_ms`, which only `kept_slot` returns."""


class ScheduleRow(NamedTuple):
    """A row of the table."""

    name: str
    definition: dict[str, Any]
    actor: str | None
    slot_ms: int | None
    due_ms: int | None
    shown_ms: int | None
    is_paused: bool
    fired: int
    skipped: int
    failures: int
    last_ms: int | None
    error: str | None

    @property
    def digest(self) -> bytes:
        """Identify the effects, for which a node has checked the caller's grants."""
        return sha256(msgpack.packb(self.definition["effects"])).digest()


def define(
    apply: Apply,
    name: Any,
    definition: Any,
    slot_ms: Any,
    due_ms: Any,
    local_ms: Any = None,
    starts_now: Any = None,
) -> bool | Rejection:
    """`schedule.define [name, definition, slot_ms, due_ms, local_ms, starts_now]` -> is it new.

    Replacing a schedule resets its counters but keeps it paused. An identical definition only makes
    the caller its author. `starts_now` means that the node chose `from_ms`, not the caller.
    """
    if refused := _reject_if_in_file(apply, name) or reject_if_in_code(apply, name):
        return refused
    if apply.version < IDEMPOTENT_SINCE:
        return store(apply, name, definition, slot_ms, due_ms, local_ms)
    is_valid = isinstance(name, str) and is_definition(definition)
    if is_valid and (known := find(apply.connection, name)):
        known = _adopt_marks(apply, known, definition, starts_now is True)
        if is_identical(known.definition, definition, starts_now is True):
            apply.connection.execute(
                "UPDATE schedules SET actor = ? WHERE name = ?", (expand_meta(apply.meta)[0], name)
            )
            authors.record(apply, authors.SCHEDULE, name)
            return False
        if starts_now is True and _keeps_interval(apply, known, definition):
            definition = {**definition, "timing": known.definition["timing"]}
    return store(apply, name, definition, slot_ms, due_ms, local_ms)


def _keeps_interval(apply: Apply, known: ScheduleRow, new: dict[str, Any]) -> bool:
    """Return whether the restart of an unchanged interval would lose a slot that has come."""
    slot_ms = kept_slot(apply.connection, known.name)
    if apply.version < KEPT_SLOTS_SINCE or slot_ms is None or slot_ms > apply.wall_ms:
        return False
    timing = new.get("timing")
    if not isinstance(timing, dict) or not has_same_timing(known.definition, new, True):
        return False
    jitter_ms = timing.get("jitter_ms")
    return not known.is_paused or (
        isinstance(jitter_ms, int) and apply.wall_ms - slot_ms <= jitter_ms
    )


def mark_older_submissions(apply: Apply, previous_version: int) -> None:
    """At an upgrade from a release without job definitions, mark what its clients have added."""
    if previous_version < job_definitions.SINCE and apply.version >= NO_DEFAULTS_SINCE:
        rows: list[Any] = apply.connection.execute(
            "SELECT name FROM schedules EXCEPT SELECT name FROM schedule_files ORDER BY name"
        ).fetchall()
        for (name,) in rows:
            known = find(apply.connection, name)
            assert known is not None, "it was just listed"
            _replace_definition(apply, known, with_marks(known.definition))


def _adopt_marks(
    apply: Apply, known: ScheduleRow, new: dict[str, Any], ignores_start: bool
) -> ScheduleRow:
    """Keep a schedule from starting over when an upgraded program adds it again."""
    if apply.version < NO_DEFAULTS_SINCE:
        return known
    if not is_identical(with_marks(known.definition), with_marks(new), ignores_start):
        return known
    return _replace_definition(apply, known, {**known.definition, "effects": new["effects"]})


def _replace_definition(
    apply: Apply, known: ScheduleRow, definition: dict[str, Any]
) -> ScheduleRow:
    if definition != known.definition:
        query = "UPDATE schedules SET definition = ? WHERE name = ?"
        apply.connection.execute(query, (msgpack.packb(definition), known.name))
    return known._replace(definition=definition)


def store(
    apply: Apply, name: Any, definition: Any, slot_ms: Any, due_ms: Any, local_ms: Any = None
) -> bool | Rejection:
    """Create or replace a schedule, even if it is defined in a file."""
    if problem := validate_name(name, "name"):
        return malformed(problem)
    if not is_definition(definition) or not are_times(slot_ms, due_ms, local_ms):
        return malformed("schedule.define: expected a definition and its times")
    if refused := validate_operations(definition["effects"]):
        return refused
    packed = msgpack.packb(definition)
    if len(packed) > SCHEDULE_BYTES_MAX:
        return Rejection("limit_exceeded", f"a schedule has at most {SCHEDULE_BYTES_MAX} bytes")
    execute = apply.connection.execute
    known = find(apply.connection, name)
    if known is None and execute("SELECT count(*) FROM schedules").get >= SCHEDULES_MAX:
        return Rejection("limit_exceeded", f"there are at most {SCHEDULES_MAX} schedules")
    skipped = 0
    kept_ms = kept_slot(apply.connection, name) if apply.version >= KEPT_SLOTS_SINCE else None
    # The proposed slot is the first after now, so it passes one that waits for its jitter.
    if known is not None and kept_ms is not None and (slot_ms is None or kept_ms < slot_ms):
        if has_same_timing(known.definition, definition):
            slot_ms, due_ms, local_ms = kept_ms, known.due_ms, known.shown_ms
        elif kept_ms <= apply.wall_ms:
            skipped = 1
            warn_of_skipped(apply, name, skipped, kept_ms, slot_ms)
    if known is not None and known.is_paused:
        slot_ms = kept_ms if slot_ms == kept_ms else None
        due_ms = local_ms = None
    execute(
        "INSERT INTO schedules VALUES(?, ?, ?, ?, ?, ?, 0, 0, 0, 0, NULL, NULL)"
        " ON CONFLICT DO UPDATE"
        " SET definition = excluded.definition, actor = excluded.actor, fired = 0, skipped = ?,"
        " failures = 0, error = NULL, slot_ms = excluded.slot_ms, due_ms = excluded.due_ms,"
        " shown_ms = excluded.shown_ms",
        (name, packed, expand_meta(apply.meta)[0], slot_ms, due_ms, local_ms, skipped),
    )
    authors.record(apply, authors.SCHEDULE, name)
    return known is None


def remove(apply: Apply, name: Any) -> bool | Rejection:
    """`schedule.remove [name]` -> true."""
    known = find_or_reject(apply, name)
    if isinstance(known, Rejection):
        return known
    if refused := _reject_if_in_file(apply, name) or reject_if_in_code(apply, name):
        return refused
    delete(apply.connection, name)
    return True


def delete(connection: apsw.Connection, name: str) -> None:
    """Delete the rows of a schedule."""
    connection.execute("DELETE FROM schedules WHERE name = ?", (name,))
    authors.forget(connection, authors.SCHEDULE, name)


def pause(apply: Apply, name: Any) -> bool | Rejection:
    """`schedule.pause [name]` -> whether it was running."""
    known = find_or_reject(apply, name)
    if isinstance(known, Rejection):
        return known
    store_pause(apply, known.name)
    return not known.is_paused


def restart(
    apply: Apply,
    name: Any,
    slot_ms: Any,
    due_ms: Any,
    local_ms: Any = None,
    digest: Any = None,
    skipped: Any = None,
) -> bool | Rejection:
    """`schedule.restart [name, slot_ms, due_ms, shown_ms, digest, skipped]` -> was it paused.

    `skipped` is 1 if the kept slot became due during the pause. No slots are caught up.
    """
    known = find_or_reject(apply, name, digest)
    if isinstance(known, Rejection):
        return known
    if not are_times(slot_ms, due_ms, local_ms, skipped):
        return malformed("schedule.restart: expected the times of the next slot")
    if known.is_paused:
        warn_of_skipped(apply, name, skipped, kept_slot(apply.connection, name), slot_ms)
        apply.connection.execute(
            "UPDATE schedules SET is_paused = 0, failures = 0, slot_ms = ?, due_ms = ?,"
            " shown_ms = ?, skipped = ? WHERE name = ?",
            (slot_ms, due_ms, local_ms, min(known.skipped + (skipped or 0), INTEGER_MAX), name),
        )
    return known.is_paused


def move(apply: Apply, moves: Any) -> int | Rejection:
    """`schedule.move [[name, slot_ms, new slot_ms, due_ms, shown_ms], ...]` -> how many moved.

    Used after a time zone's rules change. A slot moves only if it is still the next one.
    """
    if not isinstance(moves, list | tuple) or not all(map(is_move, moves[:FIRINGS_MAX])):
        return malformed("schedule.move: expected a list of slots")
    execute, moved = apply.connection.execute, 0
    for name, slot_ms, *times in moves[:FIRINGS_MAX]:
        execute(
            "UPDATE schedules SET slot_ms = ?, due_ms = ?, shown_ms = ?"
            " WHERE name = ? AND slot_ms = ? AND NOT is_paused",
            (*times, name, slot_ms),
        )
        moved += apply.connection.changes()
    return moved


def find(connection: apsw.Connection, name: str) -> ScheduleRow | None:
    """Return a schedule, or None."""
    found = connection.execute("SELECT * FROM schedules WHERE name = ?", (name,)).fetchone()
    return None if found is None else _schedule(found)


def kept_slot(connection: apsw.Connection, name: str) -> int | None:
    """Return the first slot that has neither fired nor been skipped, even during a pause."""
    query = "SELECT slot_ms FROM schedules WHERE name = ?"
    slot_ms: int | None = connection.execute(query, (name,)).get
    return slot_ms


def in_files(connection: apsw.Connection, name: Any) -> dict[str, bytes]:
    """Return the packed definitions that nodes' files have for the schedule, by node."""
    rows: Iterable[Any] = connection.execute(
        "SELECT node, definition FROM schedule_files WHERE name = ? ORDER BY node", (name,)
    )
    return dict(rows)


def declaring_job(connection: apsw.Connection, name: str) -> str | None:
    """Return the name of the job whose function declares the schedule, if any."""
    query = "SELECT job FROM job_schedules WHERE name = ? AND is_installed"
    job: str | None = connection.execute(query, (name,)).get
    return job


def reject_if_in_code(apply: Apply, name: Any) -> Rejection | None:
    """Reject a change to a function's schedule, since its code would then be wrong."""
    job = declaring_job(apply.connection, name) if isinstance(name, str) else None
    if job is None:
        return None
    return Rejection(
        "schedule_in_code",
        f'"{name}" is declared by the function of {job}: change it there, or pause it. If its'
        " workers are gone, run `cluster queue definitions QUEUE --prune`",
    )


def unknown(name: object) -> Rejection:
    """Return the rejection for a schedule that does not exist."""
    return Rejection("unknown_schedule", f'there is no schedule "{name}"')


def page(
    connection: apsw.Connection, after: str = "", limit: int = READ_ROWS_MAX, search: str = ""
) -> list[ScheduleRow]:
    """Return a page of schedules by name, limited in bytes. An empty page marks the end."""
    rows = connection.execute(
        "SELECT * FROM schedules WHERE name > ? AND instr(lower(name), lower(?))"
        " ORDER BY name LIMIT ?",
        (after, search, min(limit, READ_ROWS_MAX)),
    )
    return _decode_rows(rows)


def due(
    connection: apsw.Connection,
    wall_ms: int,
    must_wait: Callable[[ScheduleRow], bool] | None = None,
) -> list[ScheduleRow]:
    """Return as many due schedules as one operation can fire."""
    rows = connection.execute(
        "SELECT * FROM schedules WHERE due_ms <= ? ORDER BY due_ms, name LIMIT ?",
        (wall_ms, FIRINGS_MAX if must_wait is None else -1),
    )
    found = _decode_rows(rows)
    return found if must_wait is None else [*filterfalse(must_wait, found)][:FIRINGS_MAX]


def next_due(connection: apsw.Connection) -> int | None:
    """Return the earliest due time on the steady clock, or None if no schedule may fire."""
    due_ms = connection.execute("SELECT min(due_ms) FROM schedules WHERE due_ms IS NOT NULL").get
    if due_ms is None or history.is_paused(connection):
        return None
    return int(due_ms) - correction_at(connection).offset_ms


def warn_of_skipped(
    apply: Apply, name: str, count: int | None, from_ms: int | None, to_ms: int | None
) -> None:
    """Log that a schedule has skipped `count` slots, if any."""
    if count:
        period = {"from_ms": from_ms, "to_ms": to_ms or apply.wall_ms}
        apply.warn("a schedule skipped missed runs", schedule=name, runs=count, **period)


def store_pause(apply: Apply, name: str) -> None:
    """Pause a schedule that exists."""
    apply.connection.execute(
        "UPDATE schedules SET is_paused = 1, slot_ms = iif(? AND slot_ms <= ?, slot_ms, NULL),"
        " due_ms = NULL, shown_ms = NULL WHERE name = ?",
        (apply.version >= KEPT_SLOTS_SINCE, apply.wall_ms, name),
    )


def find_or_reject(apply: Apply, name: Any, digest: Any = None) -> ScheduleRow | Rejection:
    """Return a schedule, unless it is unknown or its effects do not have this digest."""
    known = find(apply.connection, name) if isinstance(name, str) else None
    if known is not None and digest not in (None, known.digest):
        detail = f'schedule "{name}" was replaced meanwhile: review it and try again'
        return Rejection("revision_mismatch", detail)
    return known or unknown(name)


def _reject_if_in_file(apply: Apply, name: Any) -> Rejection | None:
    """Reject a change to a schedule from a file, since the file would then be wrong."""
    if not isinstance(name, str) or not (nodes := in_files(apply.connection, name)):
        return None
    where = ", ".join(nodes)
    return Rejection(
        "schedule_in_file", f'"{name}" is defined in the files of {where}: change it there'
    )


def _decode_rows(rows: Iterable[Any]) -> list[ScheduleRow]:
    """Decode rows until READ_BYTES_MAX is reached, including the row that exceeds it."""
    found, size = [], 0
    for row in rows:
        found.append(_schedule(row))
        size += len(row[1])
        if size >= READ_BYTES_MAX:
            break
    return found


def _schedule(row: Any) -> ScheduleRow:
    stored = ScheduleRow(*row)
    definition = msgpack.unpackb(stored.definition, strict_map_key=False)
    slot_ms = None if stored.is_paused else stored.slot_ms
    return stored._replace(definition=definition, slot_ms=slot_ms, is_paused=bool(stored.is_paused))
