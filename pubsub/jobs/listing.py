"""Find jobs by state, name, tag, key, tenant or error."""

from typing import Any, Final

import apsw

from pubsub.group_state import job_tables as tables
from pubsub.group_state.job_tables import COLUMNS, Job
from pubsub.jobs.queues import unknown_queue
from pubsub.wall_clock import correction_at
from tremula.events.topics import did_you_mean
from tremula.jobs.states import NAMES
from tremula.jobs.validation import QUEUE_PREFIX
from tremula.limits.events import JOBS_FOUND_MAX, READ_ROWS_MAX
from tremula.values.arguments import malformed
from tremula.values.rejection import Rejection

_FILTERS: Final = {
    "name": "name = ?",
    "key": "order_key = ?",
    "concurrency_key": "limit_key = ?",
    "unique_key": "unique_key = ?",
    "tenant": "tenant = ?",
    "tag": "id IN (SELECT id FROM job_tags WHERE tag = ?)",
    "error": "id IN (SELECT f.id FROM job_failures AS f WHERE instr(error, ?) > 0)",
    "search": (
        "(SELECT CAST(jobs.id AS TEXT) = text OR instr(lower(concat_ws(char(10),"
        "  name, order_key, limit_key, unique_key, tenant,"
        "  (SELECT group_concat(tag, char(10)) FROM job_tags AS t WHERE t.id = jobs.id),"
        "  (SELECT group_concat(error, char(10)) FROM job_failures AS f WHERE f.id = jobs.id)"
        " )), text) FROM (SELECT lower(?) AS text))"
    ),
}
_ORDERS: Final = ("oldest", "newest")


def show(connection: apsw.Connection, queue: str, job_id: int) -> dict[str, Any] | Rejection:
    """Return all details of a job."""
    found = _job(connection, queue, job_id)
    if isinstance(found, Rejection):
        return found
    queue, job = found
    content = tables.content_of(connection, job_id)
    row: Any = connection.execute(
        "SELECT progress, log, result FROM job_notes WHERE id = ?", (job_id,)
    ).fetchone()
    progress, log, result = row or (None, "", None)
    tags = connection.execute("SELECT tag FROM job_tags WHERE id = ? ORDER BY tag", (job_id,))
    return {
        "queue": queue,
        **job.describe(correction_at(connection).offset_ms),
        "tags": [tag for (tag,) in tags],
        "payload": content.payload,
        "content_type": content.content_type,
        "headers": content.headers,
        "policy": content.policy,
        "progress": progress,
        "log": log,
        "result": result,
        "failures": [each._asdict() for each in tables.failures_of(connection, job_id)],
    }


def outcome_of(
    connection: apsw.Connection, queue: str, job_id: int
) -> dict[str, Any] | Rejection | None:
    """Return the state, result and last error of a job, or None if it has not ended."""
    found = _job(connection, queue, job_id)
    if isinstance(found, Rejection):
        return found
    _, job = found
    if job.ended_ms is None:
        return None
    result = connection.execute("SELECT result FROM job_notes WHERE id = ?", (job_id,)).get
    error = connection.execute(
        "SELECT error FROM job_failures WHERE id = ? ORDER BY number DESC LIMIT 1", (job_id,)
    ).get
    return {"state": NAMES[job.state], "result": result, "error": error}


def listing(
    connection: apsw.Connection,
    queue: str,
    filters: dict[str, Any],
    after: int = 0,
    limit: int = READ_ROWS_MAX,
) -> list[dict[str, Any]] | Rejection:
    """Return a page of the jobs that match all filters, ordered by id."""
    rows = _matching(connection, COLUMNS, queue, filters, after, min(limit, READ_ROWS_MAX))
    if isinstance(rows, Rejection):
        return rows
    offset_ms = correction_at(connection).offset_ms
    return [{"queue": queue, **Job(*row).describe(offset_ms)} for row in rows]


def matching_ids(
    connection: apsw.Connection, queue: str, filters: dict[str, Any], after: int = 0
) -> list[int] | Rejection:
    """Return a large page of the ids of the jobs that match all filters."""
    rows = _matching(connection, "id", queue, filters, after, JOBS_FOUND_MAX)
    return rows if isinstance(rows, Rejection) else [job_id for (job_id,) in rows]


def _matching(
    connection: apsw.Connection,
    columns: str,
    queue: str,
    filters: dict[str, Any],
    after: int,
    limit: int,
) -> list[Any] | Rejection:
    group_id = _group_id(connection, queue)
    if group_id is None:
        return unknown_queue(connection, queue)
    is_descending = filters.get("order") == "newest"
    clauses = ["group_id = ?", "id < ?" if is_descending and after else "id > ?"]
    values: list[int | str] = [group_id, after]
    for name, value in filters.items():
        if name == "order":
            if value not in _ORDERS:
                return malformed(f"order: expected {' or '.join(_ORDERS)}")
        elif name == "state" and value in NAMES:
            clauses.append("state = ?")
            values.append(NAMES.index(value))
        elif name == "state":
            return malformed(
                f"state: expected one of {', '.join(NAMES)}{did_you_mean(value, NAMES)}"
            )
        elif name in _FILTERS and isinstance(value, str):
            clauses.append(_FILTERS[name])
            values.append(value)
        else:
            known = ("state", *_FILTERS, "order")
            hint = did_you_mean(name, known)
            return malformed(f"the filters are {', '.join(known)}, and each takes a string{hint}")
    return connection.execute(
        f"SELECT {columns} FROM jobs WHERE {' AND '.join(clauses)}"
        f" ORDER BY id {'DESC' if is_descending else 'ASC'} LIMIT ?",
        (*values, limit),
    ).fetchall()


def _job(connection: apsw.Connection, queue: str, job_id: int) -> tuple[str, Job] | Rejection:
    """Return a job and its current queue, which differs if the job was moved."""
    location = tables.locate(connection, queue, job_id)
    if location is not None:
        group_id, queue = location
        job = tables.find(connection, group_id, job_id)
        assert job is not None, "home_of found the job"
        return queue, job
    if _group_id(connection, queue) is None:
        return unknown_queue(connection, queue)
    return Rejection("unknown_job", f'queue "{queue}" has no job {job_id}')


def _group_id(connection: apsw.Connection, queue: str) -> int | None:
    found: int | None = connection.execute(
        "SELECT group_id FROM consumer_groups JOIN job_queues ON group_id = id WHERE name = ?",
        (QUEUE_PREFIX + queue,),
    ).get
    return found
