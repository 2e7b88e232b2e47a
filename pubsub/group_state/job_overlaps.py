"""The tables for jobs with `overlap`, which do not wait for the lease of a silent worker.

`pubsub/jobs/lost_workers.py` has the operations, and docs/adr/0115 the reasons.
"""

from typing import Final

import apsw

from pubsub.apply import Apply
from tremula.limits.events import JOB_SILENCE_MS

SINCE: Final = 16  # entry version
SCHEMA: Final = """
CREATE TABLE IF NOT EXISTS job_overlaps(
    group_id INTEGER NOT NULL,
    member TEXT NOT NULL,            -- has a function with `overlap`
    functions BLOB NOT NULL,         -- msgpack {job name or pattern: whether it has `overlap`}
    after_token INTEGER NOT NULL,    -- leases up to this one may run other code
    due_ms INTEGER,                  -- when it is suspected, on the elapsed clock
    is_suspected INTEGER NOT NULL,   -- and has sent neither a heartbeat nor a fetch since
    PRIMARY KEY(group_id, member)
) STRICT, WITHOUT ROWID;
CREATE INDEX IF NOT EXISTS job_overlaps_by_due ON job_overlaps(due_ms) WHERE due_ms NOT NULL;
CREATE TABLE IF NOT EXISTS job_suspicions(
    id INTEGER NOT NULL,             -- of a job that was taken from a silent worker
    group_id INTEGER NOT NULL,
    token INTEGER NOT NULL,          -- of that lease
    member TEXT,                     -- NULL once it has returned
    PRIMARY KEY(id, group_id, token)
) STRICT, WITHOUT ROWID;
CREATE INDEX IF NOT EXISTS job_suspicions_by_member ON job_suspicions(group_id, member)
    WHERE member NOT NULL;
CREATE TRIGGER IF NOT EXISTS job_suspicions_deleted AFTER DELETE ON jobs BEGIN
    DELETE FROM job_suspicions WHERE id = old.id;
END;
"""
TABLES_BY_GROUP: Final = ("job_overlaps",)


def expect_heartbeat(apply: Apply, group_id: int, member: str) -> None:
    """Restart the time for which a worker with `overlap` may be silent. Hot path."""
    apply.connection.execute(
        "UPDATE job_overlaps SET due_ms = ?, is_suspected = 0 WHERE group_id = ? AND member = ?",
        (apply.elapsed_ms + JOB_SILENCE_MS, group_id, member),
    )


def skips_fetch(apply: Apply, group_id: int, member: str) -> bool:
    """Return True once for a suspected worker: that fetch may be older than its silence."""
    apply.connection.execute(
        "UPDATE job_overlaps SET is_suspected = 0"
        " WHERE group_id = ? AND member = ? AND is_suspected",
        (group_id, member),
    )
    return apply.connection.changes() > 0


def forget_member(connection: apsw.Connection, group_id: int, member: str) -> None:
    """Drop what a member has declared. The losses of the jobs that were taken from it stay."""
    for table in ("job_overlaps", "job_suspicions"):
        query = f"DELETE FROM {table} WHERE group_id = ? AND member = ?"
        connection.execute(query, (group_id, member))
