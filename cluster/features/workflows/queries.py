"""Requests that read a run's journal.

A *run* is a job that executes a workflow function. Its *journal* has a numbered entry for each
step, wait or set of children. Workers read it to replay the function, and users to see its
progress.
"""

from collections.abc import Iterable, Iterator
from typing import Any, Final

import apsw

from cluster.core.server.context import ReadContext
from cluster.core.server.listings import page_size
from cluster.features.workflows import cleanups, retention, retries, table, tags
from cluster.features.workflows.table import EntryRow
from pubsub.group_state import deadlines
from pubsub.group_state.job_tables import JobRow
from tremula.errors import Rejected
from tremula.jobs.states import CANCELLED, NAMES, SCHEDULED
from tremula.jobs.validation import QUEUE_PREFIX
from tremula.limits.events import READ_BYTES_MAX
from tremula.values.error_types import error_type_of
from tremula.values.rejection import Rejection
from tremula.workflows.entries import COMPLETED, FAILED, INTERRUPTED_ERROR, run_id_of

_DETAILS: Final = (
    "fingerprint",
    "is_in_branch",
    "position",
    "interrupted_after_ms",
    "warning",
    "is_cleanup",
    "swallowed_at",
)


def timeline(
    context: ReadContext, queue: str, run_id: int | str, after: int | None, limit: int | None
) -> object:
    """`workflow.show` -> a map."""
    connection = context.machine.connection
    queue, job = _job(context, queue, run_id)
    run = table.find_run(connection, job.id) or table.RunRow(job.id)
    rows = connection.execute(
        f"SELECT {', '.join(_DETAILS)}, c.run NOT NULL, e.* FROM workflow_entries AS e"
        " LEFT JOIN workflow_entry_details USING(run, number)"
        " LEFT JOIN workflow_cleanups AS c USING(run, number)"
        " WHERE run = ? AND number > ? ORDER BY number LIMIT ?",
        (job.id, max(after or 0, run.first_number - 1), page_size(limit)),
    )
    offset_ms = context.machine.offset_ms
    entries = [_describe(connection, row, offset_ms) for row in _page(rows)]
    status = connection.execute(
        "SELECT status FROM workflow_run_details WHERE id = ?", (job.id,)
    ).get
    deadline_ms = deadlines.deadline_of(connection, job.id, offset_ms)
    waiting = connection.execute(
        f"SELECT number FROM {table.WAITING_ENTRIES} ORDER BY number", (job.id,)
    ).fetchall()
    parent, parent_queue = connection.execute(
        "SELECT run, substr(g.name, ?) FROM workflow_children AS c JOIN jobs AS j ON j.id = run"
        " JOIN consumer_groups AS g ON g.id = group_id WHERE c.id = ?",
        (len(QUEUE_PREFIX) + 1, job.id),
    ).get or (None, None)
    rule = cleanups.rule_of(connection, job.id)
    query = "SELECT name, count(*) FROM workflow_signals WHERE run = ? GROUP BY name"
    return {
        "queue": queue,
        "id": job.id,
        "name": job.name,
        "unique_key": job.unique_key,
        "state": NAMES[job.state],
        "is_waiting": job.state == SCHEDULED and job.due_ms is None and not job.is_blocked,
        "is_cancelling": table.is_cancelling(job, run),
        "parent": parent,
        "parent_queue": parent_queue,
        "restarts": run.restarts,
        "signals": dict(connection.execute(query, (job.id,))),
        "run_id": run_id_of(job.name, job.id, job.unique_key),
        "status": status,
        "tags": tags.tags_of(connection, job.id),
        "deadline_ms": deadline_ms,
        "is_compensated": retries.needs_force(connection, run),
        "retry_after_cleanup": rule.retry_after_cleanup,
        "has_cleanup_rule": rule.is_stored,
        "waiting": [number for (number,) in waiting],
        "is_redacted": False,
        "is_trimmed": job.is_trimmed,
        **retention.ignored_starts(connection, job.id),
        "entries": entries,
        "more": bool(entries) and entries[-1]["number"] + 1 < run.next_number,
    }


def children(
    context: ReadContext,
    queue: str,
    run_id: int | str,
    number: int,
    after: int | None,
    limit: int | None,
) -> object:
    """`workflow.children` -> maps, by id."""
    rows = context.machine.connection.execute(
        "SELECT id, submitted_ms, started_ms, ended_ms, queue, c.name, result, error,"
        " coalesce(c.state, j.state, ?) FROM workflow_children AS c LEFT JOIN jobs AS j USING(id)"
        " WHERE run = ? AND number = ? AND id > ? ORDER BY id LIMIT ?",
        (CANCELLED, _job(context, queue, run_id)[1].id, number, after or 0, page_size(limit)),
    )
    fields = ("id", "submitted_ms", "started_ms", "ended_ms", "queue", "name", "result", "error")
    return [dict(zip(fields, row, strict=False), state=NAMES[row[-1]]) for row in _page(rows)]


def _job(context: ReadContext, queue: str, run_id: int | str) -> tuple[str, JobRow]:
    connection = context.machine.connection
    found = table.find_job(connection, queue, run_id)
    if isinstance(found, Rejection):
        raise Rejected.of(table.with_retention(connection, queue, run_id, found))
    return found


def _page(rows: Iterable[Any]) -> Iterator[Any]:
    """Yield rows until a response is full. Their large columns are among the last four."""
    size = 0
    for row in rows:
        yield row
        size += sum([len(value) for value in row[-4:] if isinstance(value, str | bytes)])
        if size >= READ_BYTES_MAX // 4:  # a character has up to four bytes
            return


def _describe(connection: apsw.Connection, row: Any, offset_ms: int) -> dict[str, Any]:
    details = dict(zip(_DETAILS, row, strict=False))
    is_after_exception, *columns = row[len(_DETAILS) :]
    entry = EntryRow(*columns)
    failures = [
        {"attempt": attempt, "ended_ms": ended_ms, "error": error}
        for attempt, ended_ms, error in table.unpack_list(entry.failures)
    ]
    error = failures[-1]["error"] if failures and entry.state != COMPLETED else None
    call = table.call_of(connection, entry)
    counts = ("total", "started", "completed", "failed")
    return {
        "number": entry.number,
        "name": entry.name,
        "kind": entry.kind,
        "state": entry.state,
        "attempts": entry.attempts,
        "started_ms": entry.started_ms,
        "ended_ms": entry.ended_ms,
        "due_ms": None if entry.due_ms is None else entry.due_ms + offset_ms,
        "result": entry.result,
        "error": error,
        "error_type": error_type_of(error),
        "is_interrupted": entry.state == FAILED and error == INTERRUPTED_ERROR,
        "failures": failures,
        "sources": table.unpack_list(entry.sources),
        "source": entry.source,
        "event": table.unpack_list(entry.event) or None,
        "revision": entry.revision,
        "children": {name: getattr(entry, name) for name in counts} if entry.total else None,
        "call": None if call is None else _describe_call(call),
        **details,
        "is_in_branch": bool(details["is_in_branch"]),
        "is_cleanup": bool(details["is_cleanup"]),
        "is_after_exception": bool(is_after_exception),
    }


def _describe_call(call: table.CallRow) -> dict[str, Any]:
    return {
        "id": call.id,
        "handler": call.handler,
        "topic": call.topic,
        "key": call.key,
        "status": call.status,
        "is_binary": bool(call.is_binary),
    }
