"""List, show, edit and redrive dead letters. `groups.delete_dead_letters` deletes them.

A dead letter is stored under the revision of the event that failed. A redrive emits an event that
is addressed to the group and carries the original or edited content. The same entry deletes the
dead letter, so the content is always in exactly one of the two places.
"""

from typing import Any, Final

import apsw

from pubsub.apply import Apply
from pubsub.group_state import dead_letter_copies, job_tables, leasing_groups
from pubsub.group_state import group_tables as tables
from pubsub.group_state.dead_letter_copies import SCHEMA, EventCopy
from pubsub.group_state.group_tables import unknown_group
from pubsub.group_state.queue import Queue
from tremula.events.addressing import redelivery_meta, redriven_data
from tremula.events.event import GROUP_EVENT_REDRIVEN
from tremula.groups.failures import Failure
from tremula.limits.events import DEAD_LETTER_COPIES_BYTES_MAX, READ_ROWS_MAX, REDRIVE_BYTES_MAX
from tremula.values.arguments import is_count, malformed
from tremula.values.rejection import Rejection

__all__ = ["SCHEMA", "edit", "listing", "redrive", "show"]

_SELECT: Final = "SELECT revision, partition, attempts, wall_ms, error FROM dead_letters WHERE "


def edit(
    apply: Apply, group: Any, revision: Any, payload: bytes, content_type: Any, headers: Any
) -> bool | Rejection:
    """Replace the content that the group receives when a dead letter is redriven.

    The caller has validated the payload, content type and headers like those of any event.
    """
    row = tables.load_group(apply.connection, group)
    if row is None:
        return unknown_group(group)
    if not _exists(apply.connection, row.id, revision):
        return _unknown_dead_letter(group, revision)
    copy = dead_letter_copies.find(apply.connection, row.id, revision, apply.event_at)
    if copy is None:
        return _event_compacted(group, revision)
    event = copy.event
    if event.is_system:
        return Rejection(
            "not_editable",
            f'"{event.topic}" is a system topic; only published events can be edited',
        )
    if job_tables.edit(apply.connection, row.id, revision, payload, content_type, headers):
        return True
    data = (payload, content_type, headers, *event.data[3:])
    edited = EventCopy(event._replace(data=data), copy.redrives, True)
    if dead_letter_copies.replace(apply.connection, row.id, revision, edited):
        return True
    return Rejection(
        "limit_exceeded",
        f'group "{group}": dead letters may hold at most {DEAD_LETTER_COPIES_BYTES_MAX} bytes',
    )


def redrive(apply: Apply, group: Any, revisions: Any) -> list[list[int]] | Rejection:
    """Redrive dead letters to their group, in the requested order.

    Returns `[[revision of the dead letter, revision of the new event], ...]`. A dead letter is
    missing from it if it does not exist, its event is gone, or the operation reached its size
    limit. In the last case, send the request again.
    """
    row = tables.load_group(apply.connection, group)
    if row is None:
        return unknown_group(group)
    if not tables.are_revisions(revisions):
        return malformed(f"revisions: expected a list of at most {READ_ROWS_MAX} revisions")
    queue = leasing_groups.load(apply, group)
    if isinstance(queue, Queue):
        return queue.requeue_dead(revisions)
    if problem := tables.check_deletion(apply, row.id, revisions, counts_copies=False):
        return problem
    redriven: list[list[int]] = []
    size = 0
    for revision in dict.fromkeys(revisions):
        if not _exists(apply.connection, row.id, revision):
            continue
        copy = dead_letter_copies.find(apply.connection, row.id, revision, apply.event_at)
        if copy is None:
            continue
        size += copy.event.size_bytes
        if redriven and size > REDRIVE_BYTES_MAX:
            break
        original = copy.event
        data = redriven_data(row.name, original, copy.redrives + 1)
        meta = redelivery_meta(apply.meta, original)
        redriven.append([revision, apply.emit(GROUP_EVENT_REDRIVEN, original.key, data, meta)])
        tables.delete_dead_letter(apply.connection, row.id, revision)
    apply.connection.execute(
        "UPDATE consumer_groups SET dead_held = dead_held - ? WHERE id = ?",
        (len(redriven), row.id),
    )
    return redriven


def listing(
    connection: apsw.Connection, group: str, after: int = 0, limit: int = READ_ROWS_MAX
) -> list[dict[str, Any]] | None:
    """Return a page of dead letters by revision, without payloads, or None for an unknown group."""
    row = tables.load_group(connection, group)
    if row is None:
        return None
    dead_letters = connection.execute(
        _SELECT + "group_id = ? AND revision > ? ORDER BY revision LIMIT ?",
        (row.id, after, min(limit, READ_ROWS_MAX)),
    ).fetchall()
    return [_details(connection, row.id, dead_letter) for dead_letter in dead_letters]


def show(connection: apsw.Connection, group: str, revision: int) -> dict[str, Any] | Rejection:
    """Return a dead letter with its failed attempts and its event, which is None if it is gone."""
    row = tables.load_group(connection, group)
    if row is None:
        return unknown_group(group)
    dead_letter = connection.execute(
        _SELECT + "group_id = ? AND revision = ?", (row.id, revision)
    ).fetchone()
    if dead_letter is None:
        return _unknown_dead_letter(group, revision)
    copy = dead_letter_copies.find(connection, row.id, revision)
    return {
        "group": group,
        **_details(connection, row.id, dead_letter),
        "failures": [each._asdict() for each in _failures(connection, row.id, revision)],
        "event": None if copy is None else copy.event,
    }


def _failures(connection: apsw.Connection, group_id: int, revision: int) -> list[Failure]:
    if job_tables.find(connection, group_id, revision) is not None:
        return job_tables.failures_of(connection, revision)
    return tables.failures_of(connection, group_id, revision)


def _details(connection: apsw.Connection, group_id: int, dead_letter: Any) -> dict[str, Any]:
    revision, partition, attempts, wall_ms, error = dead_letter
    event = dead_letter_copies.event_details(connection, group_id, revision)
    return {
        "revision": revision,
        "original_revision": event.original_revision if event else None,
        "topic": event.topic if event else None,
        "key": event.key if event else None,
        "partition": partition,
        "attempts": attempts,
        "redrives": event.redrives if event else None,
        "edited": event.edited if event else None,
        "wall_ms": wall_ms,
        "event_wall_ms": event.wall_ms if event else None,
        "size_bytes": event.size_bytes if event else None,
        "error": error,
    }


def _exists(connection: apsw.Connection, group_id: int, revision: Any) -> bool:
    if not is_count(revision):
        return False
    found = connection.execute(
        "SELECT 1 FROM dead_letters WHERE group_id = ? AND revision = ?", (group_id, revision)
    ).get
    return found is not None


def _unknown_dead_letter(group: Any, revision: Any) -> Rejection:
    shown = revision if is_count(revision) else "?"
    return Rejection("unknown_letter", f'group "{group}" holds no dead letter {shown}')


def _event_compacted(group: Any, revision: Any) -> Rejection:
    return Rejection(
        "compacted", f'retention removed the event of dead letter {revision} of group "{group}"'
    )
