"""Cancel the runs, and other jobs, that have not ended by their deadline."""

from __future__ import annotations

from typing import Final

from cluster.core.machine.apply_context import ApplyContext
from pubsub.jobs.changes import cancel_one, load_job

PENDING: Final = "workflow_run_details WHERE deadline_ms IS NOT NULL AND NOT is_overdue"
_ERROR: Final = "DeadlineExceeded: it did not end within its deadline"


def set_deadline(apply: ApplyContext, job_id: int, duration_ms: int) -> None:
    """Give a job a deadline, counted from its submission, unless it has one."""
    submitted_ms = apply.execute("SELECT submitted_ms FROM jobs WHERE id = ?", (job_id,)).get
    remaining_ms = submitted_ms + duration_ms - apply.wall_ms
    apply.execute(
        "INSERT INTO workflow_run_details(id, deadline_ms) VALUES(?1, ?2)"
        " ON CONFLICT DO UPDATE SET deadline_ms = coalesce(deadline_ms, ?2)",
        (job_id, apply.steady_ms + remaining_ms),
    )


def cancel_overdue(apply: ApplyContext, steady_ms: int, limit: int) -> int:
    """Handle the deadlines that have passed, and return how many."""
    rows = apply.execute(
        f"SELECT id FROM {PENDING} AND deadline_ms <= ? ORDER BY deadline_ms, id LIMIT ?",
        (steady_ms, limit),
    ).fetchall()
    for (job_id,) in rows:
        apply.execute("UPDATE workflow_run_details SET is_overdue = 1 WHERE id = ?", (job_id,))
        found = load_job(apply, job_id)
        assert found is not None, "the row is deleted with its job"
        queue, job = found
        if job.ended_ms is None:
            queue.store_job_failure(job, _ERROR)
            cancel_one(apply, queue, job)
    return len(rows)
