"""Compute when a schedule fires: by a cron expression, at an interval, or once.

A *slot* is one scheduled time, as an instant in UTC. The slots of a cron expression depend on the
machine's time zone data, so the leader computes the next slot and puts it into the log entry. The
state machine (`hooks.schedules.runs`) never computes one.

cronsim evaluates expressions as Debian's cron does. A time in the hour that is skipped in spring
fires right after it, and a time in the hour that is repeated in autumn fires once. An expression
whose minute or hour starts with `*` fires whenever the local clock shows a matching time: never in
the skipped hour, and twice in the repeated one.
"""

from collections.abc import Mapping
from copy import copy
from dataclasses import dataclass
from datetime import UTC, date, datetime, time, timedelta, tzinfo
from functools import lru_cache
from hashlib import blake2b
from typing import Any, Final
from zoneinfo import available_timezones

from cronsim import CronSim, CronSimError

from hooks import zone_data
from hooks.schedules import cron_syntax
from tremula.events.topics import closest
from tremula.limits.events import INTEGER_MAX
from tremula.values.timestamps import InvalidTimestamp, parse_timestamp
from tremula.values.units import parse_duration

EVERY_MS_MIN: Final = 1_000
EXCLUDED_MAX: Final = 1_000
"""The maximum number of excluded days per schedule."""
WHEN_CHARS_MAX: Final = 512  # a cron expression that lists every value of every field has 400
ZONE_CHARS_MAX: Final = 64  # the longest name in the time zone database has 32
_TEXT_FIELDS: Final = {"when": WHEN_CHARS_MAX, "cron": WHEN_CHARS_MAX, "zone": ZONE_CHARS_MAX}
_COMPILED_MAX: Final = 1_024  # cached cron expressions
_YEAR_MAX: Final = 9_000  # safely within the range of `datetime`
_END_MS: Final = int(datetime(_YEAR_MAX + 1, 1, 1, tzinfo=UTC).timestamp()) * 1000
"""All slots are before this instant. A client may pass a later one, which has no next slot."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Timing:
    """One of `cron`, `every_ms` and `at_ms`, with its options. Create it with `parse`."""

    cron: str | None = None
    every_ms: int | None = None
    at_ms: int | None = None
    from_ms: int = 0  # the start of an interval's first period
    zone: str = "UTC"
    jitter_ms: int = 0  # the maximum delay added to each firing
    excluded: tuple[str, ...] = ()  # dates in the zone, like 2026-12-24

    def to_wire(self) -> dict[str, Any]:
        """Return the non-default fields, in the form that `parse` accepts."""
        fields = {name: getattr(self, name) for name in self.__slots__}
        fields["excluded"] = list(self.excluded)
        return {name: value for name, value in fields.items() if value and value != "UTC"}


class _Cron(CronSim):
    """A cron iterator that skips excluded days within its own search, which ends after 50 years."""

    excluded: tuple[str, ...] = ()

    def match_day(self, d: date) -> bool:
        return super().match_day(d) and d.isoformat() not in self.excluded


class TimingError(ValueError):
    """A timing is invalid. `field` is None if the fields do not fit together."""

    def __init__(self, field: str | None, reason: str) -> None:
        super().__init__(field, reason)
        self.field = field
        self.reason = reason

    def __str__(self) -> str:
        return self.reason if self.field is None else f"{self.field}: {self.reason}"


def parse(fields: Mapping[str, Any], seed: str = "") -> Timing:
    """Validate a timing from a request or a file. Raises TimingError.

    `when` accepts any of the three kinds as text: `0 2 * * *`, `10m` or `2027-01-15T09:00`.
    `seed`, usually the schedule's name, decides the value of a random range such as `0~59`.
    """
    unknown = [name for name in fields if name not in Timing.__slots__ and name != "when"]
    if unknown:
        raise TimingError(unknown[0], f"a schedule has when, {', '.join(Timing.__slots__)}")
    given = {name: value for name, value in fields.items() if value is not None}
    for name, chars_max in _TEXT_FIELDS.items():
        value = given.get(name, "")
        if isinstance(value, bytes | list | tuple | dict) or len(str(value)) > chars_max:
            raise TimingError(name, f"expected a string of at most {chars_max} characters")
    if "when" in given:
        kind, value = _parse_when(given.pop("when"), given.get("zone", "UTC"))
        if kind in given:
            raise TimingError(None, f"pass either when or {kind}, not both")
        given[kind] = value
    if sum(name in given for name in ("cron", "every_ms", "at_ms")) != 1:
        raise TimingError(None, "expected exactly one of a cron expression, an interval and a time")
    for name, minimum in (
        ("every_ms", EVERY_MS_MIN),
        ("at_ms", 1),
        ("from_ms", 0),
        ("jitter_ms", 0),
    ):
        value = given.get(name, minimum)
        if type(value) is not int or not minimum <= value <= INTEGER_MAX:
            raise TimingError(name, f"expected milliseconds, at least {minimum}")
    if "excluded" in given:
        given["excluded"] = _days(given["excluded"])
    if "cron" in given:
        given["cron"] = _cron(given["cron"], seed)
    _zone(given.get("zone", "UTC"))
    return Timing(**given)


def from_stored(definition: Mapping[str, Any]) -> Timing:
    """Return the timing of a stored schedule, which may predate a limit of `parse`.

    Raises ValueError if this machine does not know its time zone.
    """
    fields = definition["timing"]
    _zone(fields.get("zone", "UTC"))
    return Timing(**{**fields, "excluded": tuple(fields.get("excluded", ()))})


def next_slot(timing: Timing, after_ms: int, after_local_ms: int | None = None) -> int | None:
    """Return the first slot after an instant, or None.

    `after_local_ms` is that instant's local time under the rules it was computed with
    (`local_time_ms`).
    """
    zone = _zone(timing.zone)
    for _ in range(EXCLUDED_MAX + 1):
        slot_ms = _next(timing, zone, after_ms, after_local_ms) if after_ms < _END_MS else None
        after_local_ms = None
        if slot_ms is None or slot_ms >= _END_MS:
            return None
        day = _local(slot_ms, zone).date()
        if day.isoformat() not in timing.excluded:
            return slot_ms
        midnight = datetime.combine(day + timedelta(days=1), time(), zone)
        after_ms = max(slot_ms, _instant(midnight) - 1)
    return None


def upcoming(
    timing: Timing,
    after_ms: int,
    number: int,
    after_local_ms: int | None = None,
    *,
    before_ms: int = _END_MS,
) -> list[int]:
    """Return up to `number` slots after `after_ms` and before `before_ms`."""
    slots: list[int] = []
    while len(slots) < number:
        slot_ms = next_slot(timing, after_ms, after_local_ms)
        if slot_ms is None or slot_ms >= before_ms:
            break
        slots.append(slot_ms)
        after_ms, after_local_ms = slot_ms, None
    return slots


def skip_intervals(timing: Timing, slot_ms: int, until_ms: int) -> tuple[int, int]:
    """Advance from a slot by whole intervals, up to `until_ms` or the next excluded day.

    Return the number of intervals, which is 0 for other kinds of timing, and the slot reached.
    """
    if timing.every_ms is None:
        return 0, slot_ms
    zone = _zone(timing.zone)
    today = _local(slot_ms, zone).date().isoformat()
    later_days = [day for day in timing.excluded if day > today]
    if later_days:
        midnight = datetime.combine(date.fromisoformat(min(later_days)), time(), zone)
        until_ms = min(until_ms, _instant(midnight) - 1)
    count = max(0, until_ms - slot_ms) // timing.every_ms
    return count, slot_ms + count * timing.every_ms


def local_time_ms(timing: Timing, slot_ms: int) -> int | None:
    """Return a slot's local time, encoded as if it were UTC; None if the zone is irrelevant.

    If the zone's rules change, the slot keeps this local time.
    """
    if timing.cron is None or timing.zone == "UTC":
        return None
    local_ms = _instant(_local(slot_ms, _zone(timing.zone)).replace(tzinfo=UTC))
    # A clock that was never set shows 1969 west of Greenwich, and the log takes no negative time.
    return local_ms if local_ms >= 0 else None


def moved_slot(timing: Timing, slot_ms: int, slot_local_ms: int, now_ms: int) -> int | None:
    """Return a stored slot's instant under this machine's zone rules; None if it is unchanged."""
    if slot_ms <= now_ms or local_time_ms(timing, slot_ms) == slot_local_ms:
        return None
    if _is_interval_cron(timing):
        return next_slot(timing, now_ms)
    return _instant(_local_datetime(slot_local_ms, _zone(timing.zone)))


def due_ms(name: str, timing: Timing, slot_ms: int) -> int:
    """Return the slot plus its jitter, which is the same on every node."""
    if not timing.jitter_ms:
        return slot_ms
    digest = blake2b(f"{name}@{slot_ms}".encode(), digest_size=8).digest()
    return min(slot_ms + int.from_bytes(digest) % (timing.jitter_ms + 1), INTEGER_MAX)


def dst_remark(timing: Timing, slot_ms: int) -> str | None:
    """Return a note for users if a daylight saving change affects the slot."""
    if timing.cron is None:
        return None
    local = _local(slot_ms, _zone(timing.zone))
    cron = _compiled(timing.cron, UTC)
    if local.hour not in cron.hours or local.minute not in cron.minutes:
        return "moved: daylight saving skips the requested time"
    if local.replace(fold=0).utcoffset() != local.replace(fold=1).utcoffset():
        return "this hour comes twice on that day"
    return None


def suggest_zone(name: str) -> str | None:
    """Suggest a time zone with the same city or a similar name.

    This reads many files, so a running node must not call it.
    """
    known = sorted(available_timezones())
    city = name.rpartition("/")[2].lower()
    of_city = [each for each in known if each.rpartition("/")[2].lower() == city and "/" in each]
    return of_city[0] if of_city else closest(name, [each for each in known if "/" in each])


def _next(
    timing: Timing, zone: tzinfo, after_ms: int, after_local_ms: int | None = None
) -> int | None:
    if timing.at_ms is not None:
        return timing.at_ms if timing.at_ms > after_ms else None
    if timing.every_ms is not None:
        passed = max(0, after_ms - timing.from_ms)
        return timing.from_ms + (passed // timing.every_ms + 1) * timing.every_ms
    assert timing.cron is not None, "one of the three"
    start = _local(after_ms, zone)
    if after_local_ms is not None and not _is_interval_cron(timing):
        fired_at = _local_datetime(after_local_ms, zone)
        # If the zone's rules have changed, continue from the local time that has already fired. It
        # may now be a later instant, and must not fire again.
        start = start if start.replace(fold=0) == fired_at else fired_at
    cron = copy(_compiled(timing.cron, zone))
    cron.dt = start.replace(tzinfo=None) if cron.fixup_tz else start  # as its constructor does
    cron.excluded = timing.excluded
    for found in cron:
        if found.year > _YEAR_MAX:
            break
        # A local time in a repeated hour may denote an instant that has passed.
        if (slot_ms := _instant(found)) > after_ms:
            return slot_ms
    return None


@lru_cache(_COMPILED_MAX)
def _compiled(expression: str, zone: tzinfo) -> _Cron:
    """Parse an expression once: that can cost more than finding a slot. Iterate over a copy."""
    return _Cron(expression, datetime(2001, 1, 1, tzinfo=zone))


def _parse_when(when: object, zone: object) -> tuple[str, object]:
    """Parse `when` as a duration, else as a time in the zone, else as a cron expression."""
    text = str(when).strip()
    try:
        return "every_ms", parse_duration(text)
    except ValueError:
        pass
    try:
        moment = parse_timestamp(text)
    except InvalidTimestamp as error:
        raise TimingError("when", f"{text!r} is not a valid time: {error}") from None
    except ValueError:
        return "cron", text
    try:
        return "at_ms", _instant(moment if moment.tzinfo else moment.replace(tzinfo=_zone(zone)))
    except OverflowError:
        raise TimingError("when", f"{text} is out of range") from None


def _is_interval_cron(timing: Timing) -> bool:
    """Return whether the expression repeats at intervals, and not at fixed times of day."""
    return timing.cron is not None and any(
        field.startswith("*") for field in timing.cron.split()[:2]
    )


def _cron(given: object, seed: str) -> str:
    """Validate a cron expression or alias, and return its five fields."""
    try:
        text = cron_syntax.normalize(str(given), seed)
        never = next(copy(_compiled(text, UTC)), None) is None
    except ValueError as problem:
        raise TimingError("cron", str(problem)) from None
    except CronSimError:  # each field is valid on its own
        raise TimingError("cron", f'"{given}": bad day-of-month for that month') from None
    if never:
        raise TimingError("cron", f'"{given}" never fires')
    return text


def _days(value: object) -> tuple[str, ...]:
    if not isinstance(value, list | tuple) or len(value) > EXCLUDED_MAX:
        raise TimingError("excluded", f"expected a list of at most {EXCLUDED_MAX} days")
    try:
        return tuple(date.fromisoformat(day).isoformat() for day in value)
    except TypeError, ValueError:
        raise TimingError("excluded", "expected days like 2026-12-24") from None


def _zone(name: object) -> tzinfo:
    if name == "UTC":
        return UTC
    try:
        return zone_data.load(str(name))
    except ValueError as problem:
        raise TimingError("zone", str(problem)) from None


def _local(instant_ms: int, zone: tzinfo) -> datetime:
    return datetime.fromtimestamp(instant_ms // 1000, zone)


def _local_datetime(local_ms: int, zone: tzinfo) -> datetime:
    """Convert a local time from `local_time_ms` to a datetime in its zone."""
    return _local(local_ms, UTC).replace(tzinfo=zone)


def _instant(moment: datetime) -> int:
    return int(moment.timestamp()) * 1000
