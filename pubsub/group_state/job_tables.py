"""The tables of jobs, and basic reads and writes on them.

A queue is a consumer group whose members are its workers. They lease, settle and lose jobs as the
members of a competing group do with events (pubsub/consumer_groups/competing.py). Job contents are
stored here and not in the log, so that no job holds back retention.

A job's id is the revision of its submission event, which is the cause of all its later events.

The indexes name states by number: 0 is SCHEDULED, 1 is READY, 2 is HELD (due, but blocked by a key
or a limit), and 3 is RUNNING. The *steady clock* is the cluster's clock that follows real time and
never jumps. The *elapsed clock* is the cluster's clock that runs only while there is a leader.
"""

import json
from collections.abc import Iterable
from itertools import accumulate
from typing import Any, Final, NamedTuple

import apsw
import msgpack

from pubsub.group_state import holds
from tremula.events.event import ERASED_TYPE, Event, Meta, compress_meta, expand_meta
from tremula.groups.failures import Failure
from tremula.jobs.states import (
    CANCELLED,
    COMPLETED,
    DEAD,
    HELD,
    NAMES,
    READY,
    RUNNING,
    SCHEDULED,
    priority_of,
)
from tremula.jobs.validation import POLICY, QUEUE_PREFIX
from tremula.limits.events import (
    JOBS_DELETED_BYTES_MAX,
    NAME_BYTES_MAX,
    OLDER_RESULT_BYTES_MAX,
    RESULT_BYTES_MAX,
)

SLICED_BY_BYTES_SINCE: Final = 10
LARGE_RESULTS_SINCE: Final = 13
SUMMARIZED_FROM_BYTES: Final = 16 * 1024
IS_TRIMMABLE: Final = "ended_ms NOT NULL AND due_ms NOT NULL AND size_bytes > 0"
IS_SUSPENDED: Final = f"(state = {SCHEDULED} AND due_ms IS NULL AND held_by IS NULL)"
# How the content of a job begins after its data was erased: the msgpack header of an array of five
# items, an empty payload, and a special content type.
_ERASED_CONTENT: Final = b"\x95" + msgpack.packb(b"") + msgpack.packb(ERASED_TYPE)
IS_ERASED: Final = (
    f"SELECT instr(content, x'{_ERASED_CONTENT.hex()}') = 1 FROM job_contents"
    " WHERE length(content) < 4096"
)
_POLICY_HEADERS: Final = frozenset(f"job-{option}" for option in (*POLICY, "unique_ms"))
SCHEMA: Final = """
CREATE TABLE IF NOT EXISTS job_queues(
    group_id INTEGER PRIMARY KEY,
    jobs INTEGER NOT NULL,           -- rows of the queue in jobs
    bytes INTEGER NOT NULL,          -- of their contents
    ended INTEGER NOT NULL,          -- completed or cancelled jobs
    claimed INTEGER NOT NULL,        -- total number of dispatches
    keep_ms INTEGER NOT NULL,        -- how long an ended job is kept
    losses_max INTEGER NOT NULL,     -- how often a job may lose its worker
    rate_jobs INTEGER NOT NULL,      -- at most this many jobs start ...
    rate_ms INTEGER NOT NULL,        -- ... in this time; 0: no rate limit
    full_us INTEGER NOT NULL         -- when a full burst is allowed again, on the elapsed clock
) STRICT;
CREATE TABLE IF NOT EXISTS jobs(
    id INTEGER PRIMARY KEY,          -- the revision of its submission
    group_id INTEGER NOT NULL,
    name TEXT NOT NULL,
    state INTEGER NOT NULL,          -- tremula/jobs/states.py
    priority INTEGER NOT NULL,       -- 0 is critical
    turn INTEGER NOT NULL,           -- the order within a priority; ties go by id
    due_ms INTEGER,                  -- on the steady clock: its start time, or its deletion time
    size_bytes INTEGER NOT NULL,     -- of its content
    attempt INTEGER NOT NULL,        -- attempts that count towards the maximum
    losses INTEGER NOT NULL,         -- attempts that ended without an outcome
    is_cancelling INTEGER NOT NULL,  -- its worker has been asked to stop
    tenant TEXT,
    order_key TEXT,                  -- one job at a time, in order
    leads INTEGER NOT NULL,          -- it holds its order key, from when it may start until it ends
    limit_key TEXT,                  -- at most limit_jobs at a time
    limit_jobs INTEGER NOT NULL,
    held_by TEXT,                    -- the key that blocks it, prefixed with = or #
    unique_key TEXT,
    correlation ANY,                 -- of its submission; NULL: it starts a new trace
    hops INTEGER NOT NULL,           -- of its submission: its effects continue that chain
    submitted_ms INTEGER NOT NULL,   -- on the wall clock, as the next two
    started_ms INTEGER,              -- its last attempt
    ended_ms INTEGER
) STRICT;
CREATE INDEX IF NOT EXISTS jobs_by_state ON jobs(group_id, state, priority, turn, id);
CREATE INDEX IF NOT EXISTS jobs_by_due ON jobs(due_ms, id) WHERE due_ms IS NOT NULL;
CREATE INDEX IF NOT EXISTS jobs_scheduled ON jobs(group_id, name, due_ms) WHERE state = 0;
CREATE INDEX IF NOT EXISTS jobs_by_unique ON jobs(group_id, unique_key, ended_ms)
    WHERE unique_key IS NOT NULL;
-- The job that holds each order key, and the jobs running under a concurrency key.
CREATE INDEX IF NOT EXISTS jobs_by_order ON jobs(group_id, order_key)
    WHERE order_key IS NOT NULL AND leads = 1;
CREATE INDEX IF NOT EXISTS jobs_by_limit ON jobs(group_id, limit_key)
    WHERE limit_key IS NOT NULL AND state = 3;
CREATE INDEX IF NOT EXISTS jobs_started ON jobs(group_id, limit_key)
    WHERE limit_key IS NOT NULL AND started_ms NOT NULL AND ended_ms IS NULL;
CREATE INDEX IF NOT EXISTS jobs_held ON jobs(group_id, held_by, priority, turn, id)
    WHERE held_by IS NOT NULL;
CREATE INDEX IF NOT EXISTS jobs_key_turns ON jobs(group_id, order_key, tenant, priority, turn)
    WHERE order_key IS NOT NULL AND tenant IS NOT NULL AND state IN (1, 2);
CREATE INDEX IF NOT EXISTS jobs_mixed_key_turns ON jobs(group_id, order_key, priority, turn)
    WHERE order_key IS NOT NULL AND tenant IS NULL AND turn > 0 AND state IN (1, 2);
CREATE TABLE IF NOT EXISTS job_contents(
    id INTEGER PRIMARY KEY,
    content BLOB NOT NULL            -- msgpack [payload, content type, headers, policy, meta]
) STRICT;
CREATE TABLE IF NOT EXISTS job_summaries(
    id INTEGER PRIMARY KEY,          -- of a large job
    content BLOB NOT NULL            -- as above, without the payload and long headers
) STRICT;
CREATE TABLE IF NOT EXISTS job_ready_times(
    id INTEGER PRIMARY KEY,          -- of a job that was delayed or retried
    ready_ms INTEGER NOT NULL        -- when it last became ready, on the wall clock
) STRICT;
CREATE TABLE IF NOT EXISTS job_debounces(
    id INTEGER PRIMARY KEY,
    latest_ms INTEGER NOT NULL       -- on the steady clock: duplicates do not delay it beyond this
) STRICT;
CREATE TRIGGER IF NOT EXISTS job_debounces_deleted AFTER DELETE ON jobs BEGIN
    DELETE FROM job_debounces WHERE id = old.id;
END;
CREATE TABLE IF NOT EXISTS job_tags(
    tag TEXT NOT NULL,
    id INTEGER NOT NULL,
    PRIMARY KEY(tag, id)
) STRICT, WITHOUT ROWID;
CREATE INDEX IF NOT EXISTS job_tags_by_job ON job_tags(id);
CREATE TABLE IF NOT EXISTS job_turns(
    group_id INTEGER NOT NULL,
    priority INTEGER NOT NULL,
    tenant TEXT NOT NULL,
    turn INTEGER NOT NULL,           -- of the tenant's next job
    PRIMARY KEY(group_id, priority, tenant)
) STRICT, WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS job_notes(
    id INTEGER PRIMARY KEY,
    progress INTEGER,                -- per cent
    log TEXT NOT NULL,               -- the output of the current or last attempt
    result ANY                       -- text: JSON
) STRICT;
CREATE TABLE IF NOT EXISTS job_failures(
    id INTEGER NOT NULL,
    number INTEGER NOT NULL,         -- counts all attempts that failed
    started_ms INTEGER,
    ended_ms INTEGER NOT NULL,
    error TEXT NOT NULL,
    log TEXT NOT NULL,
    PRIMARY KEY(id, number)
) STRICT;
CREATE TABLE IF NOT EXISTS job_moves(
    id INTEGER NOT NULL,
    queue TEXT NOT NULL,             -- a previous queue, through which it can still be found
    PRIMARY KEY(id, queue)
) STRICT, WITHOUT ROWID;
"""
TABLES_BY_GROUP: Final = ("job_queues", "job_turns", "job_backoffs", "job_buckets")
TABLES_BY_JOB: Final = (
    "job_contents", "job_summaries", "job_ready_times", "job_tags", "job_notes", "job_failures",
    "job_moves", "jobs",
)  # fmt: skip

COLUMNS: Final = (
    "id, name, state, priority, due_ms, size_bytes, attempt, losses, is_cancelling, tenant,"
    " order_key, limit_key, limit_jobs, held_by, unique_key, submitted_ms, started_ms, ended_ms"
)


class JobRow(NamedTuple):
    """A job without its content, as listings show it."""

    id: int
    name: str
    state: int
    priority: int
    due_ms: int | None  # on the steady clock
    size_bytes: int
    attempt: int
    losses: int
    is_cancelling: int
    tenant: str | None
    order_key: str | None
    limit_key: str | None
    limit_jobs: int
    held_by: str | None  # see `holds`
    unique_key: str | None
    submitted_ms: int
    started_ms: int | None
    ended_ms: int | None

    @property
    def is_blocked(self) -> bool:
        """Whether it waits for other jobs or for a limit, and not for a time or a worker."""
        return self.state == HELD or self.held_by == holds.CONFLICT

    @property
    def is_trimmed(self) -> bool:
        """Whether it has lost its details to a limit (pubsub/jobs/trimming.py)."""
        return self.size_bytes == 0

    def describe(self, offset_ms: int) -> dict[str, Any]:
        """Return the fields for clients.

        `offset_ms` converts the steady clock to the wall clock.
        """
        fields = self._asdict()
        due_ms = fields.pop("due_ms")
        fields["state"] = NAMES[self.state]
        fields["priority"] = priority_of(self.priority)
        fields["is_cancelling"] = bool(self.is_cancelling)
        fields["limit_jobs"] = self.limit_jobs if self.limit_key is not None else None
        ended = self.ended_ms is not None
        fields["due_ms"] = None if due_ms is None or ended else due_ms + offset_ms
        fields["forgotten_ms"] = due_ms + offset_ms if due_ms is not None and ended else None
        if self.is_trimmed:
            fields["is_trimmed"] = True
        if self.held_by == holds.CONFLICT:  # to clients, no due time means a suspended run
            fields.update(held_by=None, waits_for=holds.CONFLICT, due_ms=self.started_ms)
        return fields


def record_ready_time(connection: apsw.Connection, job_id: int, wall_ms: int) -> None:
    """Store when a job that has waited became ready."""
    connection.execute("INSERT OR REPLACE INTO job_ready_times VALUES(?, ?)", (job_id, wall_ms))


def running_state(connection: apsw.Connection, job_id: int) -> tuple[bool, bool]:
    """Return whether a leased job is still running, and whether it is being cancelled."""
    row: Any = connection.execute(
        "SELECT state = ?, is_cancelling FROM jobs WHERE id = ?", (RUNNING, job_id)
    ).fetchone()
    return (False, False) if row is None else (bool(row[0]), bool(row[1]))


def is_dead(connection: apsw.Connection, job_id: int) -> bool:
    """Check whether a job is a dead letter."""
    return bool(connection.execute("SELECT state FROM jobs WHERE id = ?", (job_id,)).get == DEAD)


class QueueBacklog(NamedTuple):
    """The jobs of a queue that are due but have not started."""

    ready: int
    held: int
    oldest_ms: int  # the longest wait so far, without delays and backoff


def backlog_of(connection: apsw.Connection, queue: str, wall_ms: int) -> QueueBacklog:
    """Measure a queue's backlog. This reads every job in it."""
    row: Any = connection.execute(
        "SELECT count(*) FILTER (WHERE state = ?1), count(*) FILTER (WHERE state = ?2),"
        " max(0, ?3 - coalesce(min(coalesce(ready_ms, submitted_ms)), ?3))"
        " FROM jobs LEFT JOIN job_ready_times USING(id) WHERE state IN (?1, ?2)"
        " AND group_id = (SELECT id FROM consumer_groups WHERE name = ?4)",
        (READY, HELD, wall_ms, QUEUE_PREFIX + queue),
    ).get
    return QueueBacklog(*row)


def count_due(connection: apsw.Connection, queue: str) -> int:
    """Count the ready and held jobs of a queue. This reads only an index."""
    query = (
        "SELECT count(*) FROM jobs WHERE state IN (?, ?)"
        " AND group_id = (SELECT id FROM consumer_groups WHERE name = ?)"
    )
    return int(connection.execute(query, (READY, HELD, QUEUE_PREFIX + queue)).get)


class SubmittedData(NamedTuple):
    """The submitted data of a job."""

    payload: bytes
    content_type: str | None
    headers: dict[str, str] | None
    policy: dict[str, Any]  # the given options of POLICY, and unique_ms
    meta: Meta | None  # of the submission


def job_event_meta(
    actor: str | None,
    job_id: int,
    correlation: int | str | None,
    hops: int,
    traceparent: str | None = None,
) -> Meta | None:
    """Return the meta for an event about a job's progress or outcome."""
    return compress_meta(
        actor, job_id if correlation is None else correlation, job_id, hops, traceparent
    )


def find(connection: apsw.Connection, group_id: int, job_id: int) -> JobRow | None:
    row = connection.execute(
        f"SELECT {COLUMNS} FROM jobs WHERE id = ? AND group_id = ?", (job_id, group_id)
    ).fetchone()
    return None if row is None else JobRow(*row)


def failures_of(connection: apsw.Connection, job_id: int) -> list[Failure]:
    """Return the most recent failed attempts of a job."""
    rows = connection.execute(
        "SELECT number, started_ms, ended_ms, error, log FROM job_failures WHERE id = ?"
        " ORDER BY number",
        (job_id,),
    )
    return [Failure(*row) for row in rows]


def locate(connection: apsw.Connection, queue: object, job_id: int) -> tuple[int, str] | None:
    """Return the current group id and queue of a job that is in `queue` or was moved out of it."""
    row: Any = connection.execute(
        "SELECT group_id, g.name FROM jobs AS j JOIN consumer_groups AS g ON g.id = group_id"
        " WHERE j.id = ?1 AND (g.name = ?2 OR EXISTS("
        "  SELECT 1 FROM job_moves AS m WHERE m.id = ?1 AND queue = ?3))",
        (job_id, f"{QUEUE_PREFIX}{queue}", str(queue)),
    ).fetchone()
    return None if row is None else (row[0], row[1].removeprefix(QUEUE_PREFIX))


def moved_to(connection: apsw.Connection, queue: str, job_ids: list[int]) -> list[str]:
    """Return the present queues of those of the jobs that were moved out of `queue`."""
    rows = connection.execute(
        "SELECT DISTINCT g.name FROM json_each(?) AS wanted"
        " CROSS JOIN job_moves AS m ON m.id = wanted.value AND m.queue = ?"
        " JOIN jobs AS j ON j.id = m.id JOIN consumer_groups AS g ON g.id = group_id ORDER BY 1",
        (json.dumps(job_ids), queue),
    )
    return [str(name).removeprefix(QUEUE_PREFIX) for (name,) in rows]


def unfinished(
    connection: apsw.Connection, group_id: int, unique_key: str, name: str | None = None
) -> JobRow | None:
    """Return the unfinished job with this unique key, and with this name if one is given."""
    row = connection.execute(
        f"SELECT {COLUMNS} FROM jobs WHERE group_id = ? AND unique_key = ? AND ended_ms IS NULL"
        " AND name = coalesce(?, name) ORDER BY id DESC LIMIT 1",
        (group_id, unique_key, name),
    ).fetchone()
    return None if row is None else JobRow(*row)


def content_of(connection: apsw.Connection, job_id: int) -> SubmittedData:
    """Load the content of an existing job."""
    packed = connection.execute("SELECT content FROM job_contents WHERE id = ?", (job_id,)).get
    return SubmittedData(*msgpack.unpackb(packed))


def summary_of(connection: apsw.Connection, job_id: int) -> SubmittedData:
    """Load the content of an existing job for its outcome, which must not cost more for a large
    job. The payload and headers longer than a name may be missing."""
    packed = connection.execute(
        "SELECT coalesce((SELECT content FROM job_summaries WHERE id = ?1),"
        " (SELECT content FROM job_contents WHERE id = ?1))",
        (job_id,),
    ).get
    return SubmittedData(*msgpack.unpackb(packed))


def has_erased_content(connection: apsw.Connection, job_id: int) -> bool:
    """Check whether a job's content was erased, without reading a large one."""
    return bool(connection.execute(f"{IS_ERASED} AND id = ?", (job_id,)).get)


def store_summary(connection: apsw.Connection, job_id: int, content: SubmittedData) -> None:
    """Store what `summary_of` returns for a large job."""
    headers = (content.headers or {}).items()
    short = {name: text for name, text in headers if len(text) <= NAME_BYTES_MAX}
    packed = msgpack.packb(content._replace(payload=b"", headers=short))
    connection.execute("INSERT INTO job_summaries VALUES(?, ?)", (job_id, packed))


def store_content(connection: apsw.Connection, job_id: int, content: SubmittedData) -> int:
    """Store the content of a job, and return its size in bytes."""
    packed = msgpack.packb(content)
    connection.execute("INSERT OR REPLACE INTO job_contents VALUES(?, ?)", (job_id, packed))
    return len(packed)


def edit(
    connection: apsw.Connection,
    group_id: int,
    job_id: int,
    payload: bytes,
    content_type: str | None,
    headers: dict[str, str] | None,
) -> bool:
    """Replace the content of a job. Returns False if there is no such job."""
    job = find(connection, group_id, job_id)
    if job is None:
        return False
    content = content_of(connection, job_id)
    edited = content._replace(payload=payload, content_type=content_type, headers=headers)
    replace_content(connection, group_id, job, edited)
    return True


def replace_content(
    connection: apsw.Connection, group_id: int, job: JobRow, content: SubmittedData
) -> None:
    """Store other content for a job, which then has no summary."""
    size_bytes = store_content(connection, job.id, content)
    if job.is_trimmed:  # an erasure has replaced its content type
        return
    connection.execute("DELETE FROM job_summaries WHERE id = ?", (job.id,))
    connection.execute("UPDATE jobs SET size_bytes = ? WHERE id = ?", (size_bytes, job.id))
    connection.execute(
        "UPDATE job_queues SET bytes = bytes + ? WHERE group_id = ?",
        (size_bytes - job.size_bytes, group_id),
    )


def is_queue(connection: apsw.Connection, group: str) -> bool:
    """Check whether a group is a job queue."""
    found = connection.execute(
        "SELECT 1 FROM consumer_groups JOIN job_queues ON group_id = id WHERE name = ?", (group,)
    ).get
    return found is not None


def event_of(connection: apsw.Connection, group: str, job_id: int, *extra: Any) -> Event | None:
    """Return a job as the event that a worker leases. `extra` is appended to its data."""
    row: Any = connection.execute(
        "SELECT j.name, order_key, hops, submitted_ms, content FROM jobs AS j"
        " JOIN consumer_groups AS g ON g.id = group_id JOIN job_contents AS c ON c.id = j.id"
        " WHERE j.id = ? AND g.name = ?",
        (job_id, group),
    ).fetchone()
    if row is None:
        return None
    name, order_key, hops, submitted_ms, packed = row
    payload, content_type, headers, policy, meta = msgpack.unpackb(packed)
    if headers and not _POLICY_HEADERS.isdisjoint(headers):  # a submitter may not imitate them
        headers = {name: text for name, text in headers.items() if name not in _POLICY_HEADERS}
    if policy:  # workers need some of these options
        headers = {**(headers or {}), **{f"job-{key}": str(policy[key]) for key in policy}}
    actor, correlation_id, causation_id, _, traceparent = expand_meta(meta)
    return Event(
        revision=job_id, topic=name, key=order_key, data=(payload, content_type, headers, *extra),
        actor=actor, correlation_id=correlation_id, causation_id=causation_id, hops=hops,
        traceparent=traceparent, wall_ms=submitted_ms,
        log_index=0, ordinal=0, size_bytes=len(packed),
    )  # fmt: skip


def result_bytes_max(version: int) -> int:
    """Return the limit for the result of a job or step in an entry of this version."""
    return RESULT_BYTES_MAX if version >= LARGE_RESULTS_SINCE else OLDER_RESULT_BYTES_MAX


def deletable(connection: apsw.Connection, jobs: list[JobRow], version: int) -> list[JobRow]:
    """Return as many of the first jobs as one command may delete.

    The limit is in bytes, because SQLite reads every page that it frees.
    """
    if version < SLICED_BY_BYTES_SINCE:
        return jobs
    results: dict[int, int] = {}
    if version >= LARGE_RESULTS_SINCE:
        query = "SELECT id, coalesce(octet_length(result), 0) FROM job_notes WHERE id = ?"
        completed = [(job.id,) for job in jobs if job.state == COMPLETED]
        results = dict(connection.executemany(query, completed))
    sizes = accumulate(job.size_bytes + results.get(job.id, 0) for job in jobs)
    return jobs[: 1 + sum(size < JOBS_DELETED_BYTES_MAX for size in sizes)]


def delete(connection: apsw.Connection, group_id: int, job_ids: Iterable[int]) -> None:
    """Delete jobs and their related rows. The caller deletes their dead letters."""
    chosen = [(job_id,) for job_id in job_ids]
    rows: list[Any] = connection.executemany(
        f"SELECT size_bytes, state IN ({COMPLETED}, {CANCELLED}) FROM jobs WHERE id = ?", chosen
    ).fetchall()
    for table in TABLES_BY_JOB:
        connection.executemany(f"DELETE FROM {table} WHERE id = ?", chosen)
    connection.execute(
        "UPDATE job_queues SET jobs = jobs - ?, bytes = bytes - ?, ended = ended - ?"
        " WHERE group_id = ?",
        (len(rows), sum(size for size, _ in rows), sum(ended for _, ended in rows), group_id),
    )


def discard(connection: apsw.Connection, group_id: int, job_ids: list[int], version: int) -> None:
    """Delete dead jobs whose dead letters are gone. Those that are too much for one command become
    cancelled jobs that are due for deletion."""
    jobs = [job for job_id in job_ids if (job := find(connection, group_id, job_id))]
    count = len(deletable(connection, jobs, version))
    delete(connection, group_id, [job.id for job in jobs[:count]])
    later = [(CANCELLED, job.id) for job in jobs[count:]]
    connection.executemany("UPDATE jobs SET state = ?, due_ms = 0 WHERE id = ?", later)
    connection.execute(
        "UPDATE job_queues SET ended = ended + ? WHERE group_id = ?", (len(later), group_id)
    )


def delete_queue(connection: apsw.Connection, group_id: int) -> None:
    """Delete all jobs of a queue."""
    for table in TABLES_BY_JOB[:-1]:
        connection.execute(
            f"DELETE FROM {table} WHERE id IN (SELECT id FROM jobs WHERE group_id = ?)",
            (group_id,),
        )
    connection.execute("DELETE FROM jobs WHERE group_id = ?", (group_id,))
