"""The operations that run a schedule's effects, and count the outcome of each run.

A *slot* (scheduled time) fires exactly once. The leader proposes it (`firing`), and apply compares
it with the stored next slot, advances that, and applies the effects, all in one entry. A firing
that is proposed twice, or by two leaders, does nothing the second time. The proposer computes the
following slot, so this module needs no time zone data.
"""

from collections.abc import Sequence
from types import NoneType
from typing import Any, Final

import apsw

from hooks.limits import FIRED_BYTES_MAX, FIRINGS_MAX
from hooks.schedules.definitions import (
    is_firing,
)
from hooks.schedules.state import ScheduleRow, find, find_or_reject, store_pause, warn_of_skipped
from pubsub.apply import Apply
from pubsub.group_state import job_tables as tables
from pubsub.group_state.effect_unit import STORED_BYTES_SINCE, run_atomically
from pubsub.group_state.group_tables import truncate_error
from pubsub.group_state.job_schedules import HAS_NO_WORKER
from tremula.events.event import compress_meta, expand_meta
from tremula.jobs.states import HELD, READY, SCHEDULED
from tremula.limits.events import REPLACED_BYTES_MAX
from tremula.values.arguments import is_count, malformed
from tremula.values.rejection import Rejection

HEADERS: Final = ("schedule", "slot-ms")
"""The headers that identify the firing on a schedule's events and jobs."""
HEADERS_INDEX: Final = 4  # the position among the arguments of `publish`
AUTHENTICATED_SINCE: Final = 10
"""From this entry version, a job counts for a schedule only if the schedule submitted it,
and a run or a restart carries the digest of the effects."""


def fire(apply: Apply, firings: Any) -> int | Rejection:
    """Apply `schedule.fire`, and return how many of its slots were still the next one.

    Each firing is `[name, slot_ms, slot to fire or nil, skipped, next slot_ms, due_ms, shown_ms]`.
    It stops once its events reach the size of a request, or before it replaces too many stored
    bytes. The remaining slots stay due.
    """
    if not isinstance(firings, list | tuple) or not all(map(is_firing, firings[:FIRINGS_MAX])):
        return malformed("schedule.fire: expected a list of firings")
    fired, events = 0, apply.packed_events
    before, replaced = len(events), 0
    for number, firing in enumerate(firings[:FIRINGS_MAX]):
        if apply.version >= STORED_BYTES_SINCE and (known := find(apply.connection, firing[0])):
            replaced += apply.replaced_bytes(known.definition["effects"])
            if number and replaced > REPLACED_BYTES_MAX:
                break
        fired += _fire(apply, *firing)
        if sum(map(len, events[before:])) >= FIRED_BYTES_MAX:
            break
    return fired


def run_slots(apply: Apply, name: Any, slots_ms: Any, digest: Any = None) -> int | Rejection:
    """`schedule.act [name, slots, digest]` -> for how many slots the effects were applied.

    This is a manual run, which does not change the next slot.
    """
    known = find_or_reject(apply, name, digest)
    if isinstance(known, Rejection):
        return known
    if not isinstance(slots_ms, list | tuple) or not all(map(is_count, slots_ms)):
        return malformed("schedule.act: expected a list of times")
    results = [_apply_effects(apply, known, slot_ms) for slot_ms in slots_ms[:FIRINGS_MAX]]
    refused = next((result for result in results if isinstance(result, Rejection)), None)
    if refused is not None and len(results) == 1:
        return refused
    return sum(not isinstance(result, Rejection) for result in results)


def job_ended(apply: Apply, job_id: int, error: str | None) -> None:
    """Count a completed or dead job as a success or failure of the schedule that submitted it."""
    content = tables.summary_of(apply.connection, job_id)
    name, slot_ms = ((content.headers or {}).get(header, "") for header in HEADERS)
    schedule = find(apply.connection, name)
    if schedule is None:
        return
    # Any client can send these headers and this correlation id, but not as another actor.
    is_own = expand_meta(content.meta)[:3] == (schedule.actor, f"{name}@{slot_ms}", None)
    if is_own or apply.version < AUTHENTICATED_SINCE:
        _record_outcome(
            apply, schedule, None if error is None else f"job {job_id} is dead: {error}"
        )


def _fire(
    apply: Apply,
    name: str,
    slot_ms: int,
    fires_ms: int | None,
    skipped: int,
    next_ms: int | None,
    due_ms: int | None,
    local_ms: int | None,
) -> bool:
    schedule = find(apply.connection, name)
    if schedule is None or schedule.slot_ms != slot_ms or (fires_ms or slot_ms) > apply.wall_ms:
        return False
    if schedule.last_ms is not None and (fires_ms or 0) <= schedule.last_ms:
        fires_ms = None  # it was redefined while the clock was behind
    is_piling_up = fires_ms is not None and _would_pile_up(apply.connection, schedule)
    if is_piling_up:
        fires_ms = None
    execute = apply.connection.execute
    times = schedule.definition.get("times")
    if times is not None and schedule.fired >= times:
        fires_ms = None  # it had used up its firings before it was paused
    if times is not None and schedule.fired + (fires_ms is not None) >= times:
        next_ms = due_ms = None
    execute(
        "UPDATE schedules SET slot_ms = ?, due_ms = ?, shown_ms = ?,"
        " last_ms = coalesce(?, last_ms), fired = fired + ?, skipped = skipped + ? WHERE name = ?",
        (next_ms, due_ms, local_ms, fires_ms, fires_ms is not None, skipped + is_piling_up, name),
    )
    warn_of_skipped(apply, name, skipped, slot_ms, fires_ms or next_ms)
    if fires_ms is None:
        return True
    revision = apply.revision
    result = _apply_effects(apply, schedule, fires_ms)
    execute(
        "UPDATE job_schedules SET last_job_id = coalesce((SELECT max(id) FROM jobs WHERE id > ?),"
        " last_job_id) WHERE name = ? AND is_installed",
        (revision, name),
    )
    if isinstance(result, Rejection):
        _record_outcome(apply, schedule, f"{result.code}: {result.detail}")
    elif not any(kind == "job.submit" for kind, _ in schedule.definition["effects"]):
        _record_outcome(apply, schedule, None)  # a job's outcome is counted when it ends
    return True


def _would_pile_up(connection: apsw.Connection, schedule: ScheduleRow) -> bool:
    """Return whether a function's schedule has no worker, and its last job still waits."""
    if schedule.definition.get("missed") == "all":
        return False
    waiting = connection.execute(
        f"SELECT 1 FROM job_schedules WHERE name = ? AND is_installed AND {HAS_NO_WORKER}"
        " AND (SELECT state FROM jobs WHERE id = last_job_id) IN (?, ?, ?)",
        (schedule.name, SCHEDULED, READY, HELD),
    )
    return bool(waiting.get)


def _record_outcome(apply: Apply, schedule: ScheduleRow, error: str | None) -> None:
    """Record a success, or a final failure that may pause the schedule."""
    execute = apply.connection.execute
    if error is None:
        if schedule.failures:
            execute(
                "UPDATE schedules SET failures = 0, error = NULL WHERE name = ?", (schedule.name,)
            )
        return
    failures = schedule.failures + 1
    execute(
        "UPDATE schedules SET failures = ?, error = ? WHERE name = ?",
        (failures, truncate_error(error), schedule.name),
    )
    if failures == schedule.definition.get("pause_after"):
        store_pause(apply, schedule.name)
        apply.warn("a schedule paused after failures", schedule=schedule.name, failures=failures)


def _apply_effects(apply: Apply, schedule: ScheduleRow, slot_ms: int) -> Any:
    """Apply the schedule's effects atomically, with the firing's name as the correlation id."""
    meta, firing = apply.meta, f"{schedule.name}@{slot_ms}"
    apply.meta = compress_meta(schedule.actor, firing, None, 1, None)
    operations = [
        _with_firing_headers(operation, schedule.name, slot_ms)
        for operation in schedule.definition["effects"]
    ]
    revision = apply.revision
    result = run_atomically(apply, operations)
    apply.meta = meta
    run = {"schedule": schedule.name, "slot_ms": slot_ms}
    if isinstance(result, Rejection):
        apply.warn("a schedule's run was rejected", **run, code=result.code)
    elif _has_skipped_job(apply, operations, revision):
        apply.warn("a schedule skipped a job, because an earlier one has its unique key", **run)
    return result


def _has_skipped_job(apply: Apply, operations: Sequence[Sequence[Any]], revision: int) -> bool:
    """Return whether a submission after `revision` created no job. A job's id is a revision."""
    submissions = sum(kind == "job.submit" for kind, _ in operations)
    if not submissions:
        return False
    created = apply.connection.execute("SELECT count(*) FROM jobs WHERE id > ?", (revision,)).get
    return bool(created < submissions)


def _with_firing_headers(operation: Sequence[Any], name: str, slot_ms: int) -> Sequence[Any]:
    """Add the firing's headers to a publish or a job submission."""
    kind, arguments = operation
    if kind not in ("publish", "job.submit"):
        return operation
    arguments = [*arguments, *[None] * (HEADERS_INDEX + 1 - len(arguments))]
    if isinstance(arguments[HEADERS_INDEX], dict | NoneType):
        own = dict(zip(HEADERS, (name, str(slot_ms)), strict=True))
        arguments[HEADERS_INDEX] = {**(arguments[HEADERS_INDEX] or {}), **own}
    return kind, arguments
