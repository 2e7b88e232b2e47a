"""A model of docs/reference/schedules.md: which slots fire, when, and how they are counted.

`apply` gets each committed operation as a *step*, with its arguments and result, and raises
Violation if the product differs from the model.

A *slot* is a time at which a schedule should fire, and it is *due* after its jitter. A *firing*
applies the schedule's effects for one slot, as one *unit* of nested steps with the correlation id
`NAME@SLOT`. The option `missed` decides which overdue slots still fire: all, the latest or none.

The model predicts the result of each command, such as a pause. It cannot predict how far a
`schedule.fire` advances, because the log does not show when the leader planned it. So `_fire_all`
reads the next slot from the product's row, checks that `missed` allows the slots that fired before
it, and adopts it. After each step, all rows must match the model.
"""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, time, timedelta
from itertools import count, islice, takewhile
from typing import Any, Final
from zoneinfo import ZoneInfo

import apsw

from hooks.schedules import state as schedule_state
from pubsub.wall_clock import correction_at
from simulation.node.models import AppliedStep, expect, expect_timer
from simulation.violation import Violation
from tremula.events.event import JobData

LATE_MS: Final = 60_000  # with missed = "none", a slot later than this is skipped
MISSED_MAX: Final = 1_000  # the fewest slots that a step of catching up may skip
OUTAGE_MS_MAX: Final = 10 * 365 * 86_400_000  # after a longer gap, a larger backlog is dropped
PASSED_MAX: Final = 5_000  # the model lists no more slots of one firing
HANDOVER_MS: Final = 500  # a new leader's clock may lag that of the leader that planned
JITTERS_MIN: Final = 6  # this many equal jitters in a row are not a coincidence


def slots(timing: dict[str, Any], after_ms: int) -> Iterator[int]:
    """Yield the slots after an instant. Cron is limited to `MINUTE HOUR * * WEEKDAY`."""
    zone = ZoneInfo(timing.get("zone", "UTC"))
    if "at_ms" in timing:
        found = iter([timing["at_ms"]])
    elif "every_ms" in timing:
        every_ms, from_ms = timing["every_ms"], timing.get("from_ms", 0)
        start_ms = max(from_ms, after_ms)
        found = count(start_ms - (start_ms - from_ms) % every_ms + every_ms, every_ms)
    else:
        found = _cron_slots(timing["cron"], zone, _day(after_ms, zone))
    excluded = timing.get("excluded", ())
    return (ms for ms in found if ms > after_ms and _day(ms, zone).isoformat() not in excluded)


def _cron_slots(cron: str, zone: ZoneInfo, first: date) -> Iterator[int]:
    minute, hour, _, _, weekday = cron.split()
    for day in (first + timedelta(days) for days in count()):
        if weekday in ("*", str(day.isoweekday() % 7)):
            local = datetime.combine(day, time(int(hour), int(minute)), zone)
            while local.astimezone(UTC).astimezone(zone) != local:  # the clocks skip this time
                local += timedelta(minutes=1)
            yield int(local.timestamp()) * 1000


def _day(instant_ms: int, zone: ZoneInfo) -> date:
    return datetime.fromtimestamp(instant_ms // 1000, zone).date()


@dataclass(slots=True)
class ModelSchedule:
    """The model's record of a schedule."""

    name: str
    definition: dict[str, Any] = field(default_factory=dict)
    actor: str | None = None  # the principal that added it
    next_ms: int | None = None
    due_ms: int = 0  # the next slot with its jitter
    next_since_ms: int = 0  # the leader cannot have planned the next firing before this
    paused_ms: int | None = None
    kept_ms: int | None = None  # a slot that had come when the schedule was paused
    last_ms: int = 0
    fired: int = 0
    skipped: int = 0
    failures: int = 0
    shows_error: bool = False
    jitters: dict[int, int] = field(default_factory=dict)  # by slot

    @property
    def is_used_up(self) -> bool:
        return "times" in self.definition and self.fired >= self.definition["times"]

    def slots(self, after_ms: int) -> Iterator[int]:
        """Yield its slots after an instant."""
        return slots(self.definition["timing"], after_ms)

    def pause(self, wall_ms: int) -> None:
        """Stop firing until the schedule is resumed."""
        if self.paused_ms is None:
            self.keep(self.next_ms, wall_ms)
        self.next_ms = None
        self.paused_ms = wall_ms if self.paused_ms is None else self.paused_ms

    def keep(self, slot_ms: int | None, wall_ms: int) -> None:
        """Keep the next slot during a pause, if its time has come."""
        self.kept_ms = slot_ms if slot_ms is not None and slot_ms <= wall_ms else None

    def count_outcome(self, *, has_failed: bool, wall_ms: int) -> None:
        """Count consecutive failures, and pause after too many."""
        if has_failed or self.failures:
            self.shows_error = has_failed
        self.failures = self.failures + 1 if has_failed else 0
        if has_failed and self.failures == self.definition.get("pause_after"):
            self.pause(wall_ms)


class SchedulesModel:
    """Models the schedules whose names have a prefix, and ignores the others."""

    def __init__(self, prefix: str) -> None:
        self.runs: dict[str, list[list[int]]] = defaultdict(list)  # the slots of each manual run
        self._prefix = prefix
        self._schedules: dict[str, ModelSchedule] = {}
        self._owners: dict[int, str] = {}  # the schedule that submitted each job

    def apply(self, step: AppliedStep, connection: apsw.Connection) -> None:
        """Update the model with one operation, and compare the stored schedules with it."""
        ended = [e for e in step.events if e.topic in ("hooks.job.completed", "hooks.job.dead")]
        for event in ended:
            if schedule := self._schedules.get(self._owners.get(event.data[JobData.ID], "")):
                has_failed = event.topic == "hooks.job.dead"
                schedule.count_outcome(has_failed=has_failed, wall_ms=step.wall_ms)
        if not (ended or step.name.startswith("schedule.")):
            return
        rows = {
            row.name: row
            for row in schedule_state.page(connection)
            if row.name.startswith(self._prefix)
        }
        if step.name == "schedule.fire":
            self._fire_all(step, rows)
        elif step.name.startswith("schedule.") and str(step.args[0]).startswith(self._prefix):
            self._command(step)
        expect("the schedules", sorted(rows), sorted(self._schedules))
        for name, row in rows.items():
            _check_row(self._schedules[name], row)
            if step.name != "schedule.fire":
                expect(f"the skipped slots of {name}", row.skipped, self._schedules[name].skipped)
            self._schedules[name].skipped = row.skipped
        due = [each.due_ms for each in self._schedules.values() if each.next_ms is not None]
        offset_ms = correction_at(connection).offset_ms
        expect_timer(connection, "schedule.fire", min(due) - offset_ms if due else None)

    def _command(self, step: AppliedStep) -> None:
        name, verb = step.args[0], step.name.removeprefix("schedule.")
        schedule = self._schedules.get(name)
        if verb == "define":  # `[name, definition, next slot, its due time, ...]`
            expect(f"whether schedule {name} is new", step.result, schedule is None)
            schedule = self._schedules.setdefault(name, ModelSchedule(name))
            if _is_repeated(schedule.definition, step.args):
                schedule.actor = step.actor
                return
            _redefine(schedule, step)
        elif schedule is None:
            expect(f"{step.name} of a missing schedule", step.code, "unknown_schedule")
        elif verb == "remove":
            del self._schedules[name]
        elif verb == "pause":
            expect(f"whether schedule {name} was running", step.result, schedule.paused_ms is None)
            schedule.pause(step.wall_ms)
        elif verb == "restart":
            self._resume(schedule, step)
        elif verb == "act":  # a manual run: `[name, slots, ...]`
            units = self._firings(step)[name]
            expect(f"the slots of a run of {name}", list(units), step.args[1])
            for slot_ms, unit in units.items():
                self._check_effects(schedule, slot_ms, unit, step)
            self.runs[name].append(list(units))

    def _resume(self, schedule: ModelSchedule, step: AppliedStep) -> None:
        name, slot_ms, due_ms = step.args[:3]
        expect(f"whether schedule {name} was paused", step.result, schedule.paused_ms is not None)
        if schedule.paused_ms is not None:
            if due_ms is not None and due_ms <= schedule.paused_ms:
                raise Violation(f"schedule {name} resumes with a slot from before its pause")
            _check_resumed(schedule, slot_ms, step)
            schedule.paused_ms, schedule.failures = None, 0
            _set_next(schedule, slot_ms, due_ms, step.wall_ms)

    def _firings(self, step: AppliedStep) -> dict[str, dict[int, list[AppliedStep]]]:
        """Group the effects of a step by schedule and slot."""
        firings: dict[str, dict[int, list[AppliedStep]]] = defaultdict(dict)
        for unit in step.units():
            name, _, slot = str(unit[0].correlation_id).rpartition("@")
            if not slot.isdigit() or (
                name.startswith(self._prefix) and name not in self._schedules
            ):
                raise Violation(f"an unknown schedule fired: {unit[0].correlation_id}")
            if int(slot) in firings[name]:
                raise Violation(f"slot {slot} of schedule {name} fired again")
            firings[name][int(slot)] = unit
        return firings

    def _fire_all(self, step: AppliedStep, rows: dict[str, schedule_state.ScheduleRow]) -> None:
        firings = self._firings(step)
        for name, row in rows.items():
            schedule, units = self._schedules[name], firings[name]
            if not units and row.slot_ms == schedule.next_ms:
                continue
            if schedule.next_ms is None:
                raise Violation(f"schedule {name} fired or moved on while it was paused or over")
            if step.wall_ms < max([schedule.next_ms, schedule.due_ms - HANDOVER_MS, *units]):
                raise Violation(f"schedule {name} fired early, at {step.wall_ms}")
            passed = _check_policy(schedule, list(units), row.slot_ms, step.wall_ms)
            _check_skipped(schedule, passed, len(units), row)
            for slot_ms, unit in units.items():
                self._fire(schedule, slot_ms, unit, step)
            if schedule.is_used_up or schedule.paused_ms is not None:
                following_ms = next(schedule.slots(schedule.last_ms), None)
                schedule.next_ms = None
                schedule.keep(None if schedule.is_used_up else following_ms, step.wall_ms)
            elif row.slot_ms is None and next(schedule.slots(step.wall_ms), None) is not None:
                raise Violation(f"schedule {name} stopped, and has slots left")
            else:
                _set_next(schedule, row.slot_ms, row.due_ms, step.wall_ms)

    def _fire(
        self, schedule: ModelSchedule, slot_ms: int, unit: list[AppliedStep], step: AppliedStep
    ) -> None:
        if slot_ms <= schedule.last_ms:
            raise Violation(f"slot {slot_ms} of schedule {schedule.name} fired again")
        if schedule.is_used_up or schedule.paused_ms is not None:
            raise Violation(f"schedule {schedule.name} fired after its last time, or its pause")
        self._check_effects(schedule, slot_ms, unit, step)
        schedule.last_ms, schedule.fired = slot_ms, schedule.fired + 1
        has_failed = any(effect.code for effect in unit)
        if has_failed or not any(effect.name == "job.submit" for effect in unit):
            schedule.count_outcome(has_failed=has_failed, wall_ms=step.wall_ms)

    def _check_effects(
        self, schedule: ModelSchedule, slot_ms: int, unit: list[AppliedStep], step: AppliedStep
    ) -> None:
        """Check that a firing applied all of its effects or none, and marked its events."""
        firing, effects = f"{schedule.name}@{slot_ms}", schedule.definition["effects"]
        if len(unit) > len(effects):
            raise Violation(f"slot {slot_ms} of schedule {schedule.name} fired again")
        is_refused = any(effect.code for effect in unit)
        if not is_refused:
            expect(f"the effects of {firing}", [e.name for e in unit], [e[0] for e in effects])
            jobs = [effect.result for effect in unit if effect.name == "job.submit"]
            self._owners |= {job_id: schedule.name for job_id, is_new in jobs if is_new}
        headers = {"schedule": schedule.name, "slot-ms": str(slot_ms)}
        published = [
            (event.topic, event.headers, event.actor)
            for event in step.events
            if event.correlation_id == firing and not event.topic.startswith("hooks.")
        ]
        topics = [args[0] for kind, args in effects if kind == "publish"]
        expected = [(topic, headers, schedule.actor) for topic in topics]
        expect(f"the events of {firing}", published, [] if is_refused else expected)


def _is_repeated(definition: dict[str, Any], args: Sequence[Any]) -> bool:
    """Return whether `schedule.define` repeats the stored definition.

    If its sixth argument is true, the start of an interval is left out of the comparison.
    """
    old, new = ({"missed": "latest", **each} for each in (definition, args[1]))
    if args[5:] == [True] and "every_ms" in old.get("timing", ()):
        new["timing"] = {**new["timing"], "from_ms": old["timing"].get("from_ms")}
    return old == new and len(args) > 5  # only version 10 has the sixth argument


def _redefine(schedule: ModelSchedule, step: AppliedStep) -> None:
    """Start over with a new definition. An unchanged timing keeps the slot that has come."""
    definition, slot_ms, due_ms = step.args[1:4]
    is_paused = schedule.paused_ms is not None
    kept_ms = schedule.kept_ms if is_paused else schedule.next_ms
    old, new = schedule.definition.get("timing", {}), definition["timing"]
    schedule.skipped = 0
    if kept_ms is not None:
        late_ms = step.wall_ms - kept_ms
        is_waiting = late_ms >= 0 and (not is_paused or late_ms <= old.get("jitter_ms", -1))
        if is_waiting and step.args[5:] == [True] and {**new, "from_ms": old.get("from_ms")} == old:
            definition = {**definition, "timing": old}
        if slot_ms is None or kept_ms < slot_ms:
            if definition["timing"] == old:
                slot_ms, due_ms = kept_ms, schedule.due_ms
            else:
                schedule.skipped = int(late_ms >= 0)
    schedule.definition, schedule.fired, schedule.failures = definition, 0, 0
    schedule.actor, schedule.jitters, schedule.shows_error = step.actor, {}, False
    if is_paused:
        schedule.kept_ms = kept_ms if slot_ms == kept_ms else None
    else:
        _set_next(schedule, slot_ms, due_ms, step.wall_ms)


def _check_resumed(schedule: ModelSchedule, slot_ms: int | None, step: AppliedStep) -> None:
    """Check that a resumed schedule continues with its kept slot, or counts it."""
    skipped = step.args[5] if len(step.args) > 5 else 0
    schedule.skipped += skipped
    is_passed = schedule.kept_ms not in (None, slot_ms)
    expect(f"the slots that the pause of {schedule.name} has skipped", skipped, int(is_passed))


def _check_policy(
    schedule: ModelSchedule, fired: list[int], next_ms: int | None, wall_ms: int
) -> list[int]:
    """Check which of the slots before `next_ms` fired, and return all of those slots.

    The leader decided at some time between `next_since_ms` and `wall_ms`.
    """
    assert schedule.next_ms is not None, "it is running"
    name, definition = schedule.name, schedule.definition
    missed, jitter_ms = definition.get("missed", "latest"), definition["timing"].get("jitter_ms", 0)
    end_ms = wall_ms + 1 if next_ms is None else next_ms
    pending = takewhile(lambda slot_ms: slot_ms < end_ms, schedule.slots(schedule.next_ms - 1))
    passed = list(islice(pending, PASSED_MAX + 1))
    if not passed or passed[-1] > wall_ms:
        raise Violation(f"schedule {name} went from slot {schedule.next_ms} to {next_ms}")
    # A large backlog may be skipped without a firing: in several steps, or after a clock jump.
    may_continue = missed != "all" and next_ms is not None and next_ms <= wall_ms
    is_clock_jump = wall_ms - passed[0] > OUTAGE_MS_MAX
    if len(passed) >= MISSED_MAX and not fired and (may_continue or is_clock_jump):
        return passed
    if missed != "all" and next_ms is not None and next_ms + jitter_ms <= schedule.next_since_ms:
        raise Violation(f"schedule {name} with {missed=} catches up slot by slot")
    # `allowed` gets each list of slots that this firing may have fired.
    allowed: list[list[int]] = []
    if missed == "all":
        new = [slot_ms for slot_ms in passed if slot_ms > schedule.last_ms]
        if next_ms is None:  # this firing ended the schedule, perhaps before the last of the slots
            fired_min = 0 if schedule.is_used_up else 1
            new = new[: max(len(fired), fired_min)]
        allowed.append(new)
    else:
        # if this firing ended the schedule, the tables do not show which slot was the latest
        latest = _last_slot(schedule, fired[0] + 1 if next_ms is None and fired else end_ms)
        is_fresh = latest > schedule.last_ms and not schedule.is_used_up
        is_late = missed == "none" and schedule.next_since_ms - latest - jitter_ms > LATE_MS
        may_be_late = missed == "none" and wall_ms - latest > LATE_MS
        if is_fresh and not is_late:
            allowed.append([latest])
        if may_be_late or not is_fresh:
            allowed.append([])
    if fired not in allowed:
        raise Violation(f"schedule {name} with {missed=} fired {fired} of the slots {passed[-5:]}")
    return passed


def _last_slot(schedule: ModelSchedule, end_ms: int) -> int:
    """Return the last slot before `end_ms`, of which there is at least one."""
    span_ms = 1_000
    while next(schedule.slots(end_ms - span_ms), end_ms) >= end_ms:
        span_ms *= 2
    return max(takewhile(lambda slot_ms: slot_ms < end_ms, schedule.slots(end_ms - span_ms)))


def _check_skipped(
    schedule: ModelSchedule, passed: list[int], fired: int, row: schedule_state.ScheduleRow
) -> None:
    """Check that `skipped` rose by the number of slots that a firing passed without firing.

    The number is undefined for the last firing, for slots that fired before, and above
    `PASSED_MAX`.
    """
    is_new = passed[0] > schedule.last_ms and not schedule.is_used_up
    if is_new and row.slot_ms is not None and len(passed) <= PASSED_MAX:
        expect(
            f"the skipped slots of {row.name}", row.skipped - schedule.skipped, len(passed) - fired
        )


def _set_next(
    schedule: ModelSchedule, slot_ms: int | None, due_ms: int | None, wall_ms: int
) -> None:
    """Adopt the next slot that a node has computed, and check that slot and its jitter."""
    if slot_ms != schedule.next_ms:
        schedule.next_since_ms = wall_ms
    schedule.next_ms, schedule.due_ms = slot_ms, due_ms or 0
    if slot_ms is None:
        return
    expect(f"the next slot of {schedule.name}", slot_ms, next(schedule.slots(slot_ms - 1), None))
    jitter_ms = schedule.definition["timing"].get("jitter_ms", 0)
    schedule.jitters[slot_ms] = schedule.due_ms - slot_ms
    amounts = list(schedule.jitters.values())
    is_constant = len(amounts) >= JITTERS_MIN and len(set(amounts)) == 1
    if not 0 <= schedule.jitters[slot_ms] <= jitter_ms or (jitter_ms and is_constant):
        raise Violation(f"schedule {schedule.name} has {jitter_ms=} and is late by {amounts}")


def _check_row(schedule: ModelSchedule, row: schedule_state.ScheduleRow) -> None:
    expected = {
        "slot_ms": schedule.next_ms, "is_paused": schedule.paused_ms is not None,
        "due_ms": None if schedule.next_ms is None else schedule.due_ms,
        "fired": schedule.fired, "failures": schedule.failures,
    }  # fmt: skip
    expect(f"schedule {row.name} shows", {name: getattr(row, name) for name in expected}, expected)
    expect(f"whether schedule {row.name} shows an error", bool(row.error), schedule.shows_error)
