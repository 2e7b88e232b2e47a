"""The live output of jobs: its tables, its events, and what a job's outcomes do to it.

A job has a row here once it has written output or has a follower. From then on, its output, its
status and its end are events of one topic, keyed by its id. Each has an *offset*, which counts the
writes and drops before it, so a reader can see a gap (docs/adr/0118-live-output.md).

An *epoch* is the output of one start of the job or of one of its steps. It is *open* until that
start commits, or else is *dropped*: an event then tells readers to discard it. Every epoch belongs
to the job's current lease, because the end of a lease closes them all.

`apply.followed_jobs` spares all other jobs a query. It may have outdated ids, but never lacks one.
"""

from typing import Any, Final, NamedTuple

import apsw
import msgpack

from pubsub import output_retention
from pubsub.apply import Apply
from tremula.events.event import JOB_OUTPUT
from tremula.events.output import COUNTED, DROP, ENDS, STATUS
from tremula.jobs.states import CANCELLED, COMPLETED, NAMES
from tremula.jobs.validation import QUEUE_PREFIX

WHOLE_JOB: Final = ""  # in place of a step's name

SCHEMA: Final = """
CREATE TABLE IF NOT EXISTS job_outputs(
    id INTEGER PRIMARY KEY,
    next_offset INTEGER NOT NULL,
    first_revision INTEGER NOT NULL,
    status_revision INTEGER NOT NULL,  -- of its last status event
    end_revision INTEGER NOT NULL,   -- 0 unless its last event is an end
    origin BLOB NOT NULL             -- a packed OutputOrigin
) STRICT;
CREATE TABLE IF NOT EXISTS job_epochs(
    id INTEGER NOT NULL,
    step TEXT NOT NULL,              -- empty for the job itself
    epoch INTEGER NOT NULL,          -- the offset of its first write
    start INTEGER NOT NULL,          -- the worker's count of starts under its lease
    batches INTEGER NOT NULL,
    PRIMARY KEY(id, step)
) STRICT, WITHOUT ROWID;
CREATE TRIGGER IF NOT EXISTS job_outputs_deleted AFTER DELETE ON job_outputs BEGIN
    DELETE FROM job_epochs WHERE id = old.id;
END;
CREATE TRIGGER IF NOT EXISTS job_with_output_deleted AFTER DELETE ON jobs BEGIN
    DELETE FROM job_outputs WHERE id = old.id;
END;
"""


class OutputRow(NamedTuple):
    """The position of a job's events."""

    next_offset: int
    first_revision: int
    status_revision: int
    end_revision: int


class OutputOrigin(NamedTuple):
    """The event and the runs that a job came from.

    Readers must be allowed to read that event, and erasing any of these erases the output. Each
    event of the job repeats them, because it can outlast the job.
    """

    topic: str | None
    key: str | None
    revision: int | None
    ancestors: list[int]


class Epoch(NamedTuple):
    """An open epoch."""

    epoch: int
    start: int
    batches: int


def load_followed(connection: apsw.Connection) -> set[int]:
    """Return the jobs that have a row and may have more events. A dead one can be retried."""
    rows: Any = connection.execute(
        "SELECT id FROM job_outputs CROSS JOIN jobs USING(id)"
        f" WHERE state NOT IN ({COMPLETED}, {CANCELLED})"
    )
    return {job_id for (job_id,) in rows}


def find(connection: apsw.Connection, job_id: int) -> OutputRow | None:
    query = f"SELECT {', '.join(OutputRow._fields)} FROM job_outputs WHERE id = ?"
    row = connection.execute(query, (job_id,)).get
    return None if row is None else OutputRow(*row)


def create(apply: Apply, job_id: int, origin: OutputOrigin) -> OutputRow:
    """Add a job's row. The caller emits its first event next."""
    row = OutputRow(0, first_revision=apply.revision + 1, status_revision=0, end_revision=0)
    statement = "INSERT INTO job_outputs VALUES(?, ?, ?, ?, ?, ?)"
    apply.connection.execute(statement, (job_id, *row, msgpack.packb(origin)))
    apply.followed_jobs.add(job_id)
    return row


def open_epoch_of(connection: apsw.Connection, job_id: int, step: str) -> Epoch | None:
    query = "SELECT epoch, start, batches FROM job_epochs WHERE id = ? AND step = ?"
    row = connection.execute(query, (job_id, step)).get
    return None if row is None else Epoch(*row)


def is_open(connection: apsw.Connection, job_id: int, step: str, start: object) -> bool:
    """Check whether the open epoch of a step is that of this start."""
    epoch = open_epoch_of(connection, job_id, step)
    return epoch is not None and epoch.start == start


def store_epoch(connection: apsw.Connection, job_id: int, step: str, epoch: Epoch) -> None:
    statement = "INSERT OR REPLACE INTO job_epochs VALUES(?, ?, ?, ?, ?)"
    connection.execute(statement, (job_id, step, *epoch))


def emit(
    apply: Apply,
    job_id: int,
    kind: str,
    *,
    epoch: int | None = None,
    step: str = WHOLE_JOB,
    data: str | None = None,
) -> None:
    """Append the next event of a job, if it has a row. Hot path."""
    row = apply.connection.execute(
        "UPDATE job_outputs SET next_offset = next_offset + ?5, end_revision = iif(?2, ?4, 0),"
        " status_revision = iif(?3, ?4, status_revision) WHERE id = ?1"
        " RETURNING next_offset - ?5, origin, (SELECT g.name FROM jobs AS j"
        "  JOIN consumer_groups AS g ON g.id = j.group_id WHERE j.id = ?1)",
        (job_id, kind in ENDS, kind == STATUS, apply.revision + 1, kind in COUNTED),
    ).get
    if row is None:
        return
    offset, origin, group = row
    queue = group.removeprefix(QUEUE_PREFIX)
    fields = (queue, job_id, offset, kind, epoch, step or None, data, *msgpack.unpackb(origin))
    # Without a meta, because browsers read these events, and traces should not fill up with them.
    apply.emit(JOB_OUTPUT, str(job_id), fields, None)
    output_retention.note_event(apply)


def close_epoch(apply: Apply, job_id: int, step: str, committed_start: int | None = None) -> None:
    """Close the open epoch of a step, if any. Drop it unless its start is the one that commits."""
    row = apply.connection.execute(
        "DELETE FROM job_epochs WHERE id = ? AND step = ? RETURNING epoch, start", (job_id, step)
    ).get
    if row is not None and row[1] != committed_start:
        emit(apply, job_id, DROP, epoch=row[0], step=step)


def on_released(apply: Apply, job_id: int) -> None:
    """Drop the open epochs of a job whose lease has ended."""
    query = "SELECT step FROM job_epochs WHERE id = ? ORDER BY epoch"
    rows: list[Any] = apply.connection.execute(query, (job_id,)).fetchall()
    for (step,) in rows:
        close_epoch(apply, job_id, step)


def on_ended(apply: Apply, job_id: int, state: int) -> None:
    """Emit the end of a job. Only a completion keeps the job's own epoch."""
    if state == COMPLETED:
        statement = "DELETE FROM job_epochs WHERE id = ? AND step = ?"
        apply.connection.execute(statement, (job_id, WHOLE_JOB))
    on_released(apply, job_id)
    emit(apply, job_id, NAMES[state])


def on_queue_deleted(apply: Apply, group_id: int) -> None:
    """Report the unfinished jobs of a queue as cancelled, just before they are deleted."""
    query = "SELECT id FROM jobs WHERE group_id = ? AND ended_ms IS NULL ORDER BY id"
    rows: list[Any] = apply.connection.execute(query, (group_id,)).fetchall()
    for (job_id,) in rows:
        if job_id in apply.followed_jobs:
            on_ended(apply, job_id, CANCELLED)
