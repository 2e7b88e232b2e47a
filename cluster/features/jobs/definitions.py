"""The operations on job definitions, and who may change them.

When a worker joins a queue, it registers its functions with `job.define`. A *definition* has the
default options for jobs of one name or pattern. A function may also declare schedules. A definition
belongs to the principal that registered it, and is protected from other principals while access
control is on. All nodes count as one owner.

`program` names the application that a worker belongs to, and `queues` lists the queues that it
serves. The schedules that this program has declared in any other queue are *withdrawn*.
"""

from collections.abc import Iterable
from typing import Any, Final, get_args

import apsw
import msgpack

from cluster.core.machine.access import state as access_state
from cluster.core.machine.access.owners import may_replace
from cluster.core.machine.apply_context import ApplyContext
from pubsub.consumer_groups.competing import is_member
from pubsub.group_state import job_definitions, job_renames, job_schedules
from pubsub.group_state.job_renames import Address
from pubsub.jobs import backfill
from pubsub.jobs.changes import queue_by_name
from tremula.events.event import expand_meta
from tremula.events.topics import patterns_overlap, validate_name, validate_pattern
from tremula.jobs.defaults import validate_defaults
from tremula.jobs.options import JSON
from tremula.jobs.periodic import Missed, RegisteredSchedule
from tremula.jobs.routes import is_pattern
from tremula.jobs.validation import QUEUE_PREFIX
from tremula.limits.events import (
    JOB_DEFINITIONS_BYTES_MAX,
    JOB_DEFINITIONS_MAX,
    JOB_PATTERNS_MAX,
    JOB_SCHEDULES_MAX,
)
from tremula.values.arguments import is_count, malformed
from tremula.values.rejection import Rejection

NODES: Final = "hooks@"
"""The owner of the nodes' definitions: the prefix of their principals."""
_FUNCTION_FIELDS: Final = {"name", "options", "concurrency", "schedules"}


def define(
    apply: ApplyContext,
    queue: Any,
    member: Any,
    functions: Any,
    program: Any = None,
    queues: Any = None,
    renames: Any = None,
) -> dict[str, str] | Rejection:
    """Apply `job.define`: register the functions and schedules of the worker `member`.

    Definitions of other owners are left unchanged. Return those names with their owners, except
    where the worker declares the same options and no schedules, and so loses nothing.
    """
    connection = apply.connection
    problem = _validate(functions, apply.version) or _validate_program(program, queues)
    if problem := problem or _validate_renames(renames):
        return malformed(f"job.define: {problem}")
    found = queue_by_name(apply, queue)
    if isinstance(found, Rejection):
        return found
    actor = expand_meta(apply.meta)[0] or "anonymous"
    owner = NODES if actor.startswith(NODES) else actor
    query = "SELECT 1 FROM job_workers WHERE group_id = ? AND member = ? AND owner != ?"
    if (
        not is_member(apply, found.id, member)
        or connection.execute(query, (found.id, member, owner)).get
    ):
        return Rejection("unknown_member", f'the caller has no such worker in queue "{queue}"')
    options = {each["name"]: each["options"] for each in functions}
    existing = job_definitions.of_queue(connection, found.id)
    names = options.keys() | existing.keys()
    if len(names) > JOB_DEFINITIONS_MAX or sum(map(is_pattern, names)) > JOB_PATTERNS_MAX:
        return Rejection(
            "limit_exceeded",
            f"a queue has at most {JOB_DEFINITIONS_MAX} definitions, {JOB_PATTERNS_MAX} of them"
            " patterns",
        )
    schedules = {each["name"]: _schedules_of(queue, each) for each in functions}
    if _count_schedules(connection, found.id, schedules) > JOB_SCHEDULES_MAX:
        return Rejection("limit_exceeded", f"a queue has at most {JOB_SCHEDULES_MAX} schedules")
    given = {name: each and Address(*each) for name, each in (renames or {}).items()}
    former = {name: given.get(name) for name in options if given.get(name, True)}
    if problem := job_renames.find_conflict(connection, queue, former):
        return malformed(f"job.define: {problem}")
    protected = _protected(connection, found.id, existing, owner)
    refused = _conflicts(list(options), protected)
    accepted = {name: each for name, each in former.items() if name not in refused}
    job_renames.declare(apply, queue, member, owner, accepted)
    job_definitions.add_worker(
        apply,
        found.id,
        member=member,
        owner=owner,
        program=actor if owner == NODES else program,
        schedules=schedules,
        options={name: each for name, each in options.items() if name not in refused},
        limits={each["name"]: each.get("concurrency") for each in functions},
    )
    job_renames.review(apply, found.id)
    job_schedules.retry_refused(connection, found.id)
    if program is not None and queues is not None:
        job_schedules.withdraw(apply, owner, program, _groups([queue, *queues]))
    # Apply the new defaults to waiting jobs now, so that a small backlog need not wait for the
    # timer.
    backfill.advance(apply)
    return {
        name: other
        for name, other in refused.items()
        if schedules[name]
        or name not in existing
        or msgpack.unpackb(existing[name].options) != options[name]
    }


def withdraw(apply: ApplyContext, queues: Any) -> int | Rejection:
    """Apply `job.withdraw`: end the schedules that a node has declared outside of `queues`."""
    node = expand_meta(apply.meta)[0] or NODES
    if problem := _validate_program(node, queues):
        return malformed(f"job.withdraw: {problem}")
    return job_schedules.withdraw(apply, NODES, node, _groups(queues or ()))


def must_withdraw(connection: apsw.Connection, node: str, queues: list[str]) -> bool:
    """Return whether a node's principal has declared schedules outside of these queues."""
    return bool(job_schedules.left_behind(connection, NODES, node, _groups(queues)))


def prune(apply: ApplyContext, queue: Any) -> int | Rejection:
    """Apply `queue.prune`, and return how many definitions it has deleted."""
    found = queue_by_name(apply, queue)
    if isinstance(found, Rejection):
        return found
    job_schedules.prune(apply, found.id)
    apply.connection.execute(
        "DELETE FROM job_definitions WHERE group_id = ?1"
        " AND owner NOT IN (SELECT owner FROM job_workers WHERE group_id = ?1)",
        (found.id,),
    )
    deleted = apply.connection.changes()
    job_renames.prune(apply)
    return deleted


def _groups(queues: Iterable[str]) -> list[str]:
    return [QUEUE_PREFIX + queue for queue in queues]


def _schedules_of(queue: str, function: dict[str, Any]) -> dict[str, bytes] | None:
    """Return the packed definitions of a function's schedules by name, or None to keep them."""
    rows = function.get("schedules", ())
    if rows is None:
        return None
    definitions = {}
    for each in map(RegisteredSchedule._make, rows):
        effect = ["job.submit", [queue, function["name"], each.payload, JSON, None, None]]
        definition = {"timing": each.timing, "effects": [effect], "missed": each.missed}
        definitions[each.full_name(queue, function["name"])] = msgpack.packb(definition)
    return definitions


def _count_schedules(
    connection: apsw.Connection, group_id: int, by_job: dict[str, dict[str, bytes] | None]
) -> int:
    """Return how many schedules a queue has if these replace those of their functions."""
    stored = connection.execute("SELECT job FROM job_schedules WHERE group_id = ?", (group_id,))
    kept = sum(by_job.get(str(job)) is None for (job,) in stored)
    return kept + sum(len(each or ()) for each in by_job.values())


def _protected(
    connection: apsw.Connection,
    group_id: int,
    existing: dict[str, job_definitions.Definition],
    actor: str,
) -> dict[str, str]:
    """Return the owner of each definition that `actor` may not replace."""
    if actor == NODES or not access_state.is_on(connection):
        return {}
    owners = {each.owner for each in existing.values()}
    others = {owner for owner in owners if not may_replace(connection, owner, actor)}
    if NODES not in job_definitions.running_owners(connection, group_id):
        others.discard(NODES)  # the functions have moved from the nodes to a worker
    return {name: each.owner for name, each in existing.items() if each.owner in others}


def _conflicts(names: list[str], protected: dict[str, str]) -> dict[str, str]:
    """Return the names that would change the options of another owner's jobs, with that owner."""
    patterns = list(filter(is_pattern, protected))
    conflicts = {}
    for name in names:
        overlapping = (each for each in patterns if patterns_overlap(each, name))
        other = name if name in protected else next(overlapping, None)
        if other is not None:
            conflicts[name] = protected[other]
    return conflicts


def _validate(functions: Any, version: int) -> str | None:
    if not isinstance(functions, list | tuple) or len(functions) > JOB_DEFINITIONS_MAX:
        return f"expected a list of at most {JOB_DEFINITIONS_MAX} functions"
    for each in functions:
        if not isinstance(each, dict) or each.keys() - _FUNCTION_FIELDS:
            return "a function is a map with name, options, concurrency and schedules"
        if problem := validate_pattern(each.get("name"), "name"):
            return problem
        if problem := validate_defaults(each.get("options"), version) or _validate_schedules(each):
            return f"{each['name']}: {problem}"
        if each.get("concurrency") is not None and not is_count(each["concurrency"], 1):
            return f"{each['name']}: concurrency: expected a positive integer"
    if len(msgpack.packb(functions)) > JOB_DEFINITIONS_BYTES_MAX:
        return f"the functions exceed {JOB_DEFINITIONS_BYTES_MAX} bytes"
    return None


def _validate_schedules(function: dict[str, Any]) -> str | None:
    """Check the shape of a function's schedules. The leader parses their timings later."""
    rows = function.get("schedules")
    if rows is None:
        return None
    if not isinstance(rows, list | tuple) or len(rows) > JOB_SCHEDULES_MAX:
        return f"expected a list of at most {JOB_SCHEDULES_MAX} schedules"
    if rows and is_pattern(function["name"]):
        return "a schedule needs a job name, not a pattern"
    return None if all(map(_is_schedule, rows)) else "a schedule is [name, timing, payload, missed]"


def _is_schedule(row: Any) -> bool:
    if not isinstance(row, list | tuple) or len(row) != len(RegisteredSchedule._fields):
        return False
    schedule = RegisteredSchedule(*row)
    return (
        (schedule.label == "" or validate_name(schedule.label, None) is None)
        and isinstance(schedule.timing, dict)
        and isinstance(schedule.payload, bytes)
        and schedule.missed in get_args(Missed)
    )


def _validate_renames(renames: Any) -> str | None:
    if renames is None:
        return None
    if not isinstance(renames, dict) or len(renames) > JOB_DEFINITIONS_MAX:
        return "renames: expected a map of job names"
    for name, address in renames.items():
        if address is None:
            continue
        if not (isinstance(address, list | tuple) and len(address) == len(Address._fields)):
            return "renames: a former name is [queue, name]"
        for part in (name, *address):
            if problem := validate_name(part, "renames"):
                return problem
    return None


def _validate_program(program: Any, queues: Any) -> str | None:
    is_list = isinstance(queues, list | tuple) and len(queues) <= JOB_DEFINITIONS_MAX
    if queues is not None and not (is_list and all(isinstance(each, str) for each in queues)):
        return f"queues: expected a list of at most {JOB_DEFINITIONS_MAX} names"
    return None if program is None else validate_name(program, "program")
