"""The operations on job definitions, and who may change them."""

from __future__ import annotations

from typing import Any, Final

import apsw
import msgpack

from cluster.core.machine.access import state as access_state
from cluster.core.machine.access.owners import may_replace
from cluster.core.machine.apply_context import ApplyContext
from pubsub.consumer_groups.competing import is_member
from pubsub.group_state import job_definitions
from pubsub.jobs import backfill
from pubsub.jobs.changes import queue_by_name
from tremula.events.event import expand_meta
from tremula.events.topics import patterns_overlap, validate_pattern
from tremula.jobs.defaults import validate_defaults
from tremula.jobs.routes import is_pattern
from tremula.limits.events import JOB_DEFINITIONS_BYTES_MAX, JOB_DEFINITIONS_MAX, JOB_PATTERNS_MAX
from tremula.values.arguments import is_count, malformed
from tremula.values.rejection import Rejection

NODES: Final = "hooks@"
"""The owner of the nodes' definitions: the prefix of their principals."""


def define(
    apply: ApplyContext, queue: Any, member: Any, functions: Any
) -> dict[str, str] | Rejection:
    """Apply `job.define`, and return the owner of each name that this worker may not define."""
    connection = apply.connection
    if problem := _validate(functions):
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
    protected = _protected(connection, found.id, existing, owner)
    refused = _conflicts(list(options), protected)
    job_definitions.add_worker(
        apply,
        found.id,
        member=member,
        owner=owner,
        options={name: each for name, each in options.items() if name not in refused},
        limits={each["name"]: each.get("concurrency") for each in functions},
    )
    backfill.advance(apply)  # so that a small backlog need not wait for the timer
    return {
        name: other
        for name, other in refused.items()
        if name not in existing or msgpack.unpackb(existing[name].options) != options[name]
    }


def prune(apply: ApplyContext, queue: Any) -> int | Rejection:
    """Apply `queue.prune`, and return how many definitions it has deleted."""
    found = queue_by_name(apply, queue)
    if isinstance(found, Rejection):
        return found
    apply.connection.execute(
        "DELETE FROM job_definitions WHERE group_id = ?1"
        " AND owner NOT IN (SELECT owner FROM job_workers WHERE group_id = ?1)",
        (found.id,),
    )
    return apply.connection.changes()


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


def _validate(functions: Any) -> str | None:
    if not isinstance(functions, list | tuple) or len(functions) > JOB_DEFINITIONS_MAX:
        return f"expected a list of at most {JOB_DEFINITIONS_MAX} functions"
    for each in functions:
        if not isinstance(each, dict) or each.keys() - {"name", "options", "concurrency"}:
            return "a function is a map with name, options and concurrency"
        if problem := validate_pattern(each.get("name"), "name"):
            return problem
        if problem := validate_defaults(each.get("options")):
            return f"{each['name']}: {problem}"
        if each.get("concurrency") is not None and not is_count(each["concurrency"], 1):
            return f"{each['name']}: concurrency: expected a positive integer"
    if len(msgpack.packb(functions)) > JOB_DEFINITIONS_BYTES_MAX:
        return f"the functions exceed {JOB_DEFINITIONS_BYTES_MAX} bytes"
    return None
