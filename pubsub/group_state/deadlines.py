"""The times at which jobs are cancelled: the options `deadline` and `expires`.

A deadline cancels a job in any state, and an expiry only while it waits. `job.due` handles both.
"""

from typing import Any, Final

import apsw

from pubsub.apply import Apply

DEADLINE: Final = 0
EXPIRY: Final = 1
ERRORS: Final = {
    DEADLINE: "DeadlineExceeded: it did not end within its deadline",
    EXPIRY: "Expired: it was still waiting when its `expires` had passed",
}
SCHEMA: Final = """
CREATE TABLE IF NOT EXISTS job_deadlines(
    id INTEGER NOT NULL,
    kind INTEGER NOT NULL,           -- DEADLINE or EXPIRY
    duration_ms INTEGER NOT NULL,    -- the value of the option
    cancel_ms INTEGER NOT NULL,      -- on the steady clock
    is_overdue INTEGER NOT NULL,     -- the timer has handled it
    PRIMARY KEY(id, kind)
) STRICT, WITHOUT ROWID;
CREATE INDEX IF NOT EXISTS job_deadlines_pending ON job_deadlines(cancel_ms) WHERE NOT is_overdue;
CREATE TRIGGER IF NOT EXISTS job_deadlines_deleted AFTER DELETE ON jobs BEGIN
    DELETE FROM job_deadlines WHERE id = old.id;
END;
"""


def set_deadline(apply: Apply, job_id: int, duration_ms: int) -> None:
    """Give a job a deadline, counted from its submission, unless it has one."""
    apply.connection.execute(
        "INSERT OR IGNORE INTO job_deadlines SELECT id, ?, ?, submitted_ms + ?, 0 FROM jobs"
        " WHERE id = ?",
        (DEADLINE, duration_ms, duration_ms + apply.steady_ms - apply.wall_ms, job_id),
    )


def deadline_of(connection: apsw.Connection, job_id: int, offset_ms: int) -> int | None:
    """Return a job's deadline. `offset_ms` converts the steady clock to the wall clock."""
    deadline_ms: int | None = connection.execute(
        "SELECT cancel_ms + ? FROM job_deadlines WHERE id = ? AND kind = ?",
        (offset_ms, job_id, DEADLINE),
    ).get
    return deadline_ms


def set_expiry(apply: Apply, job_id: int, delay_ms: int, duration_ms: int) -> None:
    """Let a new job expire, counted from the end of its delay."""
    apply.connection.execute(
        "INSERT INTO job_deadlines VALUES(?, ?, ?, ?, 0)",
        (job_id, EXPIRY, duration_ms, apply.steady_ms + delay_ms + duration_ms),
    )


def move_expiry(apply: Apply, job_id: int, delay_ms: int) -> None:
    """Count a job's expiry from a new start time."""
    apply.connection.execute(
        "UPDATE job_deadlines SET cancel_ms = duration_ms + ? WHERE id = ? AND kind = ?",
        (apply.steady_ms + delay_ms, job_id, EXPIRY),
    )


def resume_expiry(apply: Apply, job_id: int) -> None:
    """Set the timer for a job that waits again, and may have expired while it ran."""
    apply.connection.execute(
        "UPDATE job_deadlines SET is_overdue = 0 WHERE id = ? AND kind = ?", (job_id, EXPIRY)
    )


def remove_expiry(apply: Apply, job_id: int) -> None:
    apply.connection.execute(
        "DELETE FROM job_deadlines WHERE id = ? AND kind = ?", (job_id, EXPIRY)
    )


def next_due(connection: apsw.Connection) -> int | None:
    """Return when `take_overdue` has work, on the steady clock."""
    query = "SELECT min(cancel_ms) FROM job_deadlines WHERE NOT is_overdue"
    due_ms: int | None = connection.execute(query).get
    return due_ms


def take_overdue(apply: Apply, steady_ms: int, limit: int) -> list[tuple[int, int]]:
    """Mark the times that have passed as handled, and return the job and the kind of each."""
    rows: list[Any] = apply.connection.execute(
        "SELECT id, kind FROM job_deadlines WHERE NOT is_overdue AND cancel_ms <= ?"
        " ORDER BY cancel_ms, id, kind LIMIT ?",
        (steady_ms, limit),
    ).fetchall()
    apply.connection.executemany(
        "UPDATE job_deadlines SET is_overdue = 1 WHERE id = ? AND kind = ?", rows
    )
    return rows
