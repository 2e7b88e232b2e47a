"""Remove a queue: delete its jobs in slices, and the queue itself with the last slice."""

from typing import Any

from pubsub import groups
from pubsub.apply import Apply
from pubsub.group_state import conflict_queues, group_tables, job_outputs, leasing_groups
from pubsub.group_state import job_tables as tables
from pubsub.group_state.job_tables import COLUMNS, JobRow
from pubsub.group_state.queue import Queue
from pubsub.jobs.queues import unknown_queue
from tremula.jobs.retention import KEEP_SINCE
from tremula.jobs.states import DEAD, RUNNING
from tremula.jobs.validation import QUEUE_PREFIX
from tremula.limits.events import JOBS_CHANGED_MAX
from tremula.values.rejection import Rejection


def remove(apply: Apply, queue: Any) -> int | Rejection:
    """Apply `queue.remove [queue]`, and return how many jobs are left. With 0 the queue is gone."""
    found = leasing_groups.load(apply, QUEUE_PREFIX + queue) if isinstance(queue, str) else None
    if not isinstance(found, Queue):
        return unknown_queue(apply.connection, queue)
    connection = apply.connection
    jobs = connection.execute("SELECT jobs FROM job_queues WHERE group_id = ?", (found.id,)).get
    # No index has the order of ids, so that would examine all of a large queue for each slice.
    is_large = jobs > JOBS_CHANGED_MAX and apply.version >= KEEP_SINCE
    order = "state, priority, turn, id" if is_large else "id"
    rows: list[Any] = connection.execute(
        f"SELECT {COLUMNS} FROM jobs WHERE group_id = ? AND state != ? ORDER BY {order} LIMIT ?",
        (found.id, RUNNING, JOBS_CHANGED_MAX),
    ).fetchall()
    chosen = tables.deletable(connection, [JobRow(*row) for row in rows], apply.version)
    if jobs <= JOBS_CHANGED_MAX and len(chosen) == len(rows):
        job_outputs.on_queue_deleted(apply, found.id)
        tables.delete_queue(connection, found.id)
        conflict_queues.remove_group(apply, found.id)
        row = group_tables.load_group(connection, found.name)
        assert row is not None, "loaded above"
        groups.delete_group_rows(apply, row)
        return 0
    if not rows:
        return Rejection(
            "limit_exceeded", f'{jobs} jobs of queue "{queue}" are running: cancel them first'
        )
    for job in chosen:
        if job.state == DEAD:
            found.dead_held -= group_tables.delete_dead_letter(connection, found.id, job.id)
        elif job.ended_ms is None:
            found.cancel(job)  # others may wait for its keys
    tables.delete(connection, found.id, [job.id for job in chosen])
    found.store()
    return int(jobs) - len(chosen)
