"""The tables of jobs, and how one is read.

A queue is a consumer group, and its workers are members of it: they lease jobs, answer for them and
lose them as members of a competing group do with events (pubsub/consumer_groups/competing.py). What
a queue hands out stands here and not in the log, so that no job is in the way of retention.

A job's id is the revision of the event that tells of its submission. What comes of the job has that
event as its cause.
"""

import json
from collections.abc import Iterable
from itertools import accumulate
from typing import Any, Final, NamedTuple

import apsw
import msgpack

from pubsub.consumer_groups.failures import Failure
from pubsub.events import Event, Meta, compress, expand
from pubsub.jobs.options import QUEUE_PREFIX
from pubsub.jobs.states import CANCELLED, COMPLETED, NAMES, PRIORITIES, READY, RUNNING, SCHEDULED
from pubsub.limits import JOBS_CHANGED_MAX, JOBS_FORGOTTEN_BYTES_MAX

SLICED_BY_BYTES_SINCE: Final = 10
SCHEMA: Final = """
CREATE TABLE IF NOT EXISTS job_queues(
    group_id INTEGER PRIMARY KEY,
    jobs INTEGER NOT NULL,           -- rows of the queue in jobs
    bytes INTEGER NOT NULL,          -- of their contents
    ended INTEGER NOT NULL,          -- those of them that are completed or cancelled
    claimed INTEGER NOT NULL,        -- handed out, ever
    keep_ms INTEGER NOT NULL,        -- so long an ended job is there to be looked at
    losses_max INTEGER NOT NULL,     -- so often may a job lose its worker
    rate_jobs INTEGER NOT NULL,      -- at most so many start ...
    rate_ms INTEGER NOT NULL,        -- ... in this time; 0: as many as there are workers for
    full_us INTEGER NOT NULL         -- when as many may start at once again, on the elapsed clock
) STRICT;
CREATE TABLE IF NOT EXISTS jobs(
    id INTEGER PRIMARY KEY,          -- the revision of its submission
    group_id INTEGER NOT NULL,
    name TEXT NOT NULL,
    state INTEGER NOT NULL,          -- pubsub/jobs/states.py
    priority INTEGER NOT NULL,       -- 0 is critical
    turn INTEGER NOT NULL,           -- the place among the jobs of its priority, then the id
    due_ms INTEGER,                  -- on the steady clock: when it may start; later, when it goes
    size_bytes INTEGER NOT NULL,     -- of its content
    attempt INTEGER NOT NULL,        -- those that count
    losses INTEGER NOT NULL,         -- those that ended without an answer
    is_cancelling INTEGER NOT NULL,  -- its worker has been asked to stop
    tenant TEXT,
    order_key TEXT,                  -- one job at a time, in order
    leads INTEGER NOT NULL,          -- it is the one: from when it may start until it ends
    limit_key TEXT,                  -- at most limit_jobs at a time
    limit_jobs INTEGER NOT NULL,
    held_by TEXT,                    -- the key that is in its way, with = or # before it
    unique_key TEXT,
    correlation ANY,                 -- of its submission; NULL: that begins a story of its own
    hops INTEGER NOT NULL,           -- of its submission: what a job leads to is no new beginning
    submitted_ms INTEGER NOT NULL,   -- on the wall clock, as the next two
    started_ms INTEGER,              -- its last attempt
    ended_ms INTEGER
) STRICT;
CREATE INDEX IF NOT EXISTS jobs_by_state ON jobs(group_id, state, priority, turn, id);
CREATE INDEX IF NOT EXISTS jobs_by_due ON jobs(due_ms, id) WHERE due_ms IS NOT NULL;
CREATE INDEX IF NOT EXISTS jobs_by_unique ON jobs(group_id, unique_key, ended_ms)
    WHERE unique_key IS NOT NULL;
-- The one of each order key whose turn it is, and those that run under a limit.
CREATE INDEX IF NOT EXISTS jobs_by_order ON jobs(group_id, order_key)
    WHERE order_key IS NOT NULL AND leads = 1;
CREATE INDEX IF NOT EXISTS jobs_by_limit ON jobs(group_id, limit_key)
    WHERE limit_key IS NOT NULL AND state = 3;
CREATE INDEX IF NOT EXISTS jobs_held ON jobs(group_id, held_by, priority, turn, id)
    WHERE held_by IS NOT NULL;
CREATE TABLE IF NOT EXISTS job_contents(
    id INTEGER PRIMARY KEY,
    content BLOB NOT NULL            -- msgpack [payload, content type, headers, policy, meta]
) STRICT;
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
    log TEXT NOT NULL,               -- what the attempt that runs, or ran last, has written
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
    queue TEXT NOT NULL,             -- where it was, and where some still ask for it
    PRIMARY KEY(id, queue)
) STRICT, WITHOUT ROWID;
"""
TABLES_BY_GROUP: Final = ("job_queues", "job_turns")
TABLES_BY_JOB: Final = (
    "job_contents", "job_tags", "job_notes", "job_failures", "job_moves", "jobs",
)  # fmt: skip

COLUMNS: Final = (
    "id, name, state, priority, due_ms, size_bytes, attempt, losses, is_cancelling, tenant,"
    " order_key, limit_key, limit_jobs, held_by, unique_key, submitted_ms, started_ms, ended_ms"
)


class Job(NamedTuple):
    """What a listing says of a job: all but its content."""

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
    held_by: str | None
    unique_key: str | None
    submitted_ms: int
    started_ms: int | None
    ended_ms: int | None

    def described(self, offset_ms: int) -> dict[str, Any]:
        """As programs get it; `offset_ms` is between the steady and the wall clock."""
        shown = self._asdict()
        due_ms = shown.pop("due_ms")
        shown["state"] = NAMES[self.state]
        shown["priority"] = PRIORITIES[self.priority]
        shown["is_cancelling"] = bool(self.is_cancelling)
        shown["limit_jobs"] = self.limit_jobs if self.limit_key is not None else None
        ended = self.ended_ms is not None
        shown["due_ms"] = None if due_ms is None or ended else due_ms + offset_ms
        shown["forgotten_ms"] = due_ms + offset_ms if due_ms is not None and ended else None
        return shown


def standing(connection: apsw.Connection, identity: int) -> tuple[bool, bool]:
    """Of a job that a worker has: whether it still runs, and whether it is to end."""
    row: Any = connection.execute(
        "SELECT state = ?, is_cancelling FROM jobs WHERE id = ?", (RUNNING, identity)
    ).fetchone()
    return (False, False) if row is None else (bool(row[0]), bool(row[1]))


def names_waiting(connection: apsw.Connection, group: str) -> list[str]:
    """The names of jobs that wait in a queue, judged by some of them."""
    rows = connection.execute(
        "SELECT DISTINCT name FROM (SELECT * FROM (SELECT j.name FROM jobs AS j"
        "  JOIN consumer_groups AS g ON g.id = group_id WHERE g.name = ?1 AND state = ?2 LIMIT ?4)"
        " UNION ALL SELECT * FROM (SELECT j.name FROM jobs AS j"
        "  JOIN consumer_groups AS g ON g.id = group_id WHERE g.name = ?1 AND state = ?3 LIMIT ?4))"
        " ORDER BY 1",
        (group, SCHEDULED, READY, JOBS_CHANGED_MAX),
    )
    return [str(name) for (name,) in rows]


class Content(NamedTuple):
    """What was submitted."""

    payload: bytes
    content_type: str | None
    headers: dict[str, str] | None
    policy: dict[str, Any]  # the given timeout_ms, max_attempts, backoff_ms, max_age_ms, unique_ms
    meta: Meta | None  # of the submission


def meta_of_fact(
    actor: str | None, identity: int, correlation: int | str | None, hops: int
) -> Meta | None:
    """The meta of an event that tells what became of a job."""
    return compress(actor, identity if correlation is None else correlation, identity, hops, None)


def find(connection: apsw.Connection, group_id: int, identity: int) -> Job | None:
    """A job of a queue."""
    row = connection.execute(
        f"SELECT {COLUMNS} FROM jobs WHERE id = ? AND group_id = ?", (identity, group_id)
    ).fetchone()
    return None if row is None else Job(*row)


def failures_of(connection: apsw.Connection, identity: int) -> list[Failure]:
    """The attempts at a job that failed, the last ones."""
    rows = connection.execute(
        "SELECT number, started_ms, ended_ms, error, log FROM job_failures WHERE id = ?"
        " ORDER BY number",
        (identity,),
    )
    return [Failure(*row) for row in rows]


def home_of(connection: apsw.Connection, queue: object, identity: int) -> tuple[int, str] | None:
    """Where a job is that is in a queue, or was there before somebody moved it: its group's id and
    its queue."""
    row: Any = connection.execute(
        "SELECT group_id, g.name FROM jobs AS j JOIN consumer_groups AS g ON g.id = group_id"
        " WHERE j.id = ?1 AND (g.name = ?2 OR EXISTS("
        "  SELECT 1 FROM job_moves AS m WHERE m.id = ?1 AND queue = ?3))",
        (identity, f"{QUEUE_PREFIX}{queue}", str(queue)),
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


def unfinished(connection: apsw.Connection, group_id: int, unique_key: str) -> Job | None:
    """The job of a queue that has a unique key and is not over."""
    row = connection.execute(
        f"SELECT {COLUMNS} FROM jobs WHERE group_id = ? AND unique_key = ? AND ended_ms IS NULL"
        " ORDER BY id DESC LIMIT 1",
        (group_id, unique_key),
    ).fetchone()
    return None if row is None else Job(*row)


def content_of(connection: apsw.Connection, identity: int) -> Content:
    """The content of a job that is there."""
    packed = connection.execute("SELECT content FROM job_contents WHERE id = ?", (identity,)).get
    return Content(*msgpack.unpackb(packed))


def store_content(connection: apsw.Connection, identity: int, content: Content) -> int:
    """Write it; returns how large it is."""
    packed = msgpack.packb(content)
    connection.execute("INSERT OR REPLACE INTO job_contents VALUES(?, ?)", (identity, packed))
    return len(packed)


def edit(
    connection: apsw.Connection,
    group_id: int,
    identity: int,
    payload: bytes,
    content_type: str | None,
    headers: dict[str, str] | None,
) -> bool:
    """Replace what was submitted; False if there is no such job."""
    job = find(connection, group_id, identity)
    if job is None:
        return False
    content = content_of(connection, identity)
    edited = content._replace(payload=payload, content_type=content_type, headers=headers)
    size_bytes = store_content(connection, identity, edited)
    connection.execute("UPDATE jobs SET size_bytes = ? WHERE id = ?", (size_bytes, identity))
    connection.execute(
        "UPDATE job_queues SET bytes = bytes + ? WHERE group_id = ?",
        (size_bytes - job.size_bytes, group_id),
    )
    return True


def is_queue(connection: apsw.Connection, group: str) -> bool:
    """Whether a group hands out jobs."""
    found = connection.execute(
        "SELECT 1 FROM consumer_groups JOIN job_queues ON group_id = id WHERE name = ?", (group,)
    ).get
    return found is not None


def event_of(connection: apsw.Connection, group: str, identity: int) -> Event | None:
    """A job in the form in which members of a group get what they lease: its name is the topic."""
    row: Any = connection.execute(
        "SELECT j.name, order_key, submitted_ms, content FROM jobs AS j"
        " JOIN consumer_groups AS g ON g.id = group_id JOIN job_contents AS c ON c.id = j.id"
        " WHERE j.id = ? AND g.name = ?",
        (identity, group),
    ).fetchone()
    if row is None:
        return None
    name, order_key, submitted_ms, packed = row
    payload, content_type, headers, policy, meta = msgpack.unpackb(packed)
    if policy:  # a worker has to know some of it
        headers = {**(headers or {}), **{f"job-{key}": str(policy[key]) for key in policy}}
    return Event(
        identity, name, order_key, (payload, content_type, headers), *expand(meta), submitted_ms,
        0, 0, len(packed),
    )  # fmt: skip


def deletable(jobs: list[Job], version: int) -> list[Job]:
    """Return as many of the first jobs as one command may delete: each page of them is read."""
    if version < SLICED_BY_BYTES_SINCE:
        return jobs
    sizes = accumulate(job.size_bytes for job in jobs)
    return jobs[: 1 + sum(size < JOBS_FORGOTTEN_BYTES_MAX for size in sizes)]


def delete(connection: apsw.Connection, group_id: int, identities: Iterable[int]) -> None:
    """Forget jobs with all that stands beside them; the caller sees to its letters."""
    chosen = [(identity,) for identity in identities]
    rows: list[Any] = connection.executemany(
        f"SELECT size_bytes, state IN ({COMPLETED}, {CANCELLED}) FROM jobs WHERE id = ?", chosen
    ).fetchall()
    for table in TABLES_BY_JOB:
        connection.executemany(f"DELETE FROM {table} WHERE id = ?", chosen)
    connection.execute(
        "UPDATE job_queues SET jobs = jobs - ?, bytes = bytes - ?, ended = ended - ?"
        " WHERE group_id = ?",
        (len(rows), sum(row[0] for row in rows), sum(row[1] for row in rows), group_id),
    )


def delete_queue(connection: apsw.Connection, group_id: int) -> None:
    """Forget all jobs of a queue."""
    for table in TABLES_BY_JOB[:-1]:
        connection.execute(
            f"DELETE FROM {table} WHERE id IN (SELECT id FROM jobs WHERE group_id = ?)",
            (group_id,),
        )
    connection.execute("DELETE FROM jobs WHERE group_id = ?", (group_id,))
