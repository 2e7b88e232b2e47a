"""Trim the oldest finished jobs, to stay within the budget and within each queue's count.

A *trimmed* job has lost its payload, result, errors and log, and a run also its journal. It keeps
its row, so that a repeated start is still recognized. The leader's timer `job.due` does this in
slices. pubsub/group_state/job_retention.py has the tables.
"""

from itertools import accumulate
from typing import Any, Final

import apsw

from pubsub.apply import Apply
from pubsub.group_state import job_retention
from pubsub.group_state import job_tables as tables
from pubsub.group_state.job_tables import JobRow
from tremula.jobs.retention import KEEP_SINCE
from tremula.limits.events import JOBS_FINISHED_MAX, JOBS_TRIMMED_MAX
from tremula.values.arguments import is_count, malformed
from tremula.values.rejection import Rejection

_WITH_DETAILS: Final = "job_retention WHERE details_bytes > 0"
_FREE_IDS: Final = "job_retention WHERE details_bytes = 0 AND NOT holds_id"
# Trimming frees this fraction of a limit beyond the excess, or each new job would cost an entry.
_MARGIN: Final = 4096
_DETAILS: Final = ("job_summaries", "job_ready_times", "job_failures", "job_overrides")


def set_budget(apply: Apply, bytes_max: Any) -> bool | Rejection:
    """Apply `job.set_budget`."""
    if not (bytes_max is None or is_count(bytes_max)):
        return malformed("job.set_budget: expected a number of bytes, or nil for the default")
    apply.connection.execute(
        "INSERT INTO job_budget VALUES(1, ?1, 0, 0) ON CONFLICT DO UPDATE SET bytes_max = ?1",
        (bytes_max,),
    )
    return True


def next_due(connection: apsw.Connection) -> int | None:
    """Return when `advance` has work, on the steady clock."""
    if _find_overfull(connection) is not None:
        return 0
    budget = job_retention.load_budget(connection)
    sources = [_WITH_DETAILS] if budget.excess_bytes > 0 else []
    if budget.id_bytes > budget.bytes_max:
        sources.append(_FREE_IDS)
    times = (connection.execute(f"SELECT min(promised_ms) FROM {each}").get for each in sources)
    return min((int(each) for each in times if each is not None), default=None)


def advance(apply: Apply, steady_ms: int) -> int:
    """Trim or delete a slice of jobs for each limit that is exceeded, and return how many."""
    if apply.version < KEEP_SINCE:
        return 0
    count = _shorten_queue(apply)
    budget = job_retention.load_budget(apply.connection)
    margin = budget.bytes_max // _MARGIN
    trimmed = _oldest(apply, _WITH_DETAILS, "details_bytes", budget.excess_bytes, margin, steady_ms)
    for group_id, job in trimmed:
        _trim(apply, group_id, job)
    excess_bytes = budget.id_bytes - budget.bytes_max
    deleted = _oldest(apply, _FREE_IDS, "id_bytes", excess_bytes, margin, steady_ms)
    for group_id, job in deleted:
        tables.delete(apply.connection, group_id, [job.id])
    return count + len(trimmed) + len(deleted)


def _oldest(
    apply: Apply, source: str, size: str, excess_bytes: int, margin: int, steady_ms: int
) -> list[tuple[int, JobRow]]:
    """Return the first jobs whose promise has ended, as many as free the excess."""
    if excess_bytes <= 0:
        return []
    rows: list[Any] = apply.connection.execute(
        f"SELECT id, {size} FROM {source} AND promised_ms <= ? ORDER BY promised_ms, id LIMIT ?",
        (steady_ms, JOBS_TRIMMED_MAX),
    ).fetchall()
    freed = accumulate(size for _, size in rows)
    count = 1 + sum(each < excess_bytes + margin for each in freed)
    return _load(apply, [job_id for job_id, _ in rows[:count]])


def _find_overfull(connection: apsw.Connection) -> tuple[int, int] | None:
    """Return a queue with too many finished jobs that have details, and how many too many."""
    found: tuple[int, int] | None = connection.execute(
        "SELECT group_id, ended - coalesce(t.jobs, 0) - ?1 AS excess FROM job_queues"
        " LEFT JOIN job_trimmed_counts AS t USING(group_id) WHERE ended > ?1 AND excess > 0"
        " ORDER BY excess DESC, group_id LIMIT 1",
        (JOBS_FINISHED_MAX,),
    ).get
    return found


def _shorten_queue(apply: Apply) -> int:
    """Trim the oldest finished jobs of a queue with too many, first those whose promise has ended.

    A job that is only promised is deleted instead, unless it reserves an id.
    """
    overfull = _find_overfull(apply.connection)
    if overfull is None:
        return 0
    group_id, excess = overfull
    execute = apply.connection.execute
    count = min(excess + JOBS_FINISHED_MAX // _MARGIN, 2 * JOBS_TRIMMED_MAX)
    rows = execute(
        "SELECT id FROM job_retention INDEXED BY job_retention_of_queue WHERE details_bytes > 0"
        " AND group_id = ? AND promised_ms <= ? ORDER BY promised_ms, id LIMIT ?",
        (group_id, apply.steady_ms, count),
    ).fetchall()
    if not rows:
        rows = execute(
            "SELECT id FROM jobs INDEXED BY jobs_finished"
            f" WHERE group_id = ? AND {tables.IS_TRIMMABLE} ORDER BY ended_ms, id LIMIT ?",
            (group_id, count),
        ).fetchall()
    jobs = [job for _, job in _load(apply, [job_id for (job_id,) in rows])]
    deleted = []
    for job in jobs:
        if _is_charged(apply, job) or _reserves_id(apply, job):
            _trim(apply, group_id, job)
        else:
            deleted.append(job.id)
    tables.delete(apply.connection, group_id, deleted)
    return len(jobs)


def _is_charged(apply: Apply, job: JobRow) -> bool:
    return bool(apply.connection.execute("SELECT 1 FROM job_retention WHERE id = ?", (job.id,)).get)


def _reserves_id(apply: Apply, job: JobRow) -> bool:
    if job.unique_key is None:
        return False
    window_ms = job_retention.window_end_ms(
        apply, job.id, tables.summary_of(apply.connection, job.id)
    )
    return window_ms > apply.steady_ms or apply.jobs.keeps_unique_key(job.id)


def _load(apply: Apply, job_ids: list[Any]) -> list[tuple[int, JobRow]]:
    """Return as many of the first jobs as one command may free, each with its group."""
    rows: list[Any] = apply.connection.executemany(
        f"SELECT group_id, {tables.COLUMNS} FROM jobs WHERE id = ?", [(each,) for each in job_ids]
    ).fetchall()
    jobs = tables.deletable(apply.connection, [JobRow(*row[1:]) for row in rows], apply.version)
    return [(row[0], job) for row, job in zip(rows, jobs, strict=False)]


def _trim(apply: Apply, group_id: int, job: JobRow) -> None:
    connection, key = apply.connection, (job.id,)
    query = "SELECT details_bytes FROM job_retention WHERE id = ?"
    if not _is_charged(apply, job):
        assert job.due_ms is not None, "it has ended, and is not dead"
        job_retention.add(apply, job.id, job.due_ms, holds_id=False)
    connection.execute(f"UPDATE job_budget SET details_bytes = details_bytes - ({query})", key)
    connection.execute("UPDATE job_retention SET details_bytes = 0 WHERE id = ?", key)
    # The content type stays, because it marks a job that is erased or that needs an event's grants.
    content = tables.summary_of(connection, job.id)
    headers = apply.jobs.trimmed_headers(job.id, content.content_type)
    content = content._replace(payload=b"", headers=headers, policy={})
    for table in _DETAILS:
        connection.execute(f"DELETE FROM {table} WHERE id = ?", key)
    if apply.jobs.awaits_result(job.id):
        connection.execute("UPDATE job_notes SET log = '' WHERE id = ?", key)
    else:
        connection.execute("DELETE FROM job_notes WHERE id = ?", key)
    connection.execute("DELETE FROM job_contents WHERE id = ?", key)  # so that its page is merged
    tables.store_content(connection, job.id, content)
    connection.execute("UPDATE jobs SET size_bytes = 0 WHERE id = ?", key)
    statement = "UPDATE job_queues SET bytes = bytes - ? WHERE group_id = ?"
    connection.execute(statement, (job.size_bytes, group_id))
    statement = (
        "INSERT INTO job_trimmed_counts VALUES(?, 1) ON CONFLICT DO UPDATE SET jobs = jobs + 1"
    )
    connection.execute(statement, (group_id,))
    apply.jobs.on_trimmed(job.id)
