"""The tables of workflows, and their rows.

A *run* is a job that executes a workflow function. Its *journal* has an *entry* for each step,
sleep, wait or set of child jobs, so that a later attempt can replay the function. A *restart*
begins an empty journal in the same job. Besides runs and entries, the tables hold:

- `workflow_waits`: each event or signal (*source*) that an entry waits for;
- `workflow_matches`: events that must still be delivered to such waits;
- `workflow_signals`: messages to a run that it has not waited for yet;
- `workflow_children`: the child jobs of an entry, with their outcomes;
- `workflow_calls`: the hook that an entry has called, and the id and status of that call;
- `workflow_clean_stops`: the runs whose past attempts have recorded all steps that they started;
- `workflow_tasks`: work that the leader's timer does in slices (background.py).
"""

import re
from collections.abc import Callable
from dataclasses import dataclass, field, fields
from enum import IntEnum
from operator import attrgetter
from typing import Any, Final, NamedTuple

import apsw
import msgpack

from pubsub.group_state import job_renames, job_retention, job_tables
from tremula.jobs.validation import QUEUE_PREFIX
from tremula.values.arguments import is_count
from tremula.values.rejection import Rejection
from tremula.workflows.entries import GENERATED_ID_PREFIX, READY

# The stages of a run's cancellation
REQUESTED: Final = 1
DELIVERED: Final = 2


class Fatal(IntEnum):
    """Whether the failure of an entry has ended its run."""

    NO = 0
    UNSPECIFIED = 1  # the worker did not say whether it was compensated
    REPEATABLE = 2
    COMPENSATED = 3


class Task(IntEnum):
    """Work that may be too much for one apply, in the order in which it is done."""

    INTERRUPT = 0  # cancel the waiting entries of a run
    CANCEL_CHILDREN = 1  # of the entry with this number
    RETRY_CHILDREN = 2
    LOSE_CHILD = 3  # the number is a child that was deleted before it ended
    PURGE = 4  # the entries below this number
    TRACE_ORIGINS = 5  # of the jobs up to this id, which precede entry version 12
    FORGET_ORIGIN = 6
    CANCEL_ORPHANS = 7  # below the entries from this number on (orphans.py)


EVERYTHING: Final = 2**62  # above the number of any entry
ALL_DETAILS: Final = EVERYTHING - 1  # in a PURGE task: the same, but the run's own row stays
SIGNAL_PATTERN: Final = ""  # of a wait for a signal
ANY_KEY: Final = ""  # of a wait for events, whatever their key

SCHEMA: Final = f"""
CREATE TABLE IF NOT EXISTS workflow_runs(
    id INTEGER PRIMARY KEY,          -- of its job
    restarts INTEGER NOT NULL,
    first_number INTEGER NOT NULL,   -- lower entries precede the last restart, and are being purged
    next_number INTEGER NOT NULL,
    size_bytes INTEGER NOT NULL,
    cancellation INTEGER NOT NULL,
    is_woken INTEGER NOT NULL,       -- an entry has stopped waiting since the attempt began
    has_died INTEGER NOT NULL,       -- so the next attempt repeats its fatal entries
    handler TEXT                     -- the queue, the name and the worker of the last attempt
) STRICT;
CREATE INDEX IF NOT EXISTS workflow_runs_by_handler ON workflow_runs(handler);
CREATE TABLE IF NOT EXISTS workflow_entries(
    run INTEGER NOT NULL,
    number INTEGER NOT NULL,
    restarts INTEGER NOT NULL,
    name TEXT NOT NULL,
    kind TEXT NOT NULL,
    started_ms INTEGER NOT NULL,     -- on the wall clock, like ended_ms
    state TEXT NOT NULL,
    ended_ms INTEGER,
    due_ms INTEGER,                  -- on the steady clock
    attempts INTEGER NOT NULL,
    is_fatal INTEGER NOT NULL,       -- its failure ended the run
    total INTEGER NOT NULL,          -- children, like the next three
    started INTEGER NOT NULL,
    completed INTEGER NOT NULL,
    failed INTEGER NOT NULL,
    source INTEGER,                  -- this and the rest: see JournalEntry
    revision INTEGER,
    sources BLOB,                    -- msgpack, like the other blobs
    failures BLOB,
    result TEXT,
    event BLOB,
    PRIMARY KEY(run, number),
    UNIQUE(run, restarts, name)
) STRICT;
CREATE INDEX IF NOT EXISTS workflow_entries_waiting ON workflow_entries(run, number)
    WHERE state = 'waiting';
CREATE INDEX IF NOT EXISTS workflow_entries_by_due ON workflow_entries(due_ms, run, number)
    WHERE due_ms IS NOT NULL;
CREATE TABLE IF NOT EXISTS workflow_waits(
    run INTEGER NOT NULL,
    number INTEGER NOT NULL,
    source INTEGER NOT NULL,
    pattern TEXT NOT NULL,           -- empty for a signal, whose key is RUN/NAME
    key TEXT NOT NULL,               -- empty: any
    after INTEGER NOT NULL,          -- the look-back covered the log up to this revision
    payer TEXT,                      -- the worker, whose quota is charged for the event
    PRIMARY KEY(run, number, source)
) STRICT, WITHOUT ROWID;
CREATE INDEX IF NOT EXISTS workflow_waits_by_event ON workflow_waits(pattern, key, after);
CREATE TABLE IF NOT EXISTS workflow_pauses(
    run INTEGER NOT NULL,
    number INTEGER NOT NULL,         -- a wait that has lost its timeout (pauses.py)
    PRIMARY KEY(run, number)
) STRICT, WITHOUT ROWID;
CREATE TRIGGER IF NOT EXISTS workflow_pause_ended AFTER DELETE ON workflow_waits BEGIN
    DELETE FROM workflow_pauses WHERE run = old.run AND number = old.number;
END;
CREATE TABLE IF NOT EXISTS workflow_matches(
    revision INTEGER NOT NULL,       -- an event that has not reached all of its waits yet
    pattern TEXT NOT NULL,
    key TEXT NOT NULL,
    PRIMARY KEY(revision, pattern, key)
) STRICT, WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS workflow_signals(
    run INTEGER NOT NULL,
    number INTEGER NOT NULL,         -- the order of arrival
    name TEXT NOT NULL,
    event BLOB NOT NULL,
    PRIMARY KEY(run, name, number)
) STRICT;
CREATE TABLE IF NOT EXISTS workflow_children(
    id INTEGER PRIMARY KEY,          -- of its job
    run INTEGER NOT NULL,
    number INTEGER NOT NULL,
    queue TEXT NOT NULL,
    name TEXT NOT NULL,
    state INTEGER,                   -- in which it ended; NULL: the join waits for it
    error TEXT,
    result ANY
) STRICT;
CREATE INDEX IF NOT EXISTS workflow_children_by_entry ON workflow_children(run, number);
CREATE TABLE IF NOT EXISTS workflow_calls(
    run INTEGER NOT NULL,
    number INTEGER NOT NULL,
    id INTEGER UNIQUE,               -- this and the rest: see RunCall
    handler TEXT,
    topic TEXT,
    key TEXT,
    status TEXT,
    is_binary INTEGER NOT NULL,
    PRIMARY KEY(run, number)
) STRICT, WITHOUT ROWID;
CREATE INDEX IF NOT EXISTS workflow_calls_waiting ON workflow_calls(handler, id)
    WHERE status IS NULL AND id NOT NULL;
CREATE TRIGGER IF NOT EXISTS workflow_call_deleted AFTER DELETE ON workflow_entries
WHEN old.kind = 'call' BEGIN
    DELETE FROM workflow_calls WHERE run = old.run AND number = old.number;
END;
CREATE TABLE IF NOT EXISTS workflow_clean_stops(
    id INTEGER PRIMARY KEY,
    is_stopped INTEGER NOT NULL      -- no attempt has begun since
) STRICT;
CREATE TRIGGER IF NOT EXISTS workflow_run_deleted AFTER DELETE ON workflow_runs BEGIN
    DELETE FROM workflow_clean_stops WHERE id = old.id;
END;
CREATE TABLE IF NOT EXISTS workflow_tasks(
    task INTEGER NOT NULL,
    run INTEGER NOT NULL,
    number INTEGER NOT NULL,
    after INTEGER NOT NULL,          -- the last child that it has handled
    PRIMARY KEY(task, run, number)
) STRICT, WITHOUT ROWID;
-- Jobs are deleted by retention, with their dead letters and with their queue.
CREATE TRIGGER IF NOT EXISTS workflow_job_deleted AFTER DELETE ON jobs BEGIN
    INSERT OR IGNORE INTO workflow_tasks SELECT {Task.LOSE_CHILD}, run, id, 0
        FROM workflow_children WHERE id = old.id AND state IS NULL;
    INSERT OR IGNORE INTO workflow_tasks SELECT {Task.PURGE}, old.id, {EVERYTHING}, 0
        WHERE EXISTS(SELECT 1 FROM workflow_runs WHERE id = old.id)
        OR EXISTS(SELECT 1 FROM workflow_signals WHERE run = old.id);
END;
"""

WAITING_ENTRIES: Final = (
    "workflow_entries INDEXED BY workflow_entries_waiting WHERE run = ? AND state = 'waiting'"
)


@dataclass(slots=True)
class RunRow:
    """A row of `workflow_runs`."""

    id: int
    restarts: int = 0
    first_number: int = 1
    next_number: int = 1
    size_bytes: int = 0
    cancellation: int = 0
    is_woken: bool = False
    has_died: bool = False
    handler: str | None = None
    has_failed: bool = field(default=False, init=False)  # not a column; `leased_run` sets it
    is_new: bool = field(default=False, init=False)  # likewise: it has no row yet


@dataclass(slots=True)
class EntryRow:
    """A row of `workflow_entries`."""

    run: int
    number: int
    restarts: int
    name: str
    kind: str
    started_ms: int
    state: str = READY
    ended_ms: int | None = None
    due_ms: int | None = None
    attempts: int = 0
    fatal: int = Fatal.NO
    total: int = 0
    started: int = 0
    completed: int = 0
    failed: int = 0
    source: int | None = None
    revision: int | None = None
    sources: bytes | None = None
    failures: bytes | None = None
    result: str | None = None
    event: bytes | None = None


@dataclass(slots=True)
class CallRow:
    """A row of `workflow_calls`."""

    run: int
    number: int
    id: int | None = None
    handler: str | None = None
    topic: str | None = None
    key: str | None = None
    status: str | None = None
    is_binary: bool = False


class Waiter(NamedTuple):
    """A row of `workflow_waits`, without what it waits for."""

    run: int
    number: int
    source: int
    payer: str | None


_GENERATED_KEY: Final = re.compile(f"(.+)/{GENERATED_ID_PREFIX}([1-9][0-9]{{0,17}})")


def _writer(kind: type, name: str) -> tuple[str, Callable[[Any], Any]]:
    """Return the statement that stores a row, and the function that returns its values."""
    columns = [each.name for each in fields(kind) if each.init]
    return f"REPLACE INTO {name} VALUES({', '.join('?' * len(columns))})", attrgetter(*columns)


_WRITERS: Final = {
    RunRow: _writer(RunRow, "workflow_runs"),
    EntryRow: _writer(EntryRow, "workflow_entries"),
    CallRow: _writer(CallRow, "workflow_calls"),
}


def store(connection: apsw.Connection, row: RunRow | EntryRow | CallRow) -> None:
    statement, values = _WRITERS[type(row)]
    connection.execute(statement, values(row))


def find_run(connection: apsw.Connection, run_id: int) -> RunRow | None:
    row = connection.execute("SELECT * FROM workflow_runs WHERE id = ?", (run_id,)).get
    return None if row is None else RunRow(*row)


def entry_at(connection: apsw.Connection, run_id: int, number: int) -> EntryRow:
    query = "SELECT * FROM workflow_entries WHERE run = ? AND number = ?"
    return EntryRow(*connection.execute(query, (run_id, number)).get)


def entry_named(connection: apsw.Connection, run: RunRow, name: str) -> EntryRow | None:
    query = "SELECT * FROM workflow_entries WHERE run = ? AND restarts = ? AND name = ?"
    row = connection.execute(query, (run.id, run.restarts, name)).get
    return None if row is None else EntryRow(*row)


def call_of(connection: apsw.Connection, entry: EntryRow) -> CallRow | None:
    """Return an entry's last call to a hook, if it has made one."""
    if entry.kind != "call":
        return None
    query = "SELECT * FROM workflow_calls WHERE run = ? AND number = ?"
    row = connection.execute(query, (entry.run, entry.number)).get
    return None if row is None else CallRow(*row)


def call_with_id(connection: apsw.Connection, call_id: int) -> CallRow | None:
    row = connection.execute("SELECT * FROM workflow_calls WHERE id = ?", (call_id,)).get
    return None if row is None else CallRow(*row)


def count_waiting(connection: apsw.Connection, run_id: int) -> int:
    return int(connection.execute(f"SELECT count(*) FROM {WAITING_ENTRIES}", (run_id,)).get)


def next_waiter(
    connection: apsw.Connection, pattern: str, key: str, revision: int
) -> Waiter | None:
    """Return the oldest wait for a pattern and key that began before a revision."""
    row = connection.execute(
        "SELECT run, number, source, payer FROM workflow_waits WHERE pattern = ? AND key = ?"
        " AND after < ? ORDER BY after, run, number, source LIMIT 1",
        (pattern, key, revision),
    ).get
    return None if row is None else Waiter(*row)


def add_task(connection: apsw.Connection, task: Task, run_id: int, number: int = 0) -> None:
    connection.execute("REPLACE INTO workflow_tasks VALUES(?, ?, ?, 0)", (task, run_id, number))


def unpack_list(packed: bytes | None) -> list[Any]:
    return [] if packed is None else list(msgpack.unpackb(packed, strict_map_key=False))


def is_cancelling(job: job_tables.JobRow, run: RunRow | None) -> bool:
    return job.ended_ms is None and bool(job.is_cancelling or (run and run.cancellation))


def find_job(
    connection: apsw.Connection, queue: str, run: object, *, by_generated_id: bool = True
) -> tuple[str, job_tables.JobRow] | Rejection:
    """Return the current queue and the job of a run that is named by its job's id or as NAME/ID."""
    job_id: Any = run
    found_in = queue
    if isinstance(run, str):
        found_in, job_id = _find_by_key(connection, queue, run, by_generated_id)
    location = job_tables.locate(connection, found_in, job_id) if is_count(job_id) else None
    if location is None:
        return Rejection("unknown_job", f'queue "{queue}" has no run {run}')
    group_id, current_queue = location
    job = job_tables.find(connection, group_id, job_id)
    assert job is not None, "`locate` found the job"
    return current_queue, job


def with_retention(
    connection: apsw.Connection, queue: str, run: object, why: Rejection
) -> Rejection:
    """Add to the rejection of `find_job` for how long such runs are kept."""
    name = run.partition("/")[0] if isinstance(run, str) else None
    kept = job_retention.explain(connection, QUEUE_PREFIX + queue, name)
    return Rejection(why.code, f"{why.detail}{kept}")


def _find_by_key(
    connection: apsw.Connection, queue: str, key: str, by_generated_id: bool
) -> tuple[str, Any]:
    """Return the queue and the id of the newest such run, under any name of its workflow."""
    addresses = job_renames.linked(connection, queue, key.partition("/")[0])
    keys = [
        (each.queue, job_renames.translate_key(key, addresses, each.name)) for each in addresses
    ]
    # A generated id comes first, so that no caller can take it for another run.
    for find in (_find_generated, _find_unique) if by_generated_id else (_find_unique,):
        ids = {find(connection, *each): each[0] for each in keys or [(queue, key)]}
        if newest := max(filter(None, ids), default=None):
            return ids[newest], newest
    return queue, None


def _find_generated(connection: apsw.Connection, queue: str, key: str) -> Any:
    parts = _GENERATED_KEY.fullmatch(key)
    if parts is None:
        return None
    return connection.execute(
        "SELECT j.id FROM jobs AS j CROSS JOIN consumer_groups AS g ON g.id = group_id"
        " WHERE g.name = ? AND j.name = ? AND j.id = ? AND unique_key IS NULL",
        (QUEUE_PREFIX + queue, parts[1], int(parts[2])),
    ).get


def _find_unique(connection: apsw.Connection, queue: str, key: str) -> Any:
    return connection.execute(
        "SELECT max(jobs.id) FROM consumer_groups AS g CROSS JOIN jobs ON group_id = g.id"
        " WHERE g.name = ? AND unique_key = ?",
        (QUEUE_PREFIX + queue, key),
    ).get
