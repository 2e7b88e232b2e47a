"""Show a job, and list or count the jobs that match filters, in one queue or in all."""

import json
from typing import Any, Final, Protocol

import apsw

from pubsub.group_state import job_retention
from pubsub.group_state import job_tables as tables
from pubsub.group_state.job_tables import COLUMNS, JobRow
from pubsub.jobs.queues import unknown_queue
from pubsub.jobs.search import IS_RUN, SqlCondition, condition_of, register_functions
from pubsub.wall_clock import correction_at
from tremula.jobs.retention import EXPLICIT_WINDOW
from tremula.jobs.states import COMPLETED, NAMES, dropped_result_note
from tremula.jobs.validation import QUEUE_PREFIX
from tremula.limits.events import JOBS_FOUND_MAX, READ_ROWS_MAX
from tremula.values.rejection import Rejection

_TRIMMED: Final = "but its result was deleted to save space. See `cluster retention jobs`"


class Access(Protocol):
    """The permissions of a caller that may not read all data."""

    def may_read_queue(self, queue: str) -> bool: ...

    def may_read_content(self, queue: str, job_id: int) -> bool: ...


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
        "is_run": is_run(connection, job_id),
        "tags": [tag for (tag,) in tags],
        "payload": content.payload,
        "content_type": content.content_type,
        "headers": content.headers,
        "policy": {name: each for name, each in content.policy.items() if name != EXPLICIT_WINDOW},
        "progress": progress,
        "log": log,
        "result": result,
        "failures": [each._asdict() for each in tables.failures_of(connection, job_id)],
    }


def is_run(connection: apsw.Connection, job_id: int) -> bool:
    """Check whether a job is a workflow run."""
    return bool(connection.execute(f"SELECT {IS_RUN} FROM jobs WHERE id = ?", (job_id,)).get)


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
    if job.is_trimmed and job.state == COMPLETED:
        return Rejection(
            "job_trimmed", f'job {job_id} of queue "{queue}" has completed, {_TRIMMED}'
        )
    query = "SELECT result, log FROM job_notes WHERE id = ?"
    result, log = connection.execute(query, (job_id,)).get or (None, "")
    error = connection.execute(
        "SELECT error FROM job_failures WHERE id = ? ORDER BY number DESC LIMIT 1", (job_id,)
    ).get
    if job.state == COMPLETED and result is None:
        error = dropped_result_note(log) or error
    return {"state": NAMES[job.state], "result": result, "error": error}


def listing(
    connection: apsw.Connection,
    queue: str | None,
    filters: dict[str, Any],
    after: int = 0,
    limit: int = READ_ROWS_MAX,
    access: Access | None = None,
) -> list[dict[str, Any]] | Rejection:
    """Return a page of the jobs that match all filters, ordered by id."""
    search = _prepare(connection, queue, filters, access)
    if isinstance(search, Rejection):
        return search
    rows = search.page(f"group_id, {COLUMNS}", after, min(limit, READ_ROWS_MAX))
    offset_ms = correction_at(connection).offset_ms
    return [
        {
            "queue": search.queues[group_id],
            **JobRow(*row).describe(offset_ms),
            "is_run": is_run(connection, row[0]),
        }
        for group_id, *row in rows
    ]


def matching_ids(
    connection: apsw.Connection,
    queue: str,
    filters: dict[str, Any],
    after: int = 0,
    access: Access | None = None,
) -> list[int] | Rejection:
    """Return a large page of the ids of the jobs that match all filters."""
    search = _prepare(connection, queue, filters, access)
    if isinstance(search, Rejection):
        return search
    return [job_id for (job_id,) in search.page("id", after, JOBS_FOUND_MAX)]


def counts(
    connection: apsw.Connection,
    queue: str | None,
    filters: dict[str, Any],
    access: Access | None = None,
) -> list[dict[str, Any]] | Rejection:
    """Count the jobs that match all filters, by queue and state."""
    search = _prepare(connection, queue, filters, access)
    if isinstance(search, Rejection):
        return search
    return [
        {"queue": search.queues[group_id], "state": NAMES[state], "jobs": count}
        for group_id, state, count in search.count()
    ]


class _Search:
    """The queries for valid filters."""

    def __init__(
        self, connection: apsw.Connection, queues: dict[int, str], condition: SqlCondition
    ) -> None:
        self.queues = queues  # by group id
        self._connection = connection
        self._where = f"group_id IN (SELECT value FROM json_each(:groups)) AND {condition.sql}"
        self._values = {**condition.values, "groups": json.dumps(list(queues))}

    def page(self, columns: str, after: int, limit: int) -> list[Any]:
        is_descending = self._values.get("order") == "newest"
        # No index has the order of ids, so a query that uses one examines all jobs of its queues.
        # A broad or costly search reads the table in order instead, and stops at a full page.
        is_broad = len(self.queues) > 1 or "text" in self._values
        table = "jobs NOT INDEXED" if is_broad and "state" not in self._values else "jobs"
        return self._connection.execute(
            f"SELECT {columns} FROM {table}"
            f" WHERE id {'<' if is_descending and after else '>'} :after AND {self._where}"
            f" ORDER BY id {'DESC' if is_descending else 'ASC'} LIMIT :limit",
            {**self._values, "after": after, "limit": limit},
        ).fetchall()

    def count(self) -> list[Any]:
        return self._connection.execute(
            f"SELECT group_id, state, count(*) FROM jobs WHERE {self._where}"
            " GROUP BY 1, 2 ORDER BY 1, 2",
            self._values,
        ).fetchall()


def _prepare(
    connection: apsw.Connection, queue: str | None, filters: dict[str, Any], access: Access | None
) -> _Search | Rejection:
    if queue is None:
        queues = _readable_queues(connection, access)
    else:
        group_id = _group_id(connection, queue)
        if group_id is None:
            return unknown_queue(connection, queue)
        queues = {group_id: queue}
    condition = condition_of(filters, is_restricted=access is not None)
    if isinstance(condition, Rejection):
        return condition
    register_functions(connection)
    if access is not None:

        def may_read_content(*arguments: Any) -> bool:
            group_id, job_id = arguments
            return group_id in queues and access.may_read_content(queues[group_id], job_id)

        connection.create_scalar_function("may_read_content", may_read_content, 2)
    return _Search(connection, queues, condition)


def _readable_queues(connection: apsw.Connection, access: Access | None) -> dict[int, str]:
    rows: Any = connection.execute(
        "SELECT id, substr(name, ?) FROM job_queues JOIN consumer_groups ON id = group_id",
        (len(QUEUE_PREFIX) + 1,),
    )
    return {
        group_id: queue
        for group_id, queue in rows
        if access is None or access.may_read_queue(queue)
    }


def _job(connection: apsw.Connection, queue: str, job_id: int) -> tuple[str, JobRow] | Rejection:
    """Return a job and its current queue, which differs if the job was moved."""
    location = tables.locate(connection, queue, job_id)
    if location is not None:
        group_id, queue = location
        job = tables.find(connection, group_id, job_id)
        assert job is not None, "home_of found the job"
        return queue, job
    if _group_id(connection, queue) is None:
        return unknown_queue(connection, queue)
    kept = job_retention.explain(connection, QUEUE_PREFIX + queue)
    return Rejection("unknown_job", f'queue "{queue}" has no job {job_id}{kept}')


def _group_id(connection: apsw.Connection, queue: str) -> int | None:
    found: int | None = connection.execute(
        "SELECT group_id FROM consumer_groups JOIN job_queues ON group_id = id WHERE name = ?",
        (QUEUE_PREFIX + queue,),
    ).get
    return found
