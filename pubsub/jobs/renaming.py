"""Give the jobs of a renamed function its present queue and name (see `job_renames`).

The leader's timer operation `job.due` does this for a bounded number of jobs at a time. A running
job keeps its address until its attempt ends. Completed and cancelled jobs keep theirs for good.
"""

from typing import Any, Final

import apsw

from pubsub.apply import Apply
from pubsub.group_state import group_tables, holds, job_renames, leasing_groups
from pubsub.group_state.job_renames import Address
from pubsub.group_state.job_tables import JobRow
from pubsub.group_state.job_transfer import move_job
from pubsub.group_state.queue import Queue
from tremula.jobs.states import DEAD, RUNNING
from tremula.jobs.validation import QUEUE_PREFIX
from tremula.limits.events import JOBS_BACKFILL_SCANNED_MAX, JOBS_BACKFILLED_MAX

REPEAT_MS: Final = 1_000  # between two passes of a scan


def next_due(connection: apsw.Connection) -> int | None:
    """Return when `advance` has work, on the steady clock."""
    due_ms: int | None = connection.execute("SELECT min(due_ms) FROM job_rename_scans").get
    return due_ms


def advance(apply: Apply, steady_ms: int) -> int:
    """Handle one slice of one scan, and return the number of slices: 1 or 0."""
    execute = apply.connection.execute
    scan = execute(
        "DELETE FROM job_rename_scans WHERE (queue, name) = (SELECT queue, name"
        "  FROM job_rename_scans WHERE due_ms <= ? ORDER BY after_id, queue, name LIMIT 1)"
        " RETURNING queue, name, after_id, repeat_after_id",
        (steady_ms,),
    ).get
    if scan is None:
        return 0
    *address, after_id, repeat_after_id = scan
    source = Address(*address)
    target = job_renames.successor(apply.connection, source)
    group = group_tables.load_group(apply.connection, QUEUE_PREFIX + source.queue)
    if target is None or group is None:
        return 1
    job_ids, end_id = _next_slice(apply.connection, group.id, source.name, after_id)
    if _rename_all(apply, job_ids, source, target):
        repeat_after_id = min(after_id, after_id if repeat_after_id is None else repeat_after_id)
    statement = "INSERT INTO job_rename_scans VALUES(?, ?, ?, ?, ?)"
    if end_id is not None:
        execute(statement, (*source, end_id, repeat_after_id, 0))
    elif repeat_after_id is not None:
        execute(statement, (*source, repeat_after_id, None, apply.steady_ms + REPEAT_MS))
    return 1


def _next_slice(
    connection: apsw.Connection, group_id: int, name: str, after_id: int
) -> tuple[list[int], int | None]:
    """Return some jobs to rename, and the last id that was examined unless no job follows."""
    query = "SELECT id FROM jobs WHERE id > ? ORDER BY id LIMIT 1 OFFSET ?"
    end_id: int | None = connection.execute(query, (after_id, JOBS_BACKFILL_SCANNED_MAX)).get
    rows: list[Any] = connection.execute(
        "SELECT id FROM jobs NOT INDEXED WHERE id > ? AND id <= coalesce(?, (SELECT max(id)"
        " FROM jobs)) AND group_id = ? AND name = ? AND (ended_ms IS NULL OR state = ?)"
        " ORDER BY id LIMIT ?",
        (after_id, end_id, group_id, name, DEAD, JOBS_BACKFILLED_MAX),
    ).fetchall()
    job_ids = [job_id for (job_id,) in rows]
    return job_ids, job_ids[-1] if len(job_ids) == JOBS_BACKFILLED_MAX else end_id


def _rename_all(apply: Apply, job_ids: list[int], source: Address, target: Address) -> bool:
    """Return whether a job was left out because it is running."""
    if not job_ids:
        return False
    old, new = (leasing_groups.load(apply, QUEUE_PREFIX + each.queue) for each in (source, target))
    assert isinstance(old, Queue), "it has jobs"
    assert isinstance(new, Queue), "it has a worker"
    addresses = job_renames.linked(apply.connection, *source)
    has_running = False
    for job_id in job_ids:
        job = old.job(job_id)
        if job.state == RUNNING:
            has_running = True
            continue
        key = job.unique_key and job_renames.translate_key(job.unique_key, addresses, target.name)
        statement = "UPDATE jobs SET name = ?, unique_key = ? WHERE id = ?"
        apply.connection.execute(statement, (target.name, key, job_id))
        if old.id != new.id:
            move_job(apply, old, new, old.job(job_id))
        elif _is_held_by_name(job):
            old.make_ready(job)
    old.store()
    if old.id != new.id:
        new.store()
        apply.wakeups.ready_jobs += len(job_ids)
    return has_running


def _is_held_by_name(job: JobRow) -> bool:
    """Check whether it waits for its function's limit, or for a job with its former unique key."""
    return (job.held_by or "").startswith((holds.FUNCTION, holds.DEBOUNCED_JOB))
