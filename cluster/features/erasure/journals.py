"""Erase data from the journals of workflow runs.

A run's *journal* records the result of each step, the events that the run has waited for, and the
outcomes of its child jobs. If the run itself is erased, all of these are. In any other journal,
only the copies of an erased event or of an erased child's outcome are.

scan.py calls an `erase_` function for each row, which returns how many bytes it has erased. The
`Tracer` knows the erasure's target, and *marks* the events and jobs that were derived from it. A
job's id is the revision of its submission.
"""

from typing import Final

import apsw
import msgpack

from cluster.features.erasure.events import WRITTEN, Tracer, erased_data
from cluster.features.workflows import table
from pubsub.group_state.job_tables import SubmittedData, has_erased_content
from tremula.events.event import ERASED_TEXT, Event
from tremula.jobs.options import EVENT_HEADER

SINCE: Final = 11  # entry version


def is_erased(connection: apsw.Connection, tracer: Tracer, job_id: int) -> bool:
    """Check whether this erasure covers all data of a job, which may have been deleted."""
    # Without a topic and a key, this tests whether the erasure names the job's own id.
    if tracer.is_target(job_id, "", None):
        return True
    if not tracer.is_marked(job_id):
        return False
    query = "SELECT erasure FROM workflow_origins WHERE id = ?"
    is_reached = connection.execute(query, (job_id,)).get == tracer.erasure.id
    return is_reached or has_erased_content(connection, job_id)


def erase_entry(connection: apsw.Connection, tracer: Tracer, run: int, number: int) -> int:
    """Erase an entry's event if it is a copy, and its outcome if its run or call is erased."""
    query = (
        "SELECT event NOT NULL OR kind = 'call' FROM workflow_entries WHERE run = ? AND number = ?"
    )
    is_run_erased = is_erased(connection, tracer, run)
    if not (is_run_erased or connection.execute(query, (run, number)).get):
        return 0
    entry = table.entry_at(connection, run, number)
    before = entry.result, entry.failures, entry.event
    if entry.event is not None:
        event = Event(*table.unpack_list(entry.event))
        is_signal = entry.revision is None
        if is_run_erased or (not is_signal and tracer.reaches(event)):
            entry.event = msgpack.packb(event._replace(data=erased_data(event.topic, event.data)))
    call = table.call_of(connection, entry)
    if is_run_erased or (call and call.id and tracer.is_target(call.id, "", None)):
        # A failure is (attempt, time, error).
        failures = [(*each[:2], ERASED_TEXT) for each in table.unpack_list(entry.failures)]
        entry.result, entry.failures = None, msgpack.packb(failures) if failures else None
    if before == (entry.result, entry.failures, entry.event):
        return 0
    table.store(connection, entry)
    return sum(len(each or "") for each in before)


def erase_signal(
    connection: apsw.Connection, tracer: Tracer, run: int, name: str, number: int
) -> int:
    """Delete a buffered signal of an erased run."""
    if not is_erased(connection, tracer, run):
        return 0
    statement = "DELETE FROM workflow_signals WHERE run = ? AND name = ? AND number = ?"
    return int(connection.execute(f"{statement} RETURNING length(event)", (run, name, number)).get)


def erase_child(connection: apsw.Connection, tracer: Tracer, job_id: int) -> int:
    """Erase a child's outcome in its parent's journal, if either job is erased."""
    run, size = connection.execute(
        "SELECT run, coalesce(octet_length(result), length(nullif(error, ?)), 0)"
        " FROM workflow_children WHERE id = ?",
        (ERASED_TEXT, job_id),
    ).get
    if not (size and any(is_erased(connection, tracer, each) for each in (job_id, run))):
        return 0
    statement = "UPDATE workflow_children SET result = NULL, error = ? WHERE id = ?"
    connection.execute(statement, (ERASED_TEXT, job_id))
    return int(size)


def released_has_erased_origin(
    connection: apsw.Connection, tracer: Tracer, job_id: int, content: bytes
) -> bool:
    """Before entry version 12, no origins were recorded, so version 11 infers them.

    Check whether a job is the child of an erased run, or was started by the erased event.
    """
    parent = connection.execute("SELECT run FROM workflow_children WHERE id = ?", (job_id,)).get
    if parent is not None:
        return is_erased(connection, tracer, parent)
    if EVENT_HEADER.encode() not in content:
        return False
    headers = SubmittedData(*msgpack.unpackb(content)).headers or {}
    revision, _, key = headers.get(EVENT_HEADER, "").partition(" ")
    is_number = revision.isascii() and revision.isdecimal() and len(revision) < 20
    return is_number and tracer.is_target(int(revision), WRITTEN, key)
