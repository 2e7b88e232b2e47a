"""The hazards that nodes and workers have seen, so that any node can show them (ADR 0107).

A hazard belongs to a *subject*: a handler, or `queue:NAME` for the jobs of workers. A deploy does
not clear it, because the data that was written may still be wrong.
"""

from typing import Any, Final

import apsw

from hooks.replicated import registrations
from pubsub.apply import Apply
from pubsub.group_state import job_tables
from pubsub.jobs.queues import unknown_queue
from tremula.jobs.validation import QUEUE_PREFIX
from tremula.limits.events import HAZARD_KEPT_MS, HAZARD_TEXT_BYTES_MAX, HAZARDS_PER_HANDLER_MAX
from tremula.values.arguments import malformed
from tremula.values.rejection import Rejection

OF_QUEUE: Final = "queue:"  # no handler's name has a colon
_QUEUES_LISTED_MAX: Final = 100

SCHEMA: Final = """
CREATE TABLE IF NOT EXISTS hazards(
    subject TEXT NOT NULL,
    function TEXT NOT NULL,
    kind TEXT NOT NULL,
    message TEXT NOT NULL,
    seen_ms INTEGER NOT NULL,        -- the wall time of its last report
    PRIMARY KEY(subject, function, kind)
) STRICT, WITHOUT ROWID;
"""


def record_of_hook(
    apply: Apply, handler: Any, function: Any, kind: Any, message: Any
) -> bool | Rejection:
    """Apply `hook.hazard`."""
    if not isinstance(handler, str) or registrations.find(apply.connection, handler) is None:
        return Rejection("unknown_handler", "the hazard's handler is not registered")
    return _record(apply, handler, function, kind, message)


def record_of_job(
    apply: Apply, queue: Any, function: Any, kind: Any, message: Any
) -> bool | Rejection:
    """Apply `job.hazard`."""
    if not (isinstance(queue, str) and job_tables.is_queue(apply.connection, QUEUE_PREFIX + queue)):
        return unknown_queue(apply.connection, queue)
    return _record(apply, OF_QUEUE + queue, function, kind, message)


def _record(apply: Apply, subject: str, function: Any, kind: Any, message: Any) -> bool | Rejection:
    if not all(map(_is_text, (function, kind, message))):
        limit = f"at most {HAZARD_TEXT_BYTES_MAX} bytes"
        return malformed(f"function, kind and message: expected strings of {limit}")
    execute = apply.connection.execute
    row = subject, function, kind, message, apply.wall_ms
    execute("INSERT OR REPLACE INTO hazards VALUES(?, ?, ?, ?, ?)", row)
    execute(
        "DELETE FROM hazards WHERE subject = ?1 AND (function, kind) IN ("
        " SELECT function, kind FROM hazards WHERE subject = ?1"
        " ORDER BY seen_ms DESC, function, kind LIMIT -1 OFFSET ?2)",
        (subject, HAZARDS_PER_HANDLER_MAX),
    )
    execute("DELETE FROM hazards WHERE seen_ms < ?", (apply.wall_ms - HAZARD_KEPT_MS,))
    return True


def _is_text(value: object) -> bool:
    return isinstance(value, str) and len(value.encode()) <= HAZARD_TEXT_BYTES_MAX


def dismiss(apply: Apply, subject: Any) -> bool | Rejection:
    """Apply `hook.dismiss_hazards`, and return whether there were any."""
    if not isinstance(subject, str):
        return malformed("handler: expected a string")
    apply.connection.execute("DELETE FROM hazards WHERE subject = ?", (subject,))
    return apply.connection.changes() > 0


def listing(connection: apsw.Connection, subject: str, wall_ms: int) -> list[dict[str, Any]]:
    """Return the hazards of a subject that have not expired."""
    rows = connection.execute(
        "SELECT function, kind, message, seen_ms FROM hazards WHERE subject = ? AND seen_ms >= ?"
        " ORDER BY function, kind",
        (subject, wall_ms - HAZARD_KEPT_MS),
    )
    names = "function", "kind", "message", "last_seen_ms"
    return [dict(zip(names, row, strict=True)) for row in rows]


def of_queues(connection: apsw.Connection, wall_ms: int) -> dict[str, list[dict[str, Any]]]:
    """Return the hazards of workers' jobs, by subject."""
    rows = connection.execute(
        "SELECT DISTINCT subject FROM hazards WHERE subject GLOB ? AND seen_ms >= ?"
        " ORDER BY subject LIMIT ?",
        (f"{OF_QUEUE}*", wall_ms - HAZARD_KEPT_MS, _QUEUES_LISTED_MAX),
    )
    return {subject: listing(connection, subject, wall_ms) for (subject,) in rows}
