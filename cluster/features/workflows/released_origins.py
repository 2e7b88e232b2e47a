"""Reconstruct the origins of jobs from before entry version 12.

A job's *origin* is the event or the parent run that started it (origin_table.py). Format 11 does
not store it, so it is inferred from this evidence, best first:

- The parent's journal lists the job as a child.
- A header names the parent or the event. Any client can set headers, so the job's *cause* (the
  revision whose handler submitted it) must confirm it.
- The cause alone, for a run that has lost its headers in `run.restart`, or was deleted. Such an
  origin is only *presumed*.

A job's id is the revision of its submission, so a cause may be an event or a job. After the
upgrade, a background task stores the result for each job, before retention removes more of the
evidence.
"""

from functools import partial
from typing import Final

import apsw

from cluster.core.machine import state
from cluster.features.workflows import origin_table, table
from cluster.features.workflows.origin_table import NO_ORIGIN, SINCE, JobOrigin
from cluster.features.workflows.table import Task
from pubsub import log
from pubsub.apply import Apply
from pubsub.group_state import job_tables
from tremula.events.event import JOB_SUBMITTED, KV_WRITE_COMMITTED, SYSTEM_TOPICS, expand_meta
from tremula.jobs.options import EVENT_HEADER, PARENT_HEADER

_ANCESTORS_MAX: Final = 32  # followed in one call; the task has stored those that still exist
_SKIPPED_JOBS_MAX: Final = 200  # that no effect has submitted; they cost about one traced job


def start_tracing(apply: Apply, previous_version: int) -> None:
    """Add the task when the cluster is upgraded."""
    if previous_version < SINCE <= apply.version:
        last = apply.connection.execute("SELECT max(id) FROM jobs").get
        if last is not None:
            table.add_task(apply.connection, Task.TRACE_ORIGINS, 0, last)


def trace_next(connection: apsw.Connection, last: int, after: int) -> None:
    """Store the origin of the next job that may have one, and add the task again for the rest."""
    job_id = connection.execute(
        "SELECT coalesce(min(id) FILTER (WHERE correlation IS NOT NULL), max(id))"
        " FROM (SELECT id, correlation FROM jobs WHERE id > ? AND id <= ? ORDER BY id LIMIT ?)",
        (after, last, _SKIPPED_JOBS_MAX),
    ).get
    if job_id is None:
        return
    for each, origin in trace(connection, job_id).items():
        origin_table.store(connection, each, origin)
    row = (Task.TRACE_ORIGINS, last, job_id)
    connection.execute("INSERT INTO workflow_tasks VALUES(?, 0, ?, ?)", row)


def is_tracing(connection: apsw.Connection) -> bool:
    query = "SELECT 1 FROM workflow_tasks WHERE task = ?"
    return bool(connection.execute(query, (Task.TRACE_ORIGINS,)).get)


def is_untraced(connection: apsw.Connection, job_id: int) -> bool:
    """Check whether a job may have an origin that is not stored."""
    if state.entry_version(connection) < SINCE:
        return True
    query = "SELECT 1 FROM workflow_tasks WHERE task = ?1 AND after < ?2 AND ?2 <= number"
    return bool(connection.execute(query, (Task.TRACE_ORIGINS, job_id)).get)


def trace(connection: apsw.Connection, job_id: int) -> dict[int, JobOrigin]:
    """Return the origins of a job and of its ancestors that are not stored yet, by id.

    This walks up from parent to parent. All jobs on the way get the event of the topmost one.
    """
    correlation = connection.execute("SELECT correlation FROM jobs WHERE id = ?", (job_id,)).get
    if correlation is None:  # every effect has one
        return {}
    parents: dict[int, int | None] = {}
    origin = NO_ORIGIN
    for _ in range(_ANCESTORS_MAX):
        stored = origin_table.find(connection, job_id)
        if stored is not None:
            origin = stored
            break
        if _exists(connection, job_id):
            origin = _of_job(connection, job_id)
        else:
            origin = _of_deleted_run(connection, job_id, correlation)
        if origin is not NO_ORIGIN:
            parents[job_id] = origin.parent
        if origin.parent is None:
            break
        job_id = origin.parent
    return {each: origin._replace(parent=parent) for each, parent in parents.items()}


def _of_job(connection: apsw.Connection, job_id: int) -> JobOrigin:
    """Return the parent or the event of a job. A header counts only if its cause confirms it."""
    parent = connection.execute("SELECT run FROM workflow_children WHERE id = ?", (job_id,)).get
    if parent is not None:
        return JobOrigin(parent)
    content = job_tables.summary_of(connection, job_id)
    headers = content.headers or {}
    _, correlation, cause, hops, _ = expand_meta(content.meta)
    if not (isinstance(cause, int) and 0 < cause < job_id):
        return NO_ORIGIN
    if headers.get(PARENT_HEADER) == str(cause):
        return JobOrigin(cause)
    if hops and content.headers == {} and "unique_ms" in content.policy:
        # The summary of a large run omits a header with a long key.
        headers = job_tables.content_of(connection, job_id).headers or {}
    if hops and EVENT_HEADER in headers:
        return _of_header(connection, headers[EVENT_HEADER], cause, correlation)
    run = table.find_run(connection, job_id)
    if run is None or not run.restarts:
        return NO_ORIGIN
    return _of_restarted_run(connection, job_id, cause, hops)


def _of_header(
    connection: apsw.Connection, header: str, cause: int, correlation: int | str | None
) -> JobOrigin:
    """Return the event in a header (`REVISION [KEY]`), if the job's cause confirms it."""
    revision, _, key = header.partition(" ")
    origin = _of_revision(connection, cause)
    if origin.topic is None and isinstance(correlation, int) and revision == str(correlation):
        origin = JobOrigin(revision=min(correlation, cause))  # the cause was a replay or a redrive
    if revision != str(origin.revision):
        return NO_ORIGIN
    if origin.topic is None and key:
        return origin._replace(topic=SYSTEM_TOPICS[KV_WRITE_COMMITTED], key=key)
    return origin


def _of_restarted_run(connection: apsw.Connection, run_id: int, cause: int, hops: int) -> JobOrigin:
    """Guess the origin of a run that has lost its headers, from its cause and its id.

    In format 11, a run that an event started always has an id (`unique_key`), and a child never
    has one. A guess that contradicts this is dropped.
    """
    unique_key = connection.execute("SELECT unique_key FROM jobs WHERE id = ?", (run_id,)).get
    origin = _presumed(connection, cause, hops)
    if origin.parent is not None:
        is_child = unique_key is None and _has_lost_children(connection, cause)
        return origin if is_child else NO_ORIGIN
    if unique_key is None:
        return NO_ORIGIN
    if origin.topic is None:  # by default, the id is the event's key
        return origin._replace(key=unique_key.partition("/")[2])
    return origin


def _of_deleted_run(connection: apsw.Connection, run_id: int, correlation: int | str) -> JobOrigin:
    """Guess the origin of a deleted ancestor from the cause of its submission.

    If retention has removed the submission, use `correlation`: the revision that began the whole
    chain of causes.
    """
    submission = log.event_at(connection, run_id)
    cause = correlation if submission is None else submission.causation_id
    if not (isinstance(cause, int) and 0 < cause < run_id):
        return NO_ORIGIN
    return _presumed(connection, cause, 1 if submission is None else submission.hops)


def _presumed(connection: apsw.Connection, cause: int, hops: int) -> JobOrigin:
    """Guess whether a cause is the job's parent or its event.

    `hops` counts the event handlers in the chain of causes. Without any, the cause is a job.
    """
    origin = _of_revision(connection, cause)
    if not hops or origin.topic == SYSTEM_TOPICS[JOB_SUBMITTED] or _exists(connection, cause):
        return JobOrigin(cause)
    return origin._replace(is_presumed=True)


def _of_revision(connection: apsw.Connection, revision: int) -> JobOrigin:
    read = partial(log.event_at, connection)
    event = read(revision)
    return JobOrigin(revision=revision) if event is None else origin_table.of_event(event, read)


def _has_lost_children(connection: apsw.Connection, job_id: int) -> bool:
    """Check whether a job may have had children that no journal lists any more."""
    run = table.find_run(connection, job_id)
    return not _exists(connection, job_id) or (run is not None and run.restarts > 0)


def _exists(connection: apsw.Connection, job_id: int) -> bool:
    return bool(connection.execute("SELECT 1 FROM jobs WHERE id = ?", (job_id,)).get)
