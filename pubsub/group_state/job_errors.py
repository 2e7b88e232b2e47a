"""Record why the attempts of a job have failed. Only the newest errors of each job are kept."""

from typing import Final

from pubsub.apply import Apply
from pubsub.group_state import group_tables
from pubsub.group_state.job_tables import JobRow
from tremula.limits.events import JOB_FAILURES_MAX, JOB_LOG_BYTES_MAX
from tremula.values.units import format_duration

LOSS_EXPLAINED_SINCE: Final = 10  # entry version


def store_error(apply: Apply, job: JobRow, error: str) -> None:
    """Add an error to a job's history, with the log of its last attempt."""
    execute = apply.connection.execute
    log, last = execute(
        "SELECT (SELECT log FROM job_notes WHERE id = ?1), coalesce(max(number), 0)"
        " FROM job_failures WHERE id = ?1",
        (job.id,),
    ).get
    execute(
        "INSERT INTO job_failures VALUES(?, ?, ?, ?, ?, ?)",
        (
            job.id, last + 1, job.started_ms, apply.wall_ms,
            group_tables.truncate_error(error), log or "",
        ),
    )  # fmt: skip
    if last >= JOB_FAILURES_MAX:
        execute(
            "DELETE FROM job_failures WHERE id = ? AND number <= ?",
            (job.id, last + 1 - JOB_FAILURES_MAX),
        )
    if log is not None:
        execute("UPDATE job_notes SET log = '', progress = NULL WHERE id = ?", (job.id,))


def append_to_log(apply: Apply, job_id: int, text: str, progress: int | None = None) -> None:
    """Add text to the log of a job's attempt, which `store_error` keeps if that fails."""
    execute = apply.connection.execute
    written = execute("SELECT log FROM job_notes WHERE id = ?", (job_id,)).get or ""
    log = (written + text).encode("utf-8", "replace")[-JOB_LOG_BYTES_MAX:].decode(errors="ignore")
    execute(
        "INSERT INTO job_notes VALUES(?1, ?2, ?3, NULL) ON CONFLICT(id)"
        " DO UPDATE SET progress = coalesce(?2, progress), log = ?3",
        (job_id, progress, log),
    )


def explain_loss(apply: Apply, lease_ms: int) -> str:
    """Return the likely causes of a lost attempt, to append to its error."""
    if apply.version < LOSS_EXPLAINED_SINCE:
        return ""
    return (
        ". The worker crashed, was cut off, or was blocked, as by a function that holds the"
        " GIL. If its log says that it was blocked, raise the queue's `lease`"
        f" (now {format_duration(lease_ms)})"
    )
