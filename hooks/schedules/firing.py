"""Compute the leader's proposal for due schedules: which slot fires, and which is next.

A *slot* is one scheduled time. It is missed if it was due while the cluster had no leader or was
suspended. The `missed` option decides whether a schedule catches up on the latest missed slot, all
of them, or none. A long backlog takes several proposals, between which the schedule stays due.

The *times* of a slot are `[slot_ms, due_ms, local_ms]`: the slot, the slot plus its jitter, and its
local time. A *firing* is `[name, stored slot, slot to fire or None, number of skipped slots, *times
of the next slot]`. It applies only if the stored slot is still the schedule's next one.

The stored row calls the local time `shown_ms`. A *plan* is the result of one call of `firings`.
"""

from collections.abc import Callable
from itertools import pairwise
from typing import Any, Final

import apsw
import msgpack

from hooks.limits import FIRED_DEFINITIONS_BYTES_MAX, FIRINGS_MAX
from hooks.schedules import state as schedule_state
from hooks.schedules.state import ScheduleRow
from hooks.schedules.timing import (
    Timing,
    due_ms,
    from_stored,
    local_time_ms,
    moved_slot,
    next_slot,
    skip_intervals,
    upcoming,
)

LATEST, ALL, NONE = "latest", "all", "none"
MISSED: Final = (LATEST, ALL, NONE)
LATE_MS: Final = 60_000
"""A slot that is later than this counts as missed."""
MISSED_MAX: Final = 1_000
"""One plan computes at most this many missed slots of a schedule. The next plan continues."""
OUTAGE_MS_MAX: Final = 10 * 365 * 86_400_000
"""A longer gap means that the clock was wrong, as on machines that start in 1970."""
PLANNED_SLOTS_MAX: Final = 200
PLANNED_MS_MAX: Final = 50 * 365 * 86_400_000
"""One plan takes no further schedule once it has computed this many slots, or searched this much
calendar time: each costs about 20 ms. The other schedules stay due for the next plan."""

# Positions in a firing.
_STORED_SLOT: Final = 1
_NEXT_SLOT: Final = 4


def firings(
    connection: apsw.Connection,
    wall_ms: int,
    must_wait: Callable[[ScheduleRow], bool] | None = None,
) -> list[list[Any]]:
    """Return the argument of `schedule.fire` for the due schedules; empty if there are none."""
    found: list[list[Any]] = []
    slots = searched_ms = 0
    bytes_left = FIRED_DEFINITIONS_BYTES_MAX
    schedules = schedule_state.due(connection, wall_ms, must_wait)
    for schedule in schedules:
        try:
            timing = from_stored(schedule.definition)
        except ValueError:
            continue  # this machine does not know its time zone; the next leader may
        size = len(msgpack.packb(schedule.definition))
        if found and size > bytes_left:
            break
        # Equal shares keep one schedule's backlog from delaying the others.
        share = min(FIRINGS_MAX, bytes_left // size) // len(schedules)
        planned = _firings(schedule, timing, wall_ms, max(1, share))
        bytes_left -= size * len(planned)
        found += planned
        slots += sum(1 + skipped for _, _, _, skipped, *_ in planned)
        if timing.cron is not None:
            first_slot_ms = planned[0][_STORED_SLOT]
            next_slot_ms = planned[-1][_NEXT_SLOT]
            searched_ms += (next_slot_ms or wall_ms + PLANNED_MS_MAX) - first_slot_ms
        if len(found) >= FIRINGS_MAX or slots >= PLANNED_SLOTS_MAX or searched_ms >= PLANNED_MS_MAX:
            break
    return found[:FIRINGS_MAX]


def next_times(
    name: str, timing: Timing, after_ms: int, after_local_ms: int | None = None
) -> list[int | None]:
    """Return the next slot, its due time, and its local time in the schedule's zone."""
    return _times(name, timing, next_slot(timing, after_ms, after_local_ms))


def resumption(
    name: str, timing: Timing, kept_ms: int | None, wall_ms: int
) -> tuple[int, list[int | None]]:
    """Return how many slots count as skipped after a pause, and the times of the next one.

    `kept_ms` had come when the pause began. The slots within a pause were meant not to fire.
    """
    if kept_ms is not None and not _is_due(times := _times(name, timing, kept_ms), wall_ms):
        return 0, times
    return int(kept_ms is not None), next_times(name, timing, wall_ms)


def moves(connection: apsw.Connection, after: str, wall_ms: int) -> tuple[list[list[Any]], str]:
    """Find slots that this machine's time zone data puts elsewhere, in one page of schedules.

    Return the argument of `schedule.move`, and the last name checked ("" after the last page).
    """
    found: list[list[Any]] = []
    page = schedule_state.page(connection, after, FIRINGS_MAX)
    for schedule in page:
        if schedule.slot_ms is None or schedule.shown_ms is None:
            continue
        try:
            timing = from_stored(schedule.definition)
        except ValueError:
            continue
        slot_ms = moved_slot(timing, schedule.slot_ms, schedule.shown_ms, wall_ms)
        if slot_ms is not None:
            times = _times(schedule.name, timing, slot_ms)
            found.append([schedule.name, schedule.slot_ms, *times])
    return found, page[-1].name if page else ""


def _times(name: str, timing: Timing, slot_ms: int | None) -> list[int | None]:
    if slot_ms is None:
        return [None, None, None]
    return [slot_ms, due_ms(name, timing, slot_ms), local_time_ms(timing, slot_ms)]


def _firings(schedule: ScheduleRow, timing: Timing, wall_ms: int, limit: int) -> list[list[Any]]:
    """Return up to `limit` firings of a due schedule."""
    name, missed = schedule.name, schedule.definition.get("missed", LATEST)
    first_ms = schedule.slot_ms
    assert first_ms is not None, "it is due"
    if _is_clock_jump(timing, first_ms, wall_ms):
        return [[name, first_ms, None, MISSED_MAX, *next_times(name, timing, wall_ms)]]
    start = [first_ms, schedule.due_ms, schedule.shown_ms]
    if missed == ALL:
        times = _due_times(name, timing, start, wall_ms, limit)
        return [[name, slot, slot, 0, *after] for (slot, *_), after in pairwise(times)]
    # Only the latest due slot may fire. If this plan does not reach it, all of its slots are
    # skipped.
    skipped, slot_ms = skip_intervals(timing, first_ms, wall_ms - timing.jitter_ms)
    if skipped:
        start = _times(name, timing, slot_ms)
    *due, following = _due_times(name, timing, start, wall_ms, MISSED_MAX)
    slots = [each[0] for each in due]
    _, last_due_ms, _ = due[-1]
    is_late = missed == NONE and wall_ms - (last_due_ms or 0) > LATE_MS
    is_skipped = is_late or _is_due(following, wall_ms)
    fires_ms = None if is_skipped else slots[-1]
    skipped += len(slots) - (not is_skipped)  # all due slots, except one that fires
    return [[name, first_ms, fires_ms, skipped, *following]]


def _is_clock_jump(timing: Timing, slot_ms: int, wall_ms: int) -> bool:
    """Return whether the backlog is too old for an outage, and too long to catch up anyway."""
    if wall_ms - slot_ms <= OUTAGE_MS_MAX:
        return False
    return len(upcoming(timing, slot_ms, MISSED_MAX, before_ms=wall_ms + 1)) == MISSED_MAX


def _due_times(
    name: str, timing: Timing, start: list[int | None], wall_ms: int, limit: int
) -> list[list[int | None]]:
    """Return the times of up to `limit` due slots from `start` on, and of the slot after them."""
    times = [start]
    while len(times) <= limit and _is_due(times[-1], wall_ms):
        slot_ms, _, local_ms = times[-1]
        times.append(next_times(name, timing, slot_ms or 0, local_ms))
    return times


def _is_due(times: list[int | None], wall_ms: int) -> bool:
    _, slot_due_ms, _ = times
    return slot_due_ms is not None and slot_due_ms <= wall_ms
