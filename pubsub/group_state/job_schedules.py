"""Store the schedules of periodic jobs that workers declare (docs/adr/0091-periodic-jobs.md).

A worker registers schedules with its job functions. Whenever a queue's workers change, `update`
brings this table in line with them. A new or changed row is *pending* until the leader has computed
its first run time, and has installed it as an ordinary schedule (hooks/schedules/periodic.py).
Deleting the row deletes that schedule.

The *owner* of a row is the worker's principal (its authenticated identity). Its *program*
identifies the worker's application across versions. A schedule ends when its owner's running
workers no longer declare it, or when its program stops serving the queue (`withdraw`). It does not
end merely because all workers are down.
"""

from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Final, NamedTuple

import apsw

from pubsub.apply import Apply
from pubsub.group_state import deadlines
from tremula.jobs.states import HELD, READY, RUNNING, SCHEDULED
from tremula.limits.events import JOBS_SCANNED_MAX

SCHEMA: Final = """
CREATE TABLE IF NOT EXISTS job_schedules(
    name TEXT NOT NULL,
    group_id INTEGER NOT NULL,
    job TEXT NOT NULL,
    owner TEXT NOT NULL,
    program TEXT,                    -- of the worker that declares it
    is_pending INTEGER NOT NULL DEFAULT 1,
    is_installed INTEGER NOT NULL DEFAULT 0,  -- the schedule of this name belongs to this row
    problem TEXT,                    -- why this definition was not installed
    last_job_id INTEGER,
    definition BLOB NOT NULL,        -- msgpack, as for a schedule, but the timing is unchecked
    PRIMARY KEY(group_id, name)
) STRICT, WITHOUT ROWID;
CREATE INDEX IF NOT EXISTS job_schedules_pending ON job_schedules(group_id, name) WHERE is_pending;
CREATE INDEX IF NOT EXISTS job_schedules_installed ON job_schedules(name) WHERE is_installed;
"""
HAS_NO_WORKER: Final = """NOT EXISTS (SELECT 1 FROM job_workers AS worker
    WHERE worker.group_id = job_schedules.group_id AND worker.owner = job_schedules.owner)"""


class Declared(NamedTuple):
    """The schedules of one function."""

    owner: str
    program: str | None
    definitions: dict[str, bytes] | None  # by name; None if its worker may not change them


def update(apply: Apply, group_id: int, by_job: Mapping[str, Declared], running: set[str]) -> None:
    """Store what a queue's workers declare. The rows of owners that are not `running` stay."""
    connection = apply.connection
    query = "SELECT name, job, owner FROM job_schedules WHERE group_id = ? ORDER BY name"
    rows: Iterable[Any] = connection.execute(query, (group_id,)).fetchall()
    for name, job, owner in rows:
        if job in by_job:
            definitions = by_job[job].definitions
            if definitions is not None and name not in definitions:
                _delete(connection, group_id, name)
        elif owner in running:
            _delete_with_jobs(apply, group_id, name)
    for job, declared in by_job.items():
        for name, definition in (declared.definitions or {}).items():
            connection.execute(
                "INSERT INTO job_schedules(name, group_id, job, owner, program, definition)"
                " VALUES(?1, ?2, ?3, ?4, ?5, ?6) ON CONFLICT DO UPDATE"
                " SET is_pending = is_pending OR owner != ?4 OR definition != ?6,"
                " owner = ?4, program = ?5, definition = ?6 WHERE job = ?3",
                (name, group_id, job, declared.owner, declared.program, definition),
            )


def retry_refused(connection: apsw.Connection, group_id: int) -> None:
    """Have the leader retry the schedules that it refused, because a name may be free now."""
    query = "UPDATE job_schedules SET is_pending = 1 WHERE group_id = ? AND problem NOT NULL"
    connection.execute(query, (group_id,))


def prune(apply: Apply, group_id: int, owner: str | None = None) -> None:
    """Delete the schedules whose owner has no worker on the queue, optionally only `owner`'s."""
    rows: Iterable[Any] = apply.connection.execute(
        "SELECT name FROM job_schedules WHERE group_id = ? AND owner = coalesce(?, owner)"
        f" AND {HAS_NO_WORKER} ORDER BY name",
        (group_id, owner),
    ).fetchall()
    for (name,) in rows:
        _delete_with_jobs(apply, group_id, name)


def _delete(connection: apsw.Connection, group_id: int, name: str) -> None:
    query = "DELETE FROM job_schedules WHERE group_id = ? AND name = ?"
    connection.execute(query, (group_id, name))


def _delete_with_jobs(apply: Apply, group_id: int, name: str) -> None:
    """Delete a schedule whose function is gone, and let its waiting jobs expire.

    No worker would ever run them. A running job may finish.
    """
    for job_id in _unfinished_jobs(apply.connection, group_id, name):
        if apply.jobs.may_expire(job_id):
            deadlines.remove_expiry(apply, job_id)
            deadlines.set_expiry(apply, job_id, delay_ms=0, duration_ms=0)
    _delete(apply.connection, group_id, name)


def _unfinished_jobs(connection: apsw.Connection, group_id: int, name: str) -> Iterator[int]:
    """Yield a schedule's unfinished jobs: the last one, and any near the front of the queue."""
    query = "SELECT job, last_job_id FROM job_schedules WHERE group_id = ? AND name = ?"
    job, last_job_id = connection.execute(query, (group_id, name)).get
    for state in (SCHEDULED, READY, HELD, RUNNING):
        rows: list[Any] = connection.execute(
            "SELECT id FROM (SELECT id, name, correlation FROM jobs"
            "  WHERE group_id = ?1 AND state = ?2 ORDER BY priority, turn, id LIMIT ?3)"
            " WHERE name = ?4 AND instr(correlation, ?5) = 1"
            " UNION SELECT id FROM jobs WHERE id = ?6 AND group_id = ?1 AND state = ?2 ORDER BY id",
            (group_id, state, JOBS_SCANNED_MAX, job, f"{name}@", last_job_id),
        ).fetchall()
        yield from (job_id for (job_id,) in rows)


def left_behind(
    connection: apsw.Connection, owner: str, program: str, groups: Iterable[str]
) -> list[int]:
    """Return the queues, other than these groups, where a program has or may get schedules."""
    rows: Iterable[Any] = connection.execute(
        "SELECT id, name FROM consumer_groups WHERE id IN (SELECT group_id FROM job_schedules"
        " WHERE owner = ?1 AND (program = ?2 OR group_id IN"
        "  (SELECT group_id FROM job_workers WHERE owner = ?1 AND program = ?2))) ORDER BY id",
        (owner, program),
    )
    kept = set(groups)
    return [group_id for group_id, name in rows if name not in kept]


def withdraw(apply: Apply, owner: str, program: str, groups: Iterable[str]) -> int:
    """Note that a program now serves only these groups, and return how many others it has left.

    Its schedules there end now, or when its earlier workers have stopped.
    """
    group_ids = left_behind(apply.connection, owner, program, groups)
    for group_id in group_ids:
        apply.connection.execute(
            "UPDATE job_workers SET is_superseded = 1"
            " WHERE group_id = ? AND owner = ? AND program = ?",
            (group_id, owner, program),
        )
        prune(apply, group_id, owner)
    return len(group_ids)
