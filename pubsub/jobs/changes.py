"""Changes to jobs that come from timers and operators, and progress notes from workers.

The state machine calls these functions for the `job.*` operations. The leader proposes `job.due` at
the time that `next_due` returns. A job's `due_ms` is its start time while it is scheduled, and its
deletion time once it has ended.
"""

from collections.abc import Callable
from typing import Any, Final

import apsw

from pubsub.apply import Apply
from pubsub.consumer_groups import competing_leases
from pubsub.group_state import conflict_queues, deadlines, failed_changes, leasing_groups, rates
from pubsub.group_state import job_tables as tables
from pubsub.group_state.job_errors import append_to_log, store_error
from pubsub.group_state.job_tables import JobRow
from pubsub.group_state.queue import Queue
from pubsub.job_extension import CancelRequest
from pubsub.jobs import backfill, renaming, trimming
from pubsub.jobs.queues import unknown_queue
from tremula.events.event import JOB_CANCELLING, expand_meta
from tremula.events.topics import did_you_mean
from tremula.jobs.states import DEAD, RUNNING, SCHEDULED
from tremula.jobs.validation import QUEUE_PREFIX, job_options_at
from tremula.limits.events import (
    JOBS_CHANGED_MAX,
    JOBS_DUE_MAX,
    JOBS_OVERDUE_MAX,
    LEASE_MS_MAX,
)
from tremula.values.arguments import is_count, malformed
from tremula.values.rejection import Rejection

GRACE_MS: Final = 30_000
SHORTENED_TOGETHER_SINCE: Final = 10
"""The entry version from which `job.cancel` rewrites each lease once, and not once per job."""


def process_due(apply: Apply, up_to_steady_ms: Any) -> int | Rejection:
    """Apply `job.due [up_to_steady_ms]`: cancel overdue jobs, make due ones ready, delete old ones.

    Returns how many jobs it handled, a bounded number. `next_due` shows whether more are due.
    """
    if not is_count(up_to_steady_ms):
        return malformed("job.due: expected a non-negative integer")
    steady_ms = min(up_to_steady_ms, apply.steady_ms)
    return (
        _cancel_overdue(apply, steady_ms)
        + _start_or_delete(apply, steady_ms)
        + rates.admit_due(apply, steady_ms, JOBS_DUE_MAX)
        + conflict_queues.process_due(apply, steady_ms)
        + backfill.advance(apply)
        + renaming.advance(apply, steady_ms)
        + trimming.advance(apply, steady_ms)
    )


def _cancel_overdue(apply: Apply, steady_ms: int) -> int:
    overdue = deadlines.take_overdue(apply, steady_ms, JOBS_OVERDUE_MAX)
    for job_id, kind in overdue:
        found = load_job(apply, job_id)
        assert found is not None, "the row is deleted with its job"
        queue, job = found
        if job.ended_ms is not None or (kind == deadlines.EXPIRY and job.state == RUNNING):
            continue
        store_error(apply, job, deadlines.ERRORS[kind])
        if kind == deadlines.EXPIRY:
            queue.cancel(job)  # a run that has not begun has nothing to clean up
        else:
            cancel_one(apply, queue, job)
    return len(overdue)


def _start_or_delete(apply: Apply, steady_ms: int) -> int:
    rows: list[Any] = apply.connection.execute(
        f"SELECT group_id, {tables.COLUMNS} FROM jobs WHERE due_ms <= ? ORDER BY due_ms, id"
        " LIMIT ?",
        (steady_ms, JOBS_DUE_MAX),
    ).fetchall()
    jobs = [JobRow(*row[1:]) for row in rows]
    rows = rows[: len(tables.deletable(apply.connection, jobs, apply.version))]
    queues: dict[int, Queue] = {}
    expired: dict[int, list[int]] = {}
    for group_id, *row in rows:
        job = JobRow(*row)
        if job.state != SCHEDULED:
            expired.setdefault(group_id, []).append(job.id)
            continue
        if group_id not in queues:
            queues[group_id] = _queue_by_id(apply, group_id)
        queues[group_id].make_ready(job)
    for group_id, job_ids in expired.items():
        tables.delete(apply.connection, group_id, job_ids)
    return len(rows)


def next_due(connection: apsw.Connection) -> int | None:
    """Return when the next job is due, on the steady clock."""
    job_ms = connection.execute("SELECT min(due_ms) FROM jobs WHERE due_ms IS NOT NULL").get
    times = (
        job_ms,
        deadlines.next_due(connection),
        rates.next_due(connection),
        conflict_queues.next_due(connection),
        backfill.next_due(connection),
        renaming.next_due(connection),
        trimming.next_due(connection),
    )
    return min((due_ms for due_ms in times if due_ms is not None), default=None)


def cancel(
    apply: Apply, queue: Any, job_ids: Any, grace_ms: Any = None, children: Any = None
) -> Any:
    """Apply `job.cancel [queue, ids, grace_ms, children]`, and return how many jobs were cancelled.

    The worker of a running job is asked to stop, and its outcome is ignored after the grace period.
    """
    if grace_ms is not None and not (is_count(grace_ms) and grace_ms <= LEASE_MS_MAX):
        return malformed(f"job.cancel: grace_ms is an integer up to {LEASE_MS_MAX}")
    deadline_ms = apply.elapsed_ms + (GRACE_MS if grace_ms is None else grace_ms)
    running: dict[Queue, set[int]] = {}

    def action(current_queue: Queue, job: JobRow) -> bool:
        if children:
            apply.jobs.cancel_orphans(job.id)
        if grace_ms != 0:
            request = _request_cancel(apply, job)
            if request is not CancelRequest.UNSUPPORTED:
                return request is CancelRequest.NEW
        is_new = _mark_cancelled(apply, current_queue, job)
        if is_new and job.state == RUNNING:
            if apply.version < SHORTENED_TOGETHER_SINCE:
                competing_leases.shorten(apply, current_queue, {job.id}, deadline_ms)
                return True
            running.setdefault(current_queue, set()).add(job.id)
        return is_new

    result = _for_each_job(apply, queue, job_ids, action)
    for current_queue, ids in running.items():
        competing_leases.shorten(apply, current_queue, ids, deadline_ms)
    return result


def retry(apply: Apply, queue: Any, job_ids: Any, force: Any = None) -> Any:
    """Apply `job.retry`: make dead and scheduled jobs ready, and return how many."""

    def retry_now(found: Queue, job: JobRow) -> bool:
        if job.state == DEAD:
            if not failed_changes.admit_job(apply, found.id, job.id, force=bool(force)):
                return False
            if force:
                apply.jobs.on_forced_retry(job.id)
            return found.requeue(job)
        if job.state == SCHEDULED:
            found.make_ready(job)
            apply.jobs.on_woken(job.id)
        return job.state == SCHEDULED

    return _for_each_job(apply, queue, job_ids, retry_now)


def change(apply: Apply, queue: Any, job_ids: Any, options: Any) -> Any:
    """Apply `job.change [queue, ids, options]` to waiting jobs, and return how many changed.

    The options are `priority`, and `delay_ms` from now.
    """
    if not isinstance(options, dict) or not options or not options.keys() <= {*_CHANGES}:
        given = options if isinstance(options, dict) else ()
        wrong = next((name for name in given if name not in _CHANGES), None)
        hint = did_you_mean(wrong, _CHANGES)
        return malformed(f"job.change: the options are {', '.join(_CHANGES)}{hint}")
    for name, value in options.items():
        if not job_options_at(apply.version)[name].is_valid(value):
            return malformed(f"job.change: {name} has an invalid value")
    return _for_each_job(apply, queue, job_ids, lambda found, job: found.change(job, **options))


def report_progress(
    apply: Apply, queue: Any, member: Any, job_id: Any, token: Any, progress: Any, text: Any
) -> bool | Rejection:
    """Apply `job.note [queue, member, id, token, progress, text]`: append the text to the log of
    the attempt. Returns False if the job is being cancelled."""
    found = queue_by_name(apply, queue)
    if isinstance(found, Rejection):
        return found
    if not (is_count(job_id) and is_count(token) and isinstance(text, str)):
        return malformed("job.note: expected a job id, a token and a string")
    if progress is not None and not (is_count(progress) and progress <= 100):
        return malformed("job.note: progress must be from 0 to 100")
    if not competing_leases.is_leased(apply, found, member, token, job_id):
        return Rejection("fenced", f"the lease with token {token} has expired")
    append_to_log(apply, job_id, text, progress)
    return not found.is_cancelling(job_id)


def cancel_one(apply: Apply, queue: Queue, job: JobRow) -> None:
    """Cancel a job. The worker of a running job gets the default grace period."""
    if _request_cancel(apply, job) is not CancelRequest.UNSUPPORTED:
        return
    if _mark_cancelled(apply, queue, job) and job.state == RUNNING:
        competing_leases.shorten(apply, queue, {job.id}, apply.elapsed_ms + GRACE_MS)


def _request_cancel(apply: Apply, job: JobRow) -> CancelRequest:
    """Ask a workflow to end itself."""
    is_active = job.ended_ms is None and not job.is_cancelling
    return apply.jobs.request_cancel(job.id) if is_active else CancelRequest.UNSUPPORTED


def _mark_cancelled(apply: Apply, queue: Queue, job: JobRow) -> bool:
    """Cancel a job, or ask its worker to stop. Returns False if that has already happened."""
    if job.ended_ms is not None or job.is_cancelling:
        return False
    if job.state != RUNNING:
        queue.cancel(job)
        return True
    apply.connection.execute("UPDATE jobs SET is_cancelling = 1 WHERE id = ?", (job.id,))
    correlation, hops = apply.connection.execute(
        "SELECT correlation, hops FROM jobs WHERE id = ?", (job.id,)
    ).get
    actor = expand_meta(apply.meta)[0]
    meta = tables.job_event_meta(actor, job.id, correlation, hops)
    apply.wakeups.cancelled_jobs += 1
    apply.emit(JOB_CANCELLING, str(job.id), (queue.queue, job.id, job.name), meta)
    return True


def load_job(apply: Apply, job_id: int) -> tuple[Queue, JobRow] | None:
    """Load a job of any queue, unless it was deleted."""
    query = f"SELECT group_id, {tables.COLUMNS} FROM jobs WHERE id = ?"
    row = apply.connection.execute(query, (job_id,)).get
    return None if row is None else (_queue_by_id(apply, row[0]), JobRow(*row[1:]))


def load_jobs(
    apply: Apply, queue: Any, job_ids: Any, known: Queue | None = None
) -> list[tuple[Queue, JobRow]] | Rejection:
    """Load jobs by id, each with its current queue, which differs for a job that was moved.

    There is one `Queue` object per queue, and the caller must store it. `known` is one that the
    caller has already loaded.
    """
    named = queue_by_name(apply, queue) if known is None or known.queue != queue else known
    if (
        not isinstance(job_ids, list | tuple)
        or len(job_ids) > JOBS_CHANGED_MAX
        or not all(map(is_count, job_ids))
    ):
        return malformed(f"ids: expected a list of at most {JOBS_CHANGED_MAX} job ids")
    queues = {each.id: each for each in (known, named) if isinstance(each, Queue)}
    found = []
    for job_id in dict.fromkeys(job_ids):
        if isinstance(named, Queue) and (job := tables.find(apply.connection, named.id, job_id)):
            found.append((queues[named.id], job))
        elif current_queue := tables.locate(apply.connection, queue, job_id):
            group_id, _ = current_queue
            if group_id not in queues:
                queues[group_id] = _queue_by_id(apply, group_id)
            job = tables.find(apply.connection, group_id, job_id)
            assert job is not None, "`locate` found the job"
            found.append((queues[group_id], job))
    return named if isinstance(named, Rejection) and not found else found


def _for_each_job(
    apply: Apply, queue: Any, job_ids: Any, action: Callable[[Queue, JobRow], bool]
) -> int | Rejection:
    found = load_jobs(apply, queue, job_ids)
    if isinstance(found, Rejection):
        return found
    done = 0
    for current_queue, job in found:
        done += action(current_queue, job)
    for current_queue in {each.id: each for each, _ in found}.values():
        current_queue.store()
    return done


def queue_by_name(apply: Apply, queue: Any) -> Queue | Rejection:
    found = leasing_groups.load(apply, QUEUE_PREFIX + queue) if isinstance(queue, str) else None
    return found if isinstance(found, Queue) else unknown_queue(apply.connection, queue)


def _queue_by_id(apply: Apply, group_id: int) -> Queue:
    queue = leasing_groups.load_by_id(apply, group_id)
    assert isinstance(queue, Queue), "the group of a job"
    return queue


_CHANGES: Final = ("priority", "delay_ms")
