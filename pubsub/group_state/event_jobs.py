"""Count the outcomes for a handler that runs each of its events as a job.

The handler's consumer group counts an event as completed once its job is submitted, so the group's
counters miss later failures. `counts` supplies them. Unfinished jobs are counted from their rows.
The rows of dead and cancelled jobs can be deleted, so the queue calls `count_end` and `count_retry`
to keep totals here. Nothing is written for a job that completes.
"""

from typing import Any, Final, NamedTuple

import apsw

from pubsub.apply import Apply
from tremula.jobs.states import DEAD, HELD, READY, RUNNING, SCHEDULED
from tremula.jobs.validation import QUEUE_PREFIX

SCHEMA: Final = """
CREATE TABLE IF NOT EXISTS group_job_failures(
    group_id INTEGER PRIMARY KEY,    -- of a handler; the first, if it has one on each node
    deaths INTEGER NOT NULL,         -- how often one of its jobs has died
    failed INTEGER NOT NULL          -- its jobs that died or were cancelled, and were not retried
) STRICT;
"""
TABLES_BY_GROUP: Final = ("group_job_failures",)
COUNTED_SINCE: Final = 13
# Selects a handler's consumer groups: `hook.NAME`, or `hook.NAME@NODE` if each node has its own.
# "A" follows "@" in ASCII, so the range covers all nodes.
_GROUPS_SQL: Final = (
    "SELECT * FROM consumer_groups WHERE name = 'hook.' || ?1 UNION ALL SELECT * FROM"
    " consumer_groups WHERE name > 'hook.' || ?1 || '@' AND name < 'hook.' || ?1 || 'A'"
)
_JOBS_SQL: Final = (
    "consumer_groups AS g CROSS JOIN jobs AS j ON j.group_id = g.id AND g.name = ?2 AND j.name = ?1"
)


class JobCounts(NamedTuple):
    """The jobs of one handler."""

    unfinished: int = 0
    dead_held: int = 0
    deaths: int = 0
    failed: int = 0


def count_end(apply: Apply, name: str, order_key: str | None, state: int) -> None:
    """Count a job that has died or was cancelled, if it was submitted for an event."""
    _add(apply, name, order_key, deaths=int(state == DEAD), failed=1)


def count_retry(apply: Apply, name: str, order_key: str | None) -> None:
    """Count a dead job that runs again."""
    _add(apply, name, order_key, deaths=0, failed=-1)


def counts(connection: apsw.Connection, handler: str, queue: str | None) -> JobCounts:
    """Count a handler's jobs. This reads all jobs of its queue that are unfinished or dead."""
    deaths, failed = connection.execute(
        "SELECT total(deaths), total(failed)"
        f" FROM ({_GROUPS_SQL}) CROSS JOIN group_job_failures ON group_id = id",
        (handler,),
    ).get
    unfinished, dead_held = connection.execute(
        f"SELECT total(state != {DEAD}), total(state = {DEAD}) FROM {_JOBS_SQL}"
        f" WHERE state IN ({SCHEDULED}, {READY}, {HELD}, {RUNNING}, {DEAD})",
        (handler, queue and QUEUE_PREFIX + queue),
    ).get
    # Jobs that died in older entries are known only from their rows.
    counted = (unfinished, dead_held, max(deaths, dead_held), max(failed, dead_held))
    return JobCounts(*map(int, counted))


def dead_letters(
    connection: apsw.Connection, handler: str, queue: str, limit: int
) -> list[dict[str, Any]]:
    """Return a handler's first dead jobs, like `group_reads.dead_letters` but with their group."""
    rows = connection.execute(
        f"SELECT g.name, revision, partition, attempts, d.wall_ms, error FROM {_JOBS_SQL}"
        " CROSS JOIN dead_letters AS d ON d.group_id = g.id AND revision = j.id"
        f" WHERE state = {DEAD} ORDER BY revision LIMIT ?3",
        (handler, QUEUE_PREFIX + queue, limit),
    )
    columns = ("group", "revision", "partition", "attempts", "wall_ms", "error")
    return [dict(zip(columns, row, strict=True)) for row in rows]


def _add(apply: Apply, name: str, order_key: str | None, *, deaths: int, failed: int) -> None:
    if apply.version < COUNTED_SINCE:
        return
    # A job for an event is named after its handler, and its order key starts with that name.
    if (order_key or "").partition(":")[0] == name:
        apply.connection.execute(
            "INSERT INTO group_job_failures"
            f" SELECT id, ?2, max(0, ?3) FROM ({_GROUPS_SQL}) WHERE true ORDER BY id LIMIT 1"
            " ON CONFLICT DO UPDATE SET deaths = deaths + ?2, failed = max(0, failed + ?3)",
            (name, deaths, failed),
        )
