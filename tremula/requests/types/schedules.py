"""Types of the requests for schedules.

A slot is one scheduled time. When it fires, the cluster applies the schedule's effects, which are
stored operations such as a publish or a put. `@closed` refuses unknown keys.
"""

from typing import Annotated, Literal, TypedDict

from tremula.requests.types.base import Count, Doc, Effects, Time, closed

Slot = Annotated[int, Doc("The next scheduled time, in milliseconds since 1970.")]
Due = Annotated[int, Doc("When that slot fires, including jitter.")]
LocalTime = Annotated[int, Doc("That slot as the local time of the schedule's zone.")]
Digest = Annotated[bytes, Doc("The hash of the effects for which the grants were checked.")]


@closed
class Timing(TypedDict, total=False):
    """When a schedule fires. Exactly one of `when`, `cron`, `every_ms` and `at_ms` is required."""

    when: Annotated[str | None, Doc("A string like `30 2 * * *`, `10m` or `2027-01-15T09:00`.")]
    cron: Annotated[str | None, Doc("A cron expression with five fields.")]
    every_ms: Annotated[Count | None, Doc("An interval.")]
    at_ms: Annotated[Count | None, Doc("A single time, in milliseconds since 1970.")]
    from_ms: Annotated[Count | None, Doc("The time from which the interval is counted.")]
    zone: Annotated[str | None, Doc("The time zone. Default: `UTC`.")]
    jitter_ms: Annotated[Count | None, Doc("The maximum extra delay of each firing.")]
    excluded: Annotated[list[str] | None, Doc("Days to skip, such as `2026-12-24`.")]


@closed
class ScheduleOptions(TypedDict, total=False):
    """Options of a schedule."""

    missed: Annotated[
        Literal["latest", "all", "none"] | None,
        Doc("Which missed slots to catch up on. Default: `latest`."),
    ]
    times: Annotated[Count | None, Doc("Stop after this many firings.")]
    pause_after: Annotated[Count | None, Doc("Pause after this many consecutive failures.")]


class ScheduleDefinition(ScheduleOptions):
    """The timing, effects and options of a schedule."""

    timing: Timing
    effects: Effects


class Schedule(TypedDict):
    """A schedule."""

    name: str
    definition: ScheduleDefinition
    actor: str | None
    slot_ms: Slot | None
    due_ms: Due | None
    shown_ms: LocalTime | None
    is_paused: bool
    fired: int
    skipped: int
    failures: Annotated[int, Doc("Consecutive failures.")]
    last_ms: Time | None
    error: str | None


class ScheduleDetails(Schedule):
    """A schedule, and where it is defined."""

    files: Annotated[list[str], Doc("The nodes whose configuration files define it.")]
    function: Annotated[str | None, Doc("The name of the job whose function declares it.")]
