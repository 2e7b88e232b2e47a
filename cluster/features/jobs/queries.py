"""Requests that read queues and jobs."""

from dataclasses import asdict
from itertools import islice
from typing import Any, Final

import apsw
import msgpack

from cluster.core.server.caller import Caller
from cluster.core.server.context import ReadContext
from cluster.core.server.listings import page_size
from cluster.features.jobs.permissions import JobAccess
from cluster.features.stuck import pages
from hooks.attempts.job_submission import EVENT_TYPE
from pubsub.group_state import group_tables, job_definitions, job_retention, job_tables
from pubsub.job_statistics import INTERVAL_MS
from pubsub.jobs import listing
from pubsub.jobs import queues as job_queues
from tremula.jobs.validation import QUEUE_PREFIX
from tremula.limits.events import JOB_SCHEDULES_MAX
from tremula.values.rejection import Rejection

PREVIEW_CHARACTERS_MAX: Final = 200


def queues(
    context: ReadContext, after: str | None, limit: int | None, search: str | None
) -> object:
    """`queue.list` -> maps, by name."""
    return job_queues.listing(
        context.machine.connection, after or "", page_size(limit), search or ""
    )


def queue(context: ReadContext, name: str) -> object:
    """`queue.show` -> a map, as `queue.list` has it."""
    return job_queues.show(context.machine.connection, name)


def definitions(context: ReadContext, queue: str) -> object:
    """`queue.definitions` -> maps, by name."""
    connection = context.machine.connection
    group = group_tables.load_group(connection, QUEUE_PREFIX + queue)
    if group is None:
        return job_queues.unknown_queue(connection, queue)
    running = job_definitions.running_owners(connection, group.id)
    return [
        {
            "name": each.name,
            "owner": each.owner,
            "is_running": each.owner in running,
            "options": msgpack.unpackb(each.options),
        }
        for each in job_definitions.of_queue(connection, group.id).values()
    ]


def schedule_problems(context: ReadContext, caller: Caller, queue: str | None) -> object:
    """`job.schedule_problems` -> the reasons by name, or nil while the leader checks any."""
    connection = context.machine.connection
    if queue is None:
        return _own_schedule_problems(connection, _access_of(caller, connection))
    group = group_tables.load_group(connection, QUEUE_PREFIX + queue)
    if group is None:
        return job_queues.unknown_queue(connection, queue)
    query = "SELECT name, problem, is_pending FROM job_schedules WHERE group_id = ? ORDER BY name"
    rows = connection.execute(query, (group.id,)).fetchall()
    if any(is_pending for _, _, is_pending in rows):
        return None
    return {name: problem for name, problem, _ in rows if problem}


def _own_schedule_problems(connection: apsw.Connection, access: JobAccess | None) -> object:
    rows = connection.execute(
        "SELECT queue.name, schedule.name, problem FROM job_schedules AS schedule"
        " JOIN consumer_groups AS queue ON queue.id = group_id"
        " WHERE problem NOT NULL ORDER BY schedule.name"
    )
    visible = (
        (name, problem)
        for group, name, problem in rows
        if access is None or access.may_work_on(str(group).removeprefix(QUEUE_PREFIX))
    )
    return dict(islice(visible, JOB_SCHEDULES_MAX))


def budget(context: ReadContext) -> object:
    """`job.budget` -> a map."""
    connection = context.machine.connection
    trimmed = connection.execute("SELECT total(jobs) FROM job_trimmed_counts").get
    return {**job_retention.load_budget(connection)._asdict(), "trimmed": int(trimmed)}


def history(context: ReadContext, queue: str) -> object:
    """`queue.history` -> the attempts of the last hours."""
    machine = context.machine
    found = job_queues.show(machine.connection, queue)
    if isinstance(found, Rejection):
        return found
    now_ms = max(machine.wall_ms, context.node.wall_ms())  # an idle cluster's clock stands still
    intervals = machine.job_statistics.history(queue, now_ms)
    return {"interval_ms": INTERVAL_MS, "intervals": [asdict(each) for each in intervals]}


def job(context: ReadContext, queue: str, job_id: int) -> object:
    """`job.show` -> a map with everything about a job."""
    machine = context.machine
    shown = listing.show(machine.connection, queue, job_id)
    nodes = [name for name, *_ in machine.members]
    if isinstance(shown, dict) and (report := pages.of_job(machine.connection, nodes, job_id)):
        shown["stuck"] = report.describe()
    return shown


def jobs(
    context: ReadContext,
    caller: Caller,
    queue: str | None,
    filters: dict[str, Any] | None,
    after: int | None,
    limit: int | None,
    connection: apsw.Connection,
) -> object:
    """`job.list` -> maps, by id."""
    access = _access_of(caller, connection)
    found = listing.listing(connection, queue, filters or {}, after or 0, page_size(limit), access)
    if isinstance(found, Rejection):
        return found
    return [{**job, "payload_preview": _payload_preview(connection, job, access)} for job in found]


def _payload_preview(
    connection: apsw.Connection, job: dict[str, Any], access: JobAccess | None
) -> str | None:
    """Return the start of a payload, unless it is large, binary, or an event with other grants."""
    if not 0 < job["size_bytes"] < job_tables.SUMMARIZED_FROM_BYTES:
        return None
    if access is not None and not access.may_read_content(job["queue"], job["id"]):
        return None
    content = job_tables.content_of(connection, job["id"])
    if content.content_type == EVENT_TYPE:
        return None
    try:
        return content.payload.decode()[:PREVIEW_CHARACTERS_MAX]
    except UnicodeDecodeError:
        return None


def job_ids(
    context: ReadContext,
    caller: Caller,
    queue: str,
    filters: dict[str, Any] | None,
    after: int | None,
    connection: apsw.Connection,
) -> object:
    """`job.find` -> ids."""
    access = _access_of(caller, connection)
    return listing.matching_ids(connection, queue, filters or {}, after or 0, access)


def job_counts(
    context: ReadContext,
    caller: Caller,
    queue: str | None,
    filters: dict[str, Any] | None,
    connection: apsw.Connection,
) -> object:
    """`job.count` -> maps, one for each queue and state with matches."""
    return listing.counts(connection, queue, filters or {}, _access_of(caller, connection))


def _access_of(caller: Caller, connection: apsw.Connection) -> JobAccess | None:
    grants = caller.authorizer.restricted_grants
    return None if grants is None else JobAccess(connection, grants)
