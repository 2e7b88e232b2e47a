"""The option `schedule` of `@job` and of Django's tasks (docs/adr/0091-periodic-jobs.md)."""

import json
from collections.abc import Callable, Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, field
from typing import Any, Final, Literal, NamedTuple, get_args

from tremula.events.topics import validate_name
from tremula.jobs.options import as_json
from tremula.values.units import Duration, in_ms

Missed = Literal["latest", "all", "none"]
NO_SCHEDULES: Final = "[]"
_CRON_FIELDS: Final = 5


@dataclass(frozen=True)
class Schedule:
    """When a job's function runs, and with which arguments: `@job("mail", schedule=...)`."""

    when: Duration  # a cron expression, or an interval such as "10m", which counts from 1970
    _: KW_ONLY
    args: Sequence[object] = ()  # the function's positional arguments
    kwargs: Mapping[str, object] = field(default_factory=dict)  # its keyword arguments
    name: str = ""  # distinguishes several schedules of one function
    zone: str | None = None  # the time zone; by default UTC, or Django's `TIME_ZONE`
    jitter: Duration | None = None  # delays each run by a varying amount up to this
    excluded: Sequence[str] = ()  # days to skip, such as "2026-12-24"
    missed: Missed = "latest"  # which runs are caught up after an outage


Schedules = Duration | Schedule | Sequence[Schedule]


class RegisteredSchedule(NamedTuple):
    """A schedule in the request `job.define`."""

    label: str
    timing: dict[str, Any]
    payload: bytes  # JSON; veto rules rewrite it at the position that it has in `job.submit`
    missed: str

    def full_name(self, queue: str, job: str) -> str:
        return f"{queue}:{job}:{self.label}" if self.label else f"{queue}:{job}"


def encode_schedules(
    given: Schedules | None, payload_of: Callable[[Schedule], object], zone: str = "UTC"
) -> str:
    """Return the schedules as JSON, for a `Policy`. Raises ValueError."""
    if given is None:
        return NO_SCHEDULES
    listed: Sequence[Any] = given if isinstance(given, list | tuple) else [given]
    schedules = [each if isinstance(each, Schedule) else Schedule(each) for each in listed]
    try:
        if len({each.name for each in schedules}) < len(schedules):
            raise ValueError("give each its own name, as in Schedule(WHEN, name=...)")
        for each in schedules:
            _check(each)
        rows = [
            (each.name, _timing(each, zone), as_json(payload_of(each)), each.missed)
            for each in schedules
        ]
        return json.dumps(rows)
    except (TypeError, ValueError) as error:
        raise ValueError(f"schedule: {error}") from None


def decode_schedules(encoded: str) -> list[RegisteredSchedule]:
    return [
        RegisteredSchedule(label, timing, payload.encode(), missed)
        for label, timing, payload, missed in json.loads(encoded)
    ]


def _check(schedule: Schedule) -> None:
    if schedule.name != "" and (problem := validate_name(schedule.name, "name")):
        raise ValueError(problem)
    if schedule.missed not in get_args(Missed):
        raise ValueError(f"missed: expected one of {', '.join(get_args(Missed))}")
    if isinstance(schedule.args, str) or isinstance(schedule.excluded, str):
        raise TypeError("args and excluded must be lists")


def _timing(schedule: Schedule, default_zone: str) -> dict[str, Any]:
    """Return a schedule's timing as a request has it.

    The cluster checks the zone and the cron fields later, so that a typo does not stop a worker.
    """
    when = schedule.when
    timing: dict[str, Any] = {
        "zone": str(schedule.zone or default_zone),
        "jitter_ms": in_ms("jitter", schedule.jitter),
        "excluded": sorted(map(str, schedule.excluded)),
    }
    if isinstance(when, str) and (when.startswith("@") or len(when.split()) == _CRON_FIELDS):
        return {"cron": when, **timing}
    try:
        return {"every_ms": in_ms("when", when), **timing}
    except TypeError, ValueError:
        expected = 'a cron expression like "30 2 * * *", or an interval like "10m"'
        raise ValueError(f"expected {expected}, got {when!r}") from None
