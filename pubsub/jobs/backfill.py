"""Give unfinished jobs the options of a definition that was registered after their submission.

A *definition* holds the default options that a worker declares for a job function, such as its
order key or priority. For each earlier job, this module reconstructs the submitted options from the
job's rows, and stores the defaults that it lacks. An explicit option that looks unset there, such
as the priority "normal", is recorded as an *override* at submission, so that no default replaces
it.

The leader's timer operation `job.due` does this for a bounded number of jobs at a time. Meanwhile
the queue starts no job, so that none runs without its order key.
"""

from typing import Any, Final

import apsw
import msgpack

from pubsub.apply import Apply
from pubsub.group_state import deadlines, fairness, job_definitions, leasing_groups, rates
from pubsub.group_state import job_tables as tables
from pubsub.group_state.job_tables import JobRow
from pubsub.group_state.queue import Queue
from tremula.jobs.defaults import UNIQUENESS, with_defaults
from tremula.jobs.states import COMPLETED, READY, RUNNING, SCHEDULED, priority_of, rank_of
from tremula.jobs.validation import NO_DEFAULTS, NO_DEFAULTS_SINCE, POLICY
from tremula.limits.events import (
    DELAY_MS_MAX,
    JOBS_BACKFILL_SCANNED_MAX,
    JOBS_BACKFILLED_BYTES_MAX,
    JOBS_BACKFILLED_MAX,
)

_NORMAL: Final = "normal"
# These options could delay or cancel a job that is half done, so a started job does not get them.
_ONLY_BEFORE_START: Final = (*job_definitions.TIMES, "rate_ms")


def record_overrides(apply: Apply, job_id: int, options: dict[str, Any]) -> None:
    """Remember the options of a new job that could later be mistaken for missing ones."""
    if apply.version < job_definitions.SINCE:
        return
    overrides = {
        name: value
        for name, value in options.items()
        if name not in UNIQUENESS
        and (not value or value == _NORMAL or name in ("at_ms", NO_DEFAULTS))
    }
    if overrides:
        query = "INSERT INTO job_overrides VALUES(?, ?)"
        apply.connection.execute(query, (job_id, msgpack.packb(overrides)))


def exempt_older_jobs(apply: Apply, previous_version: int) -> None:
    """At an upgrade from a release without definitions, let its jobs keep their options."""
    if previous_version < job_definitions.SINCE and apply.version >= NO_DEFAULTS_SINCE:
        apply.connection.execute(
            "INSERT OR REPLACE INTO job_overrides SELECT id, ? FROM jobs WHERE state != ?",
            (msgpack.packb({NO_DEFAULTS: True}), COMPLETED),
        )


def next_due(connection: apsw.Connection) -> int | None:
    """Return 0 if `advance` has work."""
    due_ms: int | None = connection.execute("SELECT 0 FROM job_backfills LIMIT 1").get
    return due_ms


def advance(apply: Apply) -> int:
    """Handle one slice of one queue, and return the number of slices: 1 or 0."""
    execute = apply.connection.execute
    pending = execute("SELECT * FROM job_backfills ORDER BY after_id, group_id LIMIT 1").get
    if pending is None:
        return 0
    group_id, after_id, last_id = pending
    reached_id = _fill_slice(apply, group_id, after_id, last_id)
    if reached_id == last_id:
        job_definitions.end_backfill(apply, group_id)
    else:
        execute("UPDATE job_backfills SET after_id = ? WHERE group_id = ?", (reached_id, group_id))
    return 1


def _fill_slice(apply: Apply, group_id: int, after_id: int, last_id: int) -> int:
    """Return the id up to which all jobs are handled. No index has a queue's jobs in id order."""
    execute = apply.connection.execute
    query = "SELECT id FROM jobs WHERE id > ? AND id < ? ORDER BY id LIMIT 1 OFFSET ?"
    end_id: int = execute(query, (after_id, last_id, JOBS_BACKFILL_SCANNED_MAX)).get or last_id
    rows: list[Any] = execute(
        "SELECT id FROM jobs NOT INDEXED WHERE id > ? AND id <= ? AND group_id = ?"
        " AND ended_ms IS NULL ORDER BY id LIMIT ?",
        (after_id, end_id, group_id, JOBS_BACKFILLED_MAX),
    ).fetchall()
    queue = leasing_groups.load_by_id(apply, group_id)
    assert isinstance(queue, Queue), "the row is deleted with its queue"
    size_bytes = 0
    for count, (job_id,) in enumerate(rows, 1):
        job = queue.job(job_id)
        definition = job_definitions.find(apply.connection, group_id, job.name)
        if definition is not None and definition.late_options is not None:
            _fill(apply, queue, job, msgpack.unpackb(definition.late_options))
            size_bytes += job.size_bytes
        if count == JOBS_BACKFILLED_MAX or size_bytes >= JOBS_BACKFILLED_BYTES_MAX:
            return job.id
    return end_id


def _fill(apply: Apply, queue: Queue, job: JobRow, defaults: dict[str, Any]) -> None:
    """Give one job those of the defaults for which it has no option of its own."""
    if job.attempt or apply.jobs.has_begun(job.id):
        defaults = {name: defaults[name] for name in defaults if name not in _ONLY_BEFORE_START}
    own = _options_of(apply.connection, job)
    if NO_DEFAULTS in own:
        return
    options = with_defaults(own, defaults, job.name, b"")
    added = {name: value for name, value in options.items() if name not in own}
    if not added:
        return
    _add_policy(apply, queue, job, {name: added[name] for name in POLICY if name in added})
    tags = [(tag, job.id) for tag in added.get("tags", ())]
    apply.connection.executemany("INSERT OR IGNORE INTO job_tags VALUES(?, ?)", tags)
    if added.keys() & {"key", "concurrency_key", "tenant", "priority"}:
        _place(apply, queue, job, options)
    if "rate_ms" in added:
        rates.set_rate(apply, job.id, job.name, options)
    _add_times(apply, queue, queue.job(job.id), added)


def _options_of(connection: apsw.Connection, job: JobRow) -> dict[str, Any]:
    """Reconstruct which options a job has, apart from its uniqueness."""
    tag, overrides = connection.execute(
        "SELECT (SELECT tag FROM job_tags WHERE id = ?1),"
        " (SELECT options FROM job_overrides WHERE id = ?1)",
        (job.id,),
    ).get
    stored = {
        **tables.summary_of(connection, job.id).policy,
        "unique_ms": None,
        "key": job.order_key,
        "concurrency_key": job.limit_key,
        "concurrency": job.limit_key and job.limit_jobs,
        "tenant": job.tenant,
        "priority": None if job.priority == rank_of(_NORMAL) else priority_of(job.priority),
        "tags": tag and [tag],
    }
    options: dict[str, Any] = {} if overrides is None else msgpack.unpackb(overrides)
    return options | {name: value for name, value in stored.items() if value is not None}


def _add_policy(apply: Apply, queue: Queue, job: JobRow, policy: dict[str, Any]) -> None:
    if policy:
        content = tables.content_of(apply.connection, job.id)
        content.policy.update(policy)
        tables.replace_content(apply.connection, queue.id, job, content)
        if job.size_bytes >= tables.SUMMARIZED_FROM_BYTES:
            tables.store_summary(apply.connection, job.id, content)


def _place(apply: Apply, queue: Queue, job: JobRow, options: dict[str, Any]) -> None:
    """Store a job's keys, tenant and priority, which decide when it is dispatched.

    A held (blocked) job becomes ready, and the next claim checks it again.
    """
    execute = apply.connection.execute
    rates.withdraw(apply, job.id)
    key = options.get("key")
    tenant = options.get("tenant")
    priority = rank_of(options.get("priority") or _NORMAL)
    state = READY if job.is_blocked else job.state
    # `leads` marks the job that has the order key. Two such jobs would wait for each other.
    if key != job.order_key:
        execute(
            "UPDATE jobs SET order_key = ?1, leads = state = ?2 AND NOT EXISTS(SELECT 1 FROM jobs"
            " WHERE group_id = ?3 AND order_key = ?1 AND leads = 1) WHERE id = ?4",
            (key, RUNNING, queue.id, job.id),
        )
    if state == READY and (tenant, priority) != (job.tenant, job.priority):
        turn = fairness.next_turn(apply, queue.id, priority, tenant, key)
        execute("UPDATE jobs SET turn = ? WHERE id = ?", (turn, job.id))
    limit_jobs = options.get("concurrency") or 1
    execute(
        "UPDATE jobs SET state = ?, held_by = NULL, priority = ?, tenant = ?, limit_key = ?,"
        " limit_jobs = ? WHERE id = ?",
        (state, priority, tenant, options.get("concurrency_key"), limit_jobs, job.id),
    )


def _add_times(apply: Apply, queue: Queue, job: JobRow, added: dict[str, Any]) -> None:
    """Count the delay, the expiry and the deadline as if the job had been submitted with them."""
    query = "SELECT ready_ms FROM job_ready_times WHERE id = ?"
    ready_ms = apply.connection.execute(query, (job.id,)).get or job.submitted_ms
    due_in_ms = ready_ms - apply.wall_ms
    if job.state == SCHEDULED and job.due_ms is not None:
        due_in_ms = job.due_ms - apply.steady_ms
    elif ready_ms == job.submitted_ms:  # it had no delay of its own
        due_ms = max(job.submitted_ms + added.get("delay_ms", 0), added.get("at_ms", 0))
        due_in_ms = min(due_ms - apply.wall_ms, DELAY_MS_MAX)
        if due_in_ms > 0 and due_ms > ready_ms:
            queue.reschedule(job, due_in_ms)
    if "expires_ms" in added:
        deadlines.remove_expiry(apply, job.id)
        deadlines.set_expiry(apply, job.id, due_in_ms, added["expires_ms"])
    if "deadline_ms" in added:
        deadlines.set_deadline(apply, job.id, added["deadline_ms"])
