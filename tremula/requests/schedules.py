"""Requests for schedules.

A slot is one scheduled time. When it fires, the cluster applies the schedule's effects, which are
stored operations such as a publish or a put.

Each empty function declares one request's arguments and result. `@Request` gives its name, how a
node serves it, its implementation, the grant that it needs (`"name()"` is a function that computes
it), and whether nearly full disks refuse it (GROWS) or not (BOUNDED). row.py explains the keywords.
"""

# mypy: disable-error-code="empty-body, untyped-decorator"
from __future__ import annotations

from typing import TYPE_CHECKING, Any

from tremula.requests.row import (
    ACTION,
    ALL_EFFECTS,
    BOUNDED,
    GROWS,
    INTERNAL,
    MUTATION,
    PAGE,
    QUERY,
    READ,
    Request,
)

if TYPE_CHECKING:
    from tremula.requests.types import schedules as t
    from tremula.requests.types.base import (
        AfterName,
        Changed,
        Count,
        Done,
        Effects,
        IsNew,
        Level,
        Limit,
        Search,
        Time,
    )


@Request(
    "schedule.add",
    ACTION,
    "cluster.features.schedules.admin:add",
    "schedule()",
    GROWS,
    vetoed=ALL_EFFECTS,
    nests="schedule",
    also="effects",
)
def schedule_add(
    name: str, timing: t.Timing, effects: Effects, options: t.ScheduleOptions | None = None
) -> IsNew:
    """Create or replace a schedule. An identical definition keeps its next run and counters."""


@Request(
    "schedule.remove",
    MUTATION,
    "hooks.schedules.state:remove",
    "schedules.write name",
    BOUNDED,
    since=6,
)
def schedule_remove(name: str) -> Done:
    """Delete a schedule."""


@Request(
    "schedule.pause",
    MUTATION,
    "hooks.schedules.state:pause",
    "schedules.write name",
    BOUNDED,
    since=6,
)
def schedule_pause(name: str) -> Changed:
    """Pause a schedule."""


@Request(
    "schedule.resume",
    ACTION,
    "cluster.features.schedules.admin:resume",
    "schedules.write name",
    BOUNDED,
    also="effects",
)
def schedule_resume(name: str) -> Changed:
    """Resume a paused schedule."""


@Request(
    "schedule.run",
    ACTION,
    "cluster.features.schedules.admin:run",
    "schedules.write name",
    GROWS,
    also="effects",
)
def schedule_run(name: str, from_ms: Count | None = None, to_ms: Count | None = None) -> int:
    """Apply a schedule's effects once now, or for each slot in a time range. Return the number of
    runs."""


@Request(
    "schedule.list",
    PAGE,
    "cluster.features.schedules.admin:page",
    "schedules()",
    redact="schedules",
    paged_by="name",
    ends_pages_early=True,
)
def schedule_list(
    after: AfterName | None = None,
    limit: Limit | None = None,
    level: Level | None = None,
    search: Search | None = None,
) -> list[t.Schedule]:
    """List the schedules."""


@Request(
    "schedule.show",
    READ,
    "cluster.features.schedules.admin:show",
    "schedules.read name",
    redact="schedule",
)
def schedule_show(name: str) -> t.ScheduleDetails:
    """Describe a schedule."""


@Request("schedule.next", QUERY, "cluster.features.schedules.admin:coming", "schedules.read name")
def schedule_next(name: str, number: Count | None = None) -> list[Time]:
    """Return the next times of a schedule: 5 by default, and at most 1,000."""


@Request(
    "schedule.define",
    INTERNAL,
    "hooks.schedules.state:define",
    "",
    GROWS,
    since=6,
    audit="schedule.add",
)
def schedule_define(
    name: str,
    definition: t.ScheduleDefinition,
    slot_ms: t.Slot,
    due_ms: t.Due,
    shown_ms: t.LocalTime | None = None,
    starts_now: bool | None = None,
) -> IsNew:
    """Store a schedule with its first slot."""


@Request(
    "schedule.declare",
    INTERNAL,
    "cluster.features.schedules.operations:declare",
    "",
    BOUNDED,
    since=6,
)
def schedule_declare(
    node: str,
    name: str,
    definition: t.ScheduleDefinition | None,
    slot_ms: t.Slot | None = None,
    due_ms: t.Due | None = None,
    shown_ms: t.LocalTime | None = None,
) -> str:
    """Record a schedule of a node's configuration file."""


@Request(
    "schedule.restart",
    INTERNAL,
    "hooks.schedules.state:restart",
    "",
    BOUNDED,
    since=6,
    arguments_since=(16,),
    audit="schedule.resume",
)
def schedule_restart(
    name: str,
    slot_ms: t.Slot | None,
    due_ms: t.Due | None,
    shown_ms: t.LocalTime | None = None,
    digest: t.Digest | None = None,
    skipped: Count | None = None,
) -> Changed:
    """Resume a schedule at a given slot, and count a waiting slot that its pause has skipped."""


@Request("schedule.fire", INTERNAL, "hooks.schedules.runs:fire", "", GROWS, since=6)
def schedule_fire(firings: list[list[Any]]) -> int:
    """Fire due schedules, and return their number."""


@Request("schedule.install", INTERNAL, "hooks.schedules.periodic:install", "", BOUNDED, since=13)
def schedule_install(installations: list[list[Any]]) -> int:
    """Store the schedules of job functions with their first slots, and return their number."""


@Request("schedule.move", INTERNAL, "hooks.schedules.state:move", "", BOUNDED, since=6)
def schedule_move(moves: list[list[Any]]) -> int:
    """Move slots after a change of time zone rules, and return their number."""


@Request(
    "schedule.act",
    INTERNAL,
    "hooks.schedules.runs:run_slots",
    "",
    GROWS,
    since=6,
    audit="schedule.run",
)
def schedule_act(name: str, slots_ms: list[Time], digest: t.Digest | None = None) -> int:
    """Apply a schedule's effects for given slots, and return the number of runs."""
