"""Copies of dead-lettered events, so that a dead letter survives the retention of its event.

Each group keeps copies up to a size limit. A dead letter beyond it, or one from before copies
existed, has its event only as long as the log does.
"""

from collections.abc import Callable, Iterable
from functools import partial
from typing import Any, Final, NamedTuple

import apsw
import msgpack

from pubsub import log
from pubsub.apply import Apply
from pubsub.group_state.heirs import is_addressed_to
from pubsub.group_state.job_tables import event_of
from tremula.events.addressing import resolve
from tremula.events.event import Event, compress_meta, expand_meta
from tremula.limits.events import DEAD_LETTER_COPIES_BYTES_MAX

SINCE: Final = 2  # entry version
SCHEMA: Final = """
CREATE TABLE IF NOT EXISTS dead_letter_events(
    group_id INTEGER NOT NULL,
    revision INTEGER NOT NULL,       -- of the event that was dead-lettered
    original_revision INTEGER NOT NULL, -- differs after a replay or a redrive
    redrives INTEGER NOT NULL,
    edited INTEGER NOT NULL,
    wall_ms INTEGER NOT NULL,        -- of the original
    topic TEXT NOT NULL,
    key TEXT,
    event BLOB NOT NULL,             -- msgpack [topic, key, data, meta]
    PRIMARY KEY(group_id, revision)
) STRICT;
CREATE TABLE IF NOT EXISTS dead_letter_bytes(
    group_id INTEGER PRIMARY KEY,
    bytes INTEGER NOT NULL           -- of the group's copies
) STRICT;
"""

Read = Callable[[int], Event | None]

TABLES_BY_GROUP: Final = ("dead_letter_bytes",)


class EventCopy(NamedTuple):
    """The event of a dead letter."""

    event: Event  # the original, or as it was edited, under its own revision
    redrives: int  # how often it was redriven before
    edited: bool


class EventDetails(NamedTuple):
    """The details of the event for a listing, without its payload."""

    original_revision: int
    redrives: int
    edited: bool
    wall_ms: int
    topic: str
    key: str | None
    size_bytes: int


def save(apply: Apply, group_id: int, revisions: Iterable[int]) -> None:
    """Copy events that a group has just dead-lettered."""
    if apply.version < SINCE:
        return
    connection = apply.connection
    group = _name_of(connection, group_id)
    copies = (
        (each, _from_log(apply.connection, group, each, apply.event_at)) for each in revisions
    )
    apply.copied_bytes += _store(connection, group_id, copies)


def find(
    connection: apsw.Connection, group_id: int, revision: int, read: Read | None = None
) -> EventCopy | None:
    """Return the event of a dead letter, or None if it is gone.

    `read` loads an event from the log, for callers that look up many.
    """
    row: Any = connection.execute(
        "SELECT original_revision, redrives, edited, wall_ms, event FROM dead_letter_events"
        " WHERE group_id = ? AND revision = ?",
        (group_id, revision),
    ).fetchone()
    if row is None:
        return _without_copy(connection, group_id, revision, read)
    original_revision, redrives, edited, wall_ms, packed = row
    topic, key, data, meta = msgpack.unpackb(packed, use_list=False, strict_map_key=False)
    event = Event(
        original_revision,
        topic,
        key,
        data,
        *expand_meta(meta),
        wall_ms,
        log_index=0,
        ordinal=0,
        size_bytes=len(packed),
    )
    return EventCopy(event, redrives, bool(edited))


def event_details(connection: apsw.Connection, group_id: int, revision: int) -> EventDetails | None:
    """Return the details of a dead letter's event, or None if it is gone."""
    row: Any = connection.execute(
        "SELECT original_revision, redrives, edited, wall_ms, topic, key, length(event)"
        " FROM dead_letter_events WHERE group_id = ? AND revision = ?",
        (group_id, revision),
    ).fetchone()
    if row is not None:
        original_revision, redrives, is_edited, *rest = row
        return EventDetails(original_revision, redrives, bool(is_edited), *rest)
    copy = _without_copy(connection, group_id, revision)
    if copy is None:
        return None
    event = copy.event
    return EventDetails(
        original_revision=event.revision,
        redrives=copy.redrives,
        edited=False,
        wall_ms=event.wall_ms,
        topic=event.topic,
        key=event.key,
        size_bytes=event.size_bytes,
    )


def replace(connection: apsw.Connection, group_id: int, revision: int, copy: EventCopy) -> bool:
    """Replace the copy with an edited event. Returns False if it exceeds the size limit."""
    return _store(connection, group_id, [(revision, copy)]) > 0


def drop(connection: apsw.Connection, group_id: int, revision: int) -> None:
    """Delete the copy of a dead letter's event."""
    if size := _delete(connection, group_id, revision):
        _add_bytes(connection, group_id, -size)


def _delete(connection: apsw.Connection, group_id: int, revision: int) -> int:
    """Delete a copy, and return its size, or 0 if there is none."""
    size = connection.execute(
        "SELECT length(event) FROM dead_letter_events WHERE group_id = ? AND revision = ?",
        (group_id, revision),
    ).get
    if size is not None:
        connection.execute(
            "DELETE FROM dead_letter_events WHERE group_id = ? AND revision = ?",
            (group_id, revision),
        )
    return int(size or 0)


def _without_copy(
    connection: apsw.Connection, group_id: int, revision: int, read: Read | None = None
) -> EventCopy | None:
    """Load the event of a dead letter from its job or from the log."""
    group = _name_of(connection, group_id)
    job = event_of(connection, group, revision)
    if job is not None:
        return EventCopy(job, 0, False)
    return _from_log(connection, group, revision, read or partial(log.event_at, connection))


def _from_log(
    connection: apsw.Connection, group: str, revision: int, read: Read
) -> EventCopy | None:
    failed_event = read(revision)
    if failed_event is None:
        return None
    if not is_addressed_to(connection, failed_event, group):  # so it is an ordinary event here
        return EventCopy(failed_event, 0, False)
    found = resolve(failed_event, read)
    return None if found is None else EventCopy(found.event, found.redrives, False)


def _name_of(connection: apsw.Connection, group_id: int) -> str:
    row = connection.execute("SELECT name FROM consumer_groups WHERE id = ?", (group_id,))
    return str(row.get)


def _store(
    connection: apsw.Connection, group_id: int, copies: Iterable[tuple[int, EventCopy | None]]
) -> int:
    """Replace the copies under these revisions, and return the size of those within the limit."""
    query = "SELECT bytes FROM dead_letter_bytes WHERE group_id = ?"
    before = held = connection.execute(query, (group_id,)).get or 0
    stored = 0
    for revision, copy in copies:
        held -= _delete(connection, group_id, revision)
        if copy is None:
            continue
        event = copy.event
        meta = compress_meta(
            event.actor, event.correlation_id, event.causation_id, event.hops, event.traceparent
        )
        packed = msgpack.packb((event.topic, event.key, event.data, meta))
        if held + len(packed) > DEAD_LETTER_COPIES_BYTES_MAX:
            continue
        connection.execute(
            "INSERT INTO dead_letter_events VALUES(?, ?, ?, ?, ?, ?, ?, ?, ?)",
            (
                group_id, revision, event.revision, copy.redrives, int(copy.edited), event.wall_ms,
                event.topic, event.key, packed,
            ),
        )  # fmt: skip
        held += len(packed)
        stored += len(packed)
    if held != before:
        _add_bytes(connection, group_id, held - before)
    return stored


def _add_bytes(connection: apsw.Connection, group_id: int, size: int) -> None:
    connection.execute(
        "INSERT INTO dead_letter_bytes VALUES(?1, ?2) ON CONFLICT(group_id)"
        " DO UPDATE SET bytes = bytes + ?2",
        (group_id, size),
    )
