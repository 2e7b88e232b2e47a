"""The grants that schedules require, which include those of their effects, and their redaction.

A schedule's *effects* are the writes that the cluster applies each time it fires, as
`[name, args]`. A caller who adds or runs a schedule must therefore be allowed to make those writes.
A caller who may neither read nor write their data sees only the keys, topics and queues that they
name.
"""

from typing import Any, Final

import apsw
import msgpack

from cluster.core.access.arguments import Args
from cluster.core.access.event_permissions import ALL_DATA
from cluster.core.access.permissions import (
    SHAPE_ERRORS,
    as_text,
    by_first_argument,
    needs_for_effects,
)
from cluster.core.access.redaction import Row, blank, without
from cluster.core.access.rules import AccessRules, Needs, Redacting, feature_rules
from cluster.core.access.targets import named_target
from cluster.core.machine.access.grants import ALL_NAMES, Need
from hooks.schedules import state as schedule_state
from tremula.errors import DefiniteError

EFFECTS_CHECKED_BYTES_MAX: Final = 128 * 1024
"""Effects in one redacted page of schedules: each of them is checked in the event loop."""
_READ_ACTIONS: Final = {
    "keys.write": "keys.read", "topics.publish": "topics.read", "topics.respond": "topics.read",
    "jobs.submit": "jobs.read", "jobs.manage": "jobs.read",
}  # fmt: skip


def _add(args: Args, connection: apsw.Connection) -> Needs:
    """The author of a schedule must be allowed to apply its effects now."""
    yield Need("schedules.write", as_text(args.name))
    yield from _deferred_effects(args.effects, connection)


def _all_schedules(args: Args, connection: apsw.Connection) -> Needs:
    yield Need("schedules.read", ALL_NAMES)


def _stored_effects(name: str, connection: apsw.Connection) -> Needs:
    known = schedule_state.find(connection, name)
    return () if known is None else _deferred_effects(known.definition["effects"], connection)


def _deferred_effects(effects: Any, connection: apsw.Connection) -> Needs:
    """Yield the needs of a schedule's effects. When they run, anyone may own a lease they name, and
    a job they name may be in any queue."""
    for need in needs_for_effects(effects, connection):
        if need.resource:
            yield Need(feature_rules().own_only[need.action])
        elif need.action == "jobs.manage":
            yield Need("jobs.manage", ALL_NAMES)
        yield need


def _schedule(schedule: Row, request: Redacting) -> Row:
    """Show the data of the effects to a caller who could read it or write it."""
    effects = schedule["definition"]["effects"]
    try:
        needs = list(needs_for_effects(effects, request.connection))
    except (DefiniteError, *SHAPE_ERRORS):  # the effects are malformed, or wait for a later request
        needs = list(ALL_DATA)
    reads = [need._replace(action=_READ_ACTIONS.get(need.action, need.action)) for need in needs]
    if request.allows(reads):
        return schedule
    if request.allows(needs):  # the error of a job belongs to its queue
        job_needs = (need for need in reads if need.action == "jobs.read")
        return schedule if request.allows(job_needs) else without(schedule, "error")
    targets = [
        [name, [_target(name, at, each) for at, each in enumerate(args)]] for name, args in effects
    ]
    definition = {**schedule["definition"], "effects": targets}
    return {**without(schedule, "error"), "definition": definition}


def _schedules(page: list[Row], request: Redacting) -> list[Row]:
    """End the page early if it has many effects. Clients keep reading until a page is empty."""
    redacted: list[Row] = []
    size = 0
    for schedule in page:
        size += len(msgpack.packb(schedule["definition"]["effects"]))
        if redacted and size > EFFECTS_CHECKED_BYTES_MAX:
            break
        redacted.append(_schedule(schedule, request))
    return redacted


def _target(effect: str, position: int, argument: Any) -> Any:
    """Keep the key, topic, queue or job name of an effect."""
    # The name is the first argument. `job.submit` has two: the queue and the job's name.
    name_count = 2 if effect == "job.submit" else 1
    is_name = isinstance(argument, str) and position < name_count
    return argument if is_name else blank(argument)


RULES: Final = AccessRules(
    needs={
        "schedule()": _add,
        "schedules()": _all_schedules,
        "effects": by_first_argument(_stored_effects),
    },
    targets={"effects": named_target("schedule")},
    redactions={"schedule": _schedule, "schedules": _schedules},
)
