"""Extend an erasure to the workflow runs that the erased event started, and to their children.

A job's *origin* is the event or the parent run that started it. If the origin is erased, the job
may contain its data, so `reach` erases the job too. That includes its *labels*: the tags, ids, step
names and awaited keys that the workflow's code may have built from the data.

scan.py calls these functions for each row, from entry version 12 on. The `Tracer` knows the
erasure's target, and marks what was derived from it. journals.py erases results, errors and events.
"""

from typing import Any, Final

import apsw
import msgpack

from cluster.core.machine.apply_context import ApplyContext
from cluster.features.erasure.events import SUBMITTED, WRITTEN, Tracer
from cluster.features.erasure.journals import is_erased
from cluster.features.workflows import journal, origin_table, table
from tremula.events.event import ERASED_TEXT
from tremula.workflows.entries import CANCELLED, WAITING

# In msgpack, c2 and c3 are false and true, and ce and cf begin integers of 32 and 64 bits.
BEGUN_NEEDLES: Final = (b"\xc2\xce", b"\xc2\xcf", b"\xc3\xce", b"\xc3\xcf")
"""A packed result of `workflow.begin` has a boolean that is followed by a time."""


def reach(connection: apsw.Connection, tracer: Tracer, job_id: int) -> bool:
    """Check whether a job or its origin is erased. If so, record that and erase its labels."""
    origin = origin_table.find(connection, job_id)
    assert origin is not None, "its row was just read"
    if not (tracer.is_target(job_id, "", None) or _is_erased_origin(connection, tracer, origin)):
        return False
    statement = "UPDATE workflow_origins SET erasure = ? WHERE id = ?"
    connection.execute(statement, (tracer.erasure.id, job_id))
    connection.execute("DELETE FROM job_tags WHERE id = ?", (job_id,))
    # A run's id is its `unique_key`. A default id is built from the event's key or revision, which
    # are not erased, so it stays. Any other id may quote the event's content.
    connection.execute(
        "UPDATE jobs SET unique_key = NULL"
        " WHERE id = ? AND unique_key NOT IN (name || '/' || ?, name || '/' || ?)",
        (job_id, origin.key or "", f"event-{origin.revision}"),
    )
    return True


def _is_erased_origin(
    connection: apsw.Connection, tracer: Tracer, origin: origin_table.JobOrigin
) -> bool:
    if origin.parent is not None and is_erased(connection, tracer, origin.parent):
        return True
    if origin.revision is None:
        return False
    if tracer.is_target(origin.revision, origin.topic or WRITTEN, origin.key):
        return True
    # The event may quote the value. A submission is marked too, but has no content.
    return origin.topic != SUBMITTED and tracer.is_marked(origin.revision)


def erase_labels(
    apply: ApplyContext, connection: apsw.Connection, tracer: Tracer, run: int, number: int
) -> int:
    """Erase an entry's name, details and awaited keys, and end its wait so that the run fails.

    Return how many bytes were erased.
    """
    if not is_erased(connection, tracer, run):
        return 0
    entry = table.entry_at(connection, run, number)
    if entry.state == WAITING and entry.kind != "children":
        journal.resolve(apply, entry, CANCELLED)
    connection.execute(
        "UPDATE workflow_entry_details SET fingerprint = 0, warning = NULL"
        " WHERE run = ? AND number = ?",
        (run, number),
    )
    call = table.call_of(connection, entry)
    if call is not None:
        call.key = call.key and ERASED_TEXT
        table.store(connection, call)
    is_internal = entry.name.startswith("#")
    name = entry.name if is_internal else f"{ERASED_TEXT}#{number}"
    sources = entry.sources and _without_keys(entry.sources)
    if (name, sources) == (entry.name, entry.sources):
        return 0
    # OR IGNORE: a client can have given this very name to another entry.
    connection.execute(
        "UPDATE OR IGNORE workflow_entries SET name = ?, sources = ? WHERE run = ? AND number = ?",
        (name, sources, run, number),
    )
    return len(entry.name) + len(entry.sources or b"")


def _without_keys(packed_sources: bytes) -> bytes:
    sources = [
        [kind, name, key and ERASED_TEXT, *revisions]
        for kind, name, key, *revisions in table.unpack_list(packed_sources)
    ]
    return bytes(msgpack.packb(sources))


def erase_status(connection: apsw.Connection, tracer: Tracer, run: int) -> int:
    """Erase the status that an erased run has set, and return its size."""
    if not is_erased(connection, tracer, run):
        return 0
    query = "SELECT octet_length(status) FROM workflow_run_details WHERE id = ?"
    size_bytes = connection.execute(query, (run,)).get
    connection.execute("UPDATE workflow_run_details SET status = NULL WHERE id = ?", (run,))
    return int(size_bytes or 0)


def without_stale_ids(connection: apsw.Connection, result: Any) -> Any:
    """Remove erased run ids from a result that a session keeps for retries.

    The result of `workflow.begin`, which a fetch may include, has the run's id but does not name
    its job. So an id counts as erased if no job has it any more.
    """
    if type(result) is not list:
        return result
    match result:
        # [unique_key, entries, restarts, is_cancelled, submitted_ms, ...]
        case [str(unique_key), int(), int(), bool(), int(), *_]:
            is_in_use = connection.execute(
                "SELECT 1 FROM job_queues AS q CROSS JOIN jobs AS j"
                " ON j.group_id = q.group_id AND unique_key = ? LIMIT 1",
                (unique_key,),
            ).get
            return result if is_in_use else [ERASED_TEXT, *result[1:]]
    return [without_stale_ids(connection, item) for item in result]


def erase_ids_in_messages(connection: apsw.Connection, client_id: int, log_index: int) -> None:
    """Erase the ids that a session's stored `job_exists` rejections quote.

    They are not counted as copies, because no decision may depend on the text of a message.
    """
    connection.execute(
        "UPDATE session_messages SET message = substr(message, 1, instr(message, ?1) - 1) || ?2"
        " WHERE client_id = ?3 AND log_index = ?4 AND instr(message, ?1)",
        ('unique key "', f"unique key {ERASED_TEXT}", client_id, log_index),
    )
