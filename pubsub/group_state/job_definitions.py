"""The functions that the workers of a queue have registered (docs/adr/0079).

`add_worker` and `remove_worker` record what each running worker declares. `_elect` then chooses,
for each function name, the declaration of the newest worker. So a deploy, a rollback and the
removal of a function all follow from which workers run. If all workers of an owner stop, that
owner's last definitions stay.

A *definition* holds the default options of the jobs with one name or name pattern. Its *owner* is
the principal whose worker registered it. Jobs may have been submitted before the definition
arrived. The defaults that they lack are its *late options*, and a *backfill* adds them
(pubsub/jobs/backfill.py).
"""

from hashlib import blake2b
from typing import Any, Final, NamedTuple

import apsw
import msgpack

from pubsub.apply import Apply
from pubsub.group_state import job_renames, job_schedules
from tremula.jobs.defaults import DERIVES_KEY, UNIQUENESS
from tremula.jobs.retention import KEEP
from tremula.jobs.routes import Routes, is_pattern
from tremula.jobs.states import HELD, READY, RUNNING, SCHEDULED
from tremula.limits.events import JOB_CODE_VERSIONS_MAX

SINCE: Final = 13  # entry version
SCHEMA: Final = f"""{job_schedules.SCHEMA}{job_renames.SCHEMA}
CREATE TABLE IF NOT EXISTS job_workers(
    id INTEGER PRIMARY KEY,          -- the newest registration has the highest
    group_id INTEGER NOT NULL,
    member TEXT NOT NULL,
    owner TEXT NOT NULL,
    program TEXT,                    -- the same for all versions of a worker's code
    is_superseded INTEGER NOT NULL,  -- a newer version has no function for this queue
    digest BLOB NOT NULL,            -- of `functions`
    limits BLOB,                     -- msgpack {{name: concurrency | nil}}; NULL if it has none
    functions BLOB NOT NULL,         -- msgpack {{name: [packed options, schedules]}}
    UNIQUE(group_id, member)
) STRICT;
CREATE TABLE IF NOT EXISTS job_definitions(
    group_id INTEGER NOT NULL,
    name TEXT NOT NULL,              -- or a pattern
    owner TEXT NOT NULL,
    position INTEGER,                -- the order of patterns; NULL for a name
    options BLOB NOT NULL,           -- msgpack; see tremula/jobs/defaults.py
    late_options BLOB,               -- those of them that job_backfills gives to earlier jobs
    PRIMARY KEY(group_id, name)
) STRICT, WITHOUT ROWID;
CREATE INDEX IF NOT EXISTS job_patterns ON job_definitions(group_id, position)
    WHERE position NOT NULL;
CREATE TABLE IF NOT EXISTS job_backfills(
    group_id INTEGER PRIMARY KEY,    -- it starts no job while it has a row
    after_id INTEGER NOT NULL,       -- the jobs up to here have their late options
    last_id INTEGER NOT NULL
) STRICT;
CREATE TABLE IF NOT EXISTS job_overrides(
    id INTEGER PRIMARY KEY,
    options BLOB NOT NULL            -- msgpack: submitted options that look unset in its other rows
) STRICT;
CREATE TRIGGER IF NOT EXISTS job_overrides_deleted AFTER DELETE ON jobs BEGIN
    DELETE FROM job_overrides WHERE id = old.id;
END;
"""
TABLES_BY_GROUP: Final = (
    "job_workers",
    "job_definitions",
    "job_backfills",
    "job_schedules",
)
TIMES: Final = ("delay_ms", "at_ms", "expires_ms", "deadline_ms", "max_age_ms")
_COLUMNS: Final = "name, owner, position, options, late_options"


class Definition(NamedTuple):
    """A row of job_definitions."""

    name: str
    owner: str
    position: int | None
    options: bytes
    late_options: bytes | None


def find(connection: apsw.Connection, group_id: int, job_name: str) -> Definition | None:
    """Return the definition that applies to a job. Hot path."""
    query = f"SELECT {_COLUMNS} FROM job_definitions WHERE group_id = ? AND name = ?"
    exact = connection.execute(query, (group_id, job_name)).get
    if exact is not None:
        return Definition(*exact)
    rows: list[Any] = connection.execute(
        f"SELECT {_COLUMNS} FROM job_definitions INDEXED BY job_patterns"
        " WHERE group_id = ? AND position NOT NULL ORDER BY position, name",
        (group_id,),
    ).fetchall()
    if not rows:
        return None
    return Routes((each.name, each) for each in map(Definition._make, rows)).find(job_name)


def defaults_of(connection: apsw.Connection, group_id: int, job_name: str) -> dict[str, Any]:
    definition = find(connection, group_id, job_name)
    return {} if definition is None else msgpack.unpackb(definition.options)


def keeps_of(connection: apsw.Connection, group_id: int, job_name: str | None) -> set[int | None]:
    """Return the `keep_ms` of one function, or of all of a queue. None stands for no value."""
    found = [find(connection, group_id, job_name)] if job_name else []
    definitions = found or list(of_queue(connection, group_id).values())
    options = (msgpack.unpackb(each.options) for each in definitions if each)
    return {each.get(KEEP) for each in options}


def of_queue(connection: apsw.Connection, group_id: int) -> dict[str, Definition]:
    query = f"SELECT {_COLUMNS} FROM job_definitions WHERE group_id = ? ORDER BY name"
    found = map(Definition._make, connection.execute(query, (group_id,)))
    return {each.name: each for each in found}


def running_owners(connection: apsw.Connection, group_id: int) -> set[str]:
    query = "SELECT DISTINCT owner FROM job_workers WHERE group_id = ?"
    return {str(owner) for (owner,) in connection.execute(query, (group_id,))}


def is_backfilling(connection: apsw.Connection, group_id: int) -> bool:
    query = "SELECT 1 FROM job_backfills WHERE group_id = ?"
    return bool(connection.execute(query, (group_id,)).get)


def add_worker(
    apply: Apply,
    group_id: int,
    *,
    member: str,
    owner: str,
    program: str | None,
    options: dict[str, dict[str, Any]],
    schedules: dict[str, dict[str, bytes] | None],
    limits: dict[str, int | None],
) -> None:
    """Register a worker's functions. The maps are by function name, in the worker's order."""
    functions = msgpack.packb(
        {name: [msgpack.packb(each), schedules[name]] for name, each in options.items()}
    )
    digest = blake2b(functions, digest_size=16).digest()
    packed_limits = msgpack.packb(limits) if any(limits.values()) else None
    apply.connection.execute(
        "UPDATE job_workers SET limits = ? WHERE group_id = ? AND member = ? AND digest = ?",
        (packed_limits, group_id, member, digest),
    )
    if apply.connection.changes():
        return  # New limits do not make its definitions the newest.
    apply.connection.execute(
        "INSERT OR REPLACE INTO job_workers VALUES(NULL, ?, ?, ?, ?, 0, ?, ?, ?)",
        (group_id, member, owner, program, digest, packed_limits, functions),
    )
    _elect(apply, group_id)


def functions_by_worker(connection: apsw.Connection, group: str) -> dict[str, list[str]]:
    """Return the job names and patterns that each member of a queue's group has registered."""
    rows = connection.execute(
        "SELECT member, functions FROM job_workers"
        " WHERE group_id = (SELECT id FROM consumer_groups WHERE name = ?)",
        (group,),
    )
    return {member: list(msgpack.unpackb(functions)) for member, functions in rows}


def remove_worker(apply: Apply, group_id: int, member: str) -> None:
    """Withdraw what a member has registered, if anything."""
    removed: list[Any] = apply.connection.execute(
        "DELETE FROM job_workers WHERE group_id = ? AND member = ? RETURNING owner, is_superseded",
        (group_id, member),
    ).fetchall()
    for owner, is_superseded in removed:
        _elect(apply, group_id)
        job_renames.review(apply, group_id)
        if is_superseded:
            job_schedules.prune(apply, group_id, owner)


def _elect(apply: Apply, group_id: int) -> None:
    """Bring a queue's definitions in line with its running workers."""
    execute = apply.connection.execute
    before = of_queue(apply.connection, group_id)
    declared, schedules = _declared(apply.connection, group_id)
    running = running_owners(apply.connection, group_id)
    job_schedules.update(apply, group_id, schedules, running)
    for name, old in before.items():
        if name not in declared and old.owner in running:
            execute("DELETE FROM job_definitions WHERE group_id = ? AND name = ?", (group_id, name))
    has_late_options = False
    for name, new in declared.items():
        if name in before and new == before[name]._replace(late_options=None):
            continue
        late = _late_options(before.get(name), new)
        has_late_options |= bool(late)
        execute(
            "INSERT OR REPLACE INTO job_definitions VALUES(?, ?, ?, ?, ?, ?)",
            (group_id, *new._replace(late_options=msgpack.packb(late) if late else None)),
        )
    if has_late_options:
        _begin_backfill(apply, group_id)


def _declared(
    connection: apsw.Connection, group_id: int
) -> tuple[dict[str, Definition], dict[str, job_schedules.Declared]]:
    """Return the newest definition and schedules of each name among the running workers."""
    versions: list[Any] = connection.execute(
        "SELECT owner, program, functions FROM job_workers JOIN (SELECT max(id) AS id,"
        "  row_number() OVER (PARTITION BY owner ORDER BY max(id) DESC) AS age"
        "  FROM job_workers WHERE group_id = ? GROUP BY owner, digest)"
        " USING(id) WHERE age <= ? ORDER BY id DESC",
        (group_id, JOB_CODE_VERSIONS_MAX),
    ).fetchall()
    declared: dict[str, Definition] = {}
    schedules = {}
    for owner, program, functions in versions:
        for name, (options, own_schedules) in msgpack.unpackb(functions).items():
            if name not in declared:
                position = len(declared) if is_pattern(name) else None
                declared[name] = Definition(name, owner, position, options, late_options=None)
                schedules[name] = job_schedules.Declared(owner, program, own_schedules)
    return declared, schedules


def _late_options(old: Definition | None, new: Definition) -> dict[str, Any]:
    """Return the options of a definition that unfinished jobs may lack, and should get.

    These are the options that `new` adds to `old`, and those whose backfill is still running.
    """
    skipped = {DERIVES_KEY, *UNIQUENESS}  # each submitter was told that its job is new
    skipped.add(KEEP)  # it is looked up when a job ends
    if old is not None:
        skipped.update(msgpack.unpackb(old.options), TIMES)  # a deploy must not cancel a backlog
        if old.late_options is not None:
            skipped.difference_update(msgpack.unpackb(old.late_options))
    options = msgpack.unpackb(new.options)
    return {name: value for name, value in options.items() if name not in skipped}


def _begin_backfill(apply: Apply, group_id: int) -> None:
    has_jobs = apply.connection.execute(
        "SELECT 1 FROM jobs WHERE group_id = ? AND state IN (?, ?, ?, ?) LIMIT 1",
        (group_id, SCHEDULED, READY, HELD, RUNNING),
    ).get
    if has_jobs:
        query = "INSERT OR REPLACE INTO job_backfills VALUES(?, 0, ?)"
        apply.connection.execute(query, (group_id, apply.revision))
    else:
        end_backfill(apply, group_id)


def end_backfill(apply: Apply, group_id: int) -> None:
    execute = apply.connection.execute
    execute("DELETE FROM job_backfills WHERE group_id = ?", (group_id,))
    execute("UPDATE job_definitions SET late_options = NULL WHERE group_id = ?", (group_id,))
