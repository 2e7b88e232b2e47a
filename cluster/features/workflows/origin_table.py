"""The table that says which event or run a job came from (docs/adr/0069-run-origins.md).

A workflow *run* is a job that an event can start, and that can start child jobs. All of them may
contain data of that event. So reading them requires the grant for the event, and *erasing* the
event (removing its data from the cluster) must erase them too. Both use this table.

An erasure walks from parents to children. So the row of a deleted job stays for as long as another
row names it as its parent.
"""

from typing import Final, NamedTuple

import apsw

from cluster.features.workflows.table import Task, add_task
from pubsub.group_state.dead_letter_copies import Read
from tremula.events.addressing import original_revision, resolve
from tremula.events.catalogue import TRIGGERED, TRIGGERED_TOPIC_HEADER
from tremula.events.event import KV_WRITE_COMMITTED, SYSTEM_TOPICS, Event, PublishedData
from tremula.events.key_changes import KEY_CHANGED

SINCE: Final = 12  # entry version

SCHEMA: Final = f"""
CREATE TABLE IF NOT EXISTS workflow_origins(
    id INTEGER PRIMARY KEY,          -- of a child, or of a run that an event started
    parent INTEGER,                  -- this and the next four: see Origin
    revision INTEGER,
    topic TEXT,
    key TEXT,
    is_presumed INTEGER NOT NULL,
    erasure INTEGER                  -- the last one that has reached the job
) STRICT;
CREATE INDEX IF NOT EXISTS workflow_origins_by_parent ON workflow_origins(parent)
    WHERE parent IS NOT NULL;
CREATE TRIGGER IF NOT EXISTS workflow_origin_unused AFTER DELETE ON jobs BEGIN
    INSERT OR IGNORE INTO workflow_tasks SELECT {Task.FORGET_ORIGIN}, id, 0, 0
        FROM workflow_origins WHERE id = old.id;
END;
"""


class JobOrigin(NamedTuple):
    """The parent of a job, and the event that started it or its first ancestor."""

    parent: int | None = None
    revision: int | None = None
    topic: str | None = None  # None if retention had already removed the event
    key: str | None = None
    # The event is a guess, for a run of format 11, which has no origins (released_origins.py).
    is_presumed: bool = False

    @property
    def start_revision(self) -> int | None:
        """The revision of the event, if it started this very job."""
        return self.revision if self.parent is None else None


NO_ORIGIN: Final = JobOrigin()


def of_event(delivered: Event, read: Read) -> JobOrigin:
    """Return the origin of a run that this event has started.

    If the event only passes on another one, as a replay or the notice of a key's change does, the
    origin is that original. `read` returns the event at a revision, unless retention has removed
    it.
    """
    resolved = resolve(delivered, read)
    if resolved is None:
        return JobOrigin(revision=original_revision(delivered), key=delivered.key)
    event = resolved.event
    if event.topic == KEY_CHANGED:
        written = SYSTEM_TOPICS[KV_WRITE_COMMITTED]
        return JobOrigin(revision=original_revision(event), topic=written, key=event.key)
    topic = event.topic
    if topic == TRIGGERED:  # a manual trigger names the topic that it imitates
        headers = event.data[PublishedData.HEADERS]
        topic = headers[TRIGGERED_TOPIC_HEADER]
    return JobOrigin(revision=event.revision, topic=topic, key=event.key)


def find(connection: apsw.Connection, job_id: int) -> JobOrigin | None:
    query = "SELECT parent, revision, topic, key, is_presumed FROM workflow_origins WHERE id = ?"
    row = connection.execute(query, (job_id,)).get
    return None if row is None else JobOrigin(*row)


def store(connection: apsw.Connection, job_id: int, origin: JobOrigin) -> None:
    statement = "REPLACE INTO workflow_origins VALUES(?, ?, ?, ?, ?, ?, NULL)"
    connection.execute(statement, (job_id, *origin))


def forget(connection: apsw.Connection, job_id: int) -> None:
    """Delete the origin of a deleted job that has no children left, and check its parent next."""
    parent = connection.execute(
        "DELETE FROM workflow_origins WHERE id = ?1"
        " AND NOT EXISTS(SELECT 1 FROM jobs WHERE id = ?1)"
        " AND NOT EXISTS(SELECT 1 FROM workflow_origins WHERE parent = ?1) RETURNING parent",
        (job_id,),
    ).get
    if parent is not None:
        add_task(connection, Task.FORGET_ORIGIN, parent)
