"""Install the schedules that job functions declare.

When a worker registers a function with a schedule, the declaration is stored as *pending*. The
state machine cannot compute its first *slot* (scheduled time), because time zone data may differ
between nodes. So the leader checks the timing and computes that slot (`plan`), and every node then
stores the result as an ordinary schedule (`install`).
"""

from collections.abc import Iterable
from hashlib import sha256
from typing import Any, Final, NamedTuple

import apsw
import msgpack

from hooks.schedules import state as schedule_state
from hooks.schedules.firing import next_times
from hooks.schedules.timing import parse
from pubsub.apply import Apply
from pubsub.group_state.group_tables import truncate_error
from tremula.events.event import compress_meta
from tremula.values.arguments import is_count, malformed
from tremula.values.rejection import Rejection

INSTALLED_MAX: Final = 4  # by one operation; finding a rare slot takes up to 20 ms


class Installation(NamedTuple):
    """The leader's plan for one declaration."""

    group_id: int
    name: str
    digest: bytes  # of the declaration, which may change before this is applied
    timing: dict[str, Any] | str  # or why it is invalid
    slot_ms: int | None = None
    due_ms: int | None = None  # the slot plus its jitter
    shown_ms: int | None = None  # the slot's local time


def next_due(connection: apsw.Connection) -> int | None:
    """Return 0 if a declaration is pending."""
    query = "SELECT 0 FROM job_schedules INDEXED BY job_schedules_pending WHERE is_pending LIMIT 1"
    due_ms: int | None = connection.execute(query).get
    return due_ms


def plan(connection: apsw.Connection, wall_ms: int) -> list[list[Any]]:
    """Return the argument of `schedule.install`."""
    rows: Iterable[Any] = connection.execute(
        "SELECT group_id, name, definition FROM job_schedules INDEXED BY job_schedules_pending"
        " WHERE is_pending ORDER BY group_id, name LIMIT ?",
        (INSTALLED_MAX,),
    )
    return [list(_plan(group_id, name, packed, wall_ms)) for group_id, name, packed in rows]


def _plan(group_id: int, name: str, packed: bytes, wall_ms: int) -> Installation:
    digest = sha256(packed).digest()
    try:
        timing = parse(msgpack.unpackb(packed)["timing"], name)
    except ValueError as problem:
        return Installation(group_id, name, digest, truncate_error(str(problem)))
    times = next_times(name, timing, wall_ms)
    return Installation(group_id, name, digest, timing.to_wire(), *times)


def install(apply: Apply, installations: Any) -> int | Rejection:
    """Apply `schedule.install`, and return how many declarations were still pending."""
    if not isinstance(installations, list | tuple) or not all(map(_is_valid, installations)):
        return malformed("schedule.install: expected a list of installations")
    return sum(_install(apply, Installation(*each)) for each in installations[:INSTALLED_MAX])


def _install(apply: Apply, planned: Installation) -> bool:
    key = (planned.group_id, planned.name)
    row: Any = apply.connection.execute(
        "SELECT owner, is_installed, problem, definition FROM job_schedules"
        " WHERE group_id = ? AND name = ? AND is_pending",
        key,
    ).fetchone()
    if row is None:
        return False
    owner, is_installed, earlier_problem, packed = row
    if sha256(packed).digest() != planned.digest:
        return False
    problem: str | None
    if isinstance(planned.timing, str):
        problem = planned.timing
    elif not is_installed and schedule_state.find(apply.connection, planned.name):
        problem = "another schedule has this name: remove it, or use Schedule(name=...)"
    else:
        problem = _store(apply, planned, owner, msgpack.unpackb(packed))
    if problem not in (None, earlier_problem):
        apply.warn("a function's schedule was refused", schedule=planned.name, reason=problem)
    apply.connection.execute(
        "UPDATE job_schedules SET is_pending = 0, is_installed = ?, problem = ?"
        " WHERE group_id = ? AND name = ?",
        (is_installed or problem is None, problem, *key),
    )
    return True


def _store(apply: Apply, planned: Installation, owner: str, declared: dict[str, Any]) -> str | None:
    """Store the schedule with its owner as the author. Return why that is impossible, or None."""
    times = (planned.slot_ms, planned.due_ms, planned.shown_ms)
    if apply.version < schedule_state.KEPT_SLOTS_SINCE:
        times = _released_times(apply, planned)
    definition = {**declared, "timing": planned.timing}
    meta = apply.meta
    apply.meta = compress_meta(owner, None, None, 0, None)
    stored = schedule_state.store(apply, planned.name, definition, *times)
    apply.meta = meta
    return stored.detail if isinstance(stored, Rejection) else None


def _released_times(
    apply: Apply, planned: Installation
) -> tuple[int | None, int | None, int | None]:
    """Before entry version 16, only a function's schedule kept a slot that waits for its jitter."""
    known = schedule_state.find(apply.connection, planned.name)
    if known is not None and known.definition["timing"] == planned.timing:
        return known.slot_ms, known.due_ms, known.shown_ms
    return planned.slot_ms, planned.due_ms, planned.shown_ms


def _is_valid(value: Any) -> bool:
    if not isinstance(value, list | tuple) or len(value) != len(Installation._fields):
        return False
    planned = Installation(*value)
    has_key = is_count(planned.group_id) and isinstance(planned.name, str)
    return has_key and isinstance(planned.timing, dict | str)


def problems(connection: apsw.Connection) -> list[tuple[str, str]]:
    """Return the name of each declaration that was refused, with the reason."""
    query = "SELECT name, problem FROM job_schedules WHERE problem NOT NULL ORDER BY name"
    return [(str(name), str(problem)) for name, problem in connection.execute(query)]
