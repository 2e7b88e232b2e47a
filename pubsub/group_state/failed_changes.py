"""Track which dead letters a later event of their key has superseded.

Here each event with a key is a *change* of that key. Suppose that a handler fails on "paid", and
then handles "refunded". The dead letter of the first change is now *superseded*, because redriving
(redelivering) it would undo the second. Only the hook service knows which changes pass a handler's
filter, so its checkpoints report the handled changes of the keys that have a row here. A row
follows its change through a redrive until it is handled, because a newer change may be handled in
between.

A handler may also run each event as a job. The change then counts as handled when the job
completes. Its row belongs to no group, since a job keeps its id when it moves to another queue.

`record` (for a checkpoint) and `end_job` (for a job) do the tracking. They add a row when a change
becomes a dead letter. When a change is handled, they mark the older rows of its key as superseded.
A redrive then skips those, unless it is forced.
"""

from collections.abc import Iterable
from typing import Any, Final, NamedTuple

import apsw
import msgpack

from pubsub.apply import Apply
from pubsub.group_state import dead_letter_copies
from pubsub.group_state.job_tables import JobRow, find
from tremula.events.addressing import EVENT_TYPE, KEY_CHANGES
from tremula.jobs.states import COMPLETED, DEAD, RUNNING
from tremula.values.arguments import is_count

SINCE: Final = 13  # entry version
ALL_TOPICS_SINCE: Final = 17  # before, only writes, deletes and expiries were changes
SCHEMA: Final = """
CREATE TABLE IF NOT EXISTS failed_changes(
    revision INTEGER NOT NULL,       -- of the dead letter or job, or of the event that redrives it
    group_id INTEGER NOT NULL,       -- 0 for a job
    key TEXT NOT NULL,               -- for a job, with its queue and name
    original_revision INTEGER NOT NULL,
    is_superseded INTEGER NOT NULL,
    is_forced INTEGER NOT NULL,      -- it was redriven with `force`
    PRIMARY KEY(group_id, revision)
) STRICT, WITHOUT ROWID;
CREATE INDEX IF NOT EXISTS failed_changes_by_key
    ON failed_changes(group_id, key, is_superseded, original_revision);
CREATE TRIGGER IF NOT EXISTS failed_changes_deleted AFTER DELETE ON jobs BEGIN
    DELETE FROM failed_changes WHERE group_id = 0 AND revision = old.id;
END;
"""
TABLES_BY_GROUP: Final = ("failed_changes",)
JOBS: Final = 0  # in the place of a group id
SUPERSEDED_ERROR: Final = "superseded: the handler got a newer change of this key first"
# Matches the rows of a group, and of the earlier groups whose position it has taken over.
_OF_GROUP: Final = (
    "group_id IN (SELECT id FROM consumer_groups WHERE name = ?1 UNION ALL SELECT source_id"
    " FROM group_sources JOIN consumer_groups ON id = group_id WHERE name = ?1)"
)


class FailedChange(NamedTuple):
    """A key change that is a dead letter, or on its way back to its handler."""

    key: str
    original_revision: int
    is_superseded: bool = False
    is_forced: bool = False


def is_tracked(apply: Apply, topic: object) -> bool:
    """Return whether the events of a topic are changes, if they have a key."""
    return apply.version >= ALL_TOPICS_SINCE or topic in KEY_CHANGES


def load(connection: apsw.Connection, group_id: int, revision: int) -> FailedChange | None:
    """Return the change of a dead letter or job, or None if it is not tracked."""
    row: Any = connection.execute(
        "SELECT key, original_revision, is_superseded, is_forced FROM failed_changes"
        " WHERE revision = ? AND group_id = ?",
        (revision, group_id),
    ).fetchone()
    if row is None:
        return None
    key, original_revision, is_superseded, is_forced = row
    return FailedChange(key, original_revision, bool(is_superseded), bool(is_forced))


def store(connection: apsw.Connection, group_id: int, revision: int, change: FailedChange) -> None:
    """Add or replace a row."""
    connection.execute(
        "REPLACE INTO failed_changes VALUES(?, ?, ?, ?, ?, ?)", (revision, group_id, *change)
    )


def delete(connection: apsw.Connection, group_id: int, revision: int) -> None:
    """Stop tracking a change."""
    connection.execute(
        "DELETE FROM failed_changes WHERE group_id = ? AND revision = ?", (group_id, revision)
    )


def is_superseded(connection: apsw.Connection, group_id: int, revision: int) -> bool:
    """Return whether a dead letter, which may be a job, is known to be superseded."""
    change = load(connection, group_id, revision) or _of_own_job(connection, group_id, revision)
    return change is not None and change.is_superseded


def _of_own_job(connection: apsw.Connection, group_id: int, job_id: int) -> FailedChange | None:
    """Load a job's change, unless the revision is that of a `hooks.job.submitted` event here."""
    change = load(connection, JOBS, job_id)
    return change if change and find(connection, group_id, job_id) else None


def _track(connection: apsw.Connection, group_id: int, revision: int, new: FailedChange) -> None:
    """Track a new dead letter. One that has failed again stays superseded."""
    change = load(connection, group_id, revision) or new
    store(connection, group_id, revision, change._replace(is_forced=False))


# --- the events of handlers ---


def tracked_keys(connection: apsw.Connection, group: str, keys: Iterable[str]) -> set[str]:
    """Return those of the keys whose handled changes a group's checkpoint must report."""
    query = f"SELECT 1 FROM failed_changes WHERE {_OF_GROUP}"
    if connection.execute(f"{query} LIMIT 1", (group,)).get is None:
        return set()
    query += " AND key = ?2 LIMIT 1"
    return {key for key in keys if connection.execute(query, (group, key)).get}


def of_redrive(connection: apsw.Connection, group: str, revision: int) -> FailedChange | None:
    """Return the change that the event at `revision` redrives, or None if it is not tracked."""
    query = f"SELECT group_id FROM failed_changes WHERE {_OF_GROUP} AND revision = ?2"
    group_id = connection.execute(query, (group, revision)).get
    return None if group_id is None else load(connection, group_id, revision)


def record(apply: Apply, group: str, dead: Iterable[int], handled: Iterable[Any]) -> None:
    """Track the new dead letters of a checkpoint, and apply its handled changes.

    Each of those is `[revision, key, original revision]`. Malformed ones are ignored.
    """
    if apply.version < SINCE:
        return
    connection = apply.connection
    group_id = connection.execute("SELECT id FROM consumer_groups WHERE name = ?", (group,)).get
    for revision in dead:
        event = dead_letter_copies.event_details(connection, group_id, revision)
        if event is not None and event.key is not None and is_tracked(apply, event.topic):
            _track(connection, group_id, revision, FailedChange(event.key, event.original_revision))
    for revision, key, original_revision in filter(_is_handled_change, handled):
        query = "SELECT 1 FROM dead_letters WHERE group_id = ? AND revision = ?"
        if connection.execute(query, (group_id, revision)).get:
            continue  # its effects were rejected
        connection.execute(
            f"DELETE FROM failed_changes WHERE {_OF_GROUP} AND revision = ?2", (group, revision)
        )
        connection.execute(
            f"UPDATE failed_changes SET is_superseded = 1 WHERE {_OF_GROUP}"
            " AND key = ?2 AND is_superseded = 0 AND original_revision < ?3",
            (group, key, original_revision),
        )


def sweep(connection: apsw.Connection, group_id: int) -> None:
    """Delete the rows of redriven changes that the group has passed without handling them."""
    connection.execute(
        "DELETE FROM failed_changes WHERE group_id = ?1"
        " AND revision <= (SELECT min(floor) FROM group_partitions WHERE group_id = ?1)"
        " AND NOT EXISTS(SELECT 1 FROM dead_letters AS d"
        "  WHERE d.group_id = ?1 AND d.revision = failed_changes.revision)",
        (group_id,),
    )


def _is_handled_change(item: Any) -> bool:
    if not isinstance(item, list | tuple) or len(item) != 3:
        return False
    revision, key, original_revision = item
    return is_count(revision) and isinstance(key, str) and is_count(original_revision)


# --- the jobs of handlers ---


def admit_job(apply: Apply, group_id: int, job_id: int, *, force: bool) -> bool:
    """Return whether a dead job may run again, and record that it is forced to."""
    change = _of_own_job(apply.connection, group_id, job_id)
    if change is not None and force:
        store(apply.connection, JOBS, job_id, change._replace(is_forced=True))
    return change is None or force or not change.is_superseded


def end_job(apply: Apply, group_id: int, job_id: int, state: int) -> list[JobRow]:
    """Record the end of a job. Return the redriven jobs that it has overtaken, which must die."""
    connection = apply.connection
    if apply.version < SINCE:
        return []
    if state == DEAD:
        if (change := _change_in_job(apply, group_id, job_id)) is not None:
            _track(connection, JOBS, job_id, change)
        return []
    query = "SELECT 1 FROM failed_changes WHERE group_id = ? LIMIT 1"
    if connection.execute(query, (JOBS,)).get is None:
        return []
    delete(connection, JOBS, job_id)
    if state != COMPLETED or (change := _change_in_job(apply, group_id, job_id)) is None:
        return []
    rows: list[Any] = connection.execute(
        "UPDATE failed_changes SET is_superseded = 1 WHERE group_id = ? AND key = ?"
        " AND is_superseded = 0 AND original_revision < ? RETURNING revision, is_forced",
        (JOBS, change.key, change.original_revision),
    ).fetchall()
    jobs = (find(connection, group_id, each) for each, is_forced in sorted(rows) if not is_forced)
    return [job for job in jobs if job and job.ended_ms is None and job.state != RUNNING]


def _change_in_job(apply: Apply, group_id: int, job_id: int) -> FailedChange | None:
    """Return the key change that a job contains (see hooks/attempts/job_submission.py)."""
    row: Any = apply.connection.execute(
        "SELECT name, content FROM jobs JOIN job_contents USING(id) WHERE id = ?", (job_id,)
    ).fetchone()
    name, content = row
    payload, content_type, *_ = msgpack.unpackb(content)
    if content_type != EVENT_TYPE:
        return None
    try:
        # Read the first three fields of the job's first event.
        revision, topic, key = msgpack.unpackb(payload, strict_map_key=False)[0][0][:3]
    except ValueError, TypeError, LookupError, msgpack.UnpackException:  # a forged payload
        return None
    if not (is_count(revision) and is_tracked(apply, topic) and isinstance(key, str)):
        return None
    return FailedChange(f"{group_id} {name} {key}", revision)
