"""List, show, edit and redrive dead letters. `groups.delete_dead_letters` deletes them.

A dead letter is stored under the revision of the event that failed. A redrive emits an event that
is addressed to the group and carries the original or edited content. The same entry deletes the
dead letter, so the content is always in exactly one of the two places.

A failed event is *superseded* once a handler has handled a later one of its key. Redriving it would
undo that one, so a redrive skips it unless it is forced (`failed_changes`).
"""

from functools import cached_property, partial
from typing import Any, Final

import apsw

from pubsub import chains
from pubsub.apply import Apply
from pubsub.consumer_groups.later_events import LaterEvents
from pubsub.group_state import (
    dead_letter_copies,
    failed_changes,
    job_tables,
    leasing_groups,
    timer_table,
)
from pubsub.group_state import group_tables as tables
from pubsub.group_state.dead_letter_copies import SCHEMA, EventCopy
from pubsub.group_state.failed_changes import FailedChange
from pubsub.group_state.group_tables import Group, unknown_group
from pubsub.group_state.queue import Queue
from tremula.events.addressing import KEY_CHANGES, redelivery_meta, redriven_data
from tremula.events.event import GROUP_EVENT_REDRIVEN, Event, PublishedData
from tremula.events.topics import compiled
from tremula.groups.failures import Failure
from tremula.limits.events import DEAD_LETTER_COPIES_BYTES_MAX, READ_ROWS_MAX, REDRIVE_BYTES_MAX
from tremula.values.arguments import is_count, malformed
from tremula.values.rejection import Rejection

__all__ = ["SCHEMA", "count_superseded", "edit", "listing", "redrive", "show"]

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
    data = (payload, content_type, headers, *event.data[PublishedData.SCHEMA_VERSION :])
    edited = EventCopy(event._replace(data=data), copy.redrives, True)
    if dead_letter_copies.replace(apply.connection, row.id, revision, edited):
        return True
    return Rejection(
        "limit_exceeded",
        f'group "{group}": dead letters may hold at most {DEAD_LETTER_COPIES_BYTES_MAX} bytes',
    )


def redrive(
    apply: Apply, group: Any, revisions: Any, force: Any = None
) -> list[list[int]] | Rejection:
    """Redrive dead letters to their group, in the requested order.

    Returns `[[revision of the dead letter, revision of the new event], ...]`. A dead letter is
    missing from it if it does not exist, its event is gone, it is superseded, or the operation
    reached its size limit. In the last case, send the request again.
    """
    row = tables.load_group(apply.connection, group)
    if row is None:
        return unknown_group(group)
    if not tables.are_revisions(revisions):
        return malformed(f"revisions: expected a list of at most {READ_ROWS_MAX} revisions")
    if force is not None and force.__class__ is not bool:
        return malformed("force: expected true or false")
    queue = leasing_groups.load(apply, group)
    if isinstance(queue, Queue):
        admit = partial(failed_changes.admit_job, apply, row.id, force=bool(force))
        return queue.requeue_dead(filter(admit, revisions))
    if problem := tables.check_deletion(apply, row.id, revisions, counts_copies=False):
        return problem
    redriven: list[list[int]] = []
    size, changes = 0, _Changes(apply, row)
    failed_changes.sweep(apply.connection, row.id)
    for revision in dict.fromkeys(revisions):
        if not _exists(apply.connection, row.id, revision):
            continue
        if not force and failed_changes.is_superseded(apply.connection, row.id, revision):
            continue  # before its event is read, which may be large
        copy = dead_letter_copies.find(apply.connection, row.id, revision, apply.event_at)
        if copy is None:
            continue
        size += copy.event.size_bytes
        if redriven and size > REDRIVE_BYTES_MAX:
            break
        original = copy.event
        change = changes.of_dead_letter(revision, original)
        if change is not None and change.is_superseded and not force:
            size -= original.size_bytes
            continue
        if apply.version >= chains.SINCE:
            original = original._replace(hops=0)  # a redrive starts a new chain
        data: tuple[Any, ...] = redriven_data(row.name, original, copy.redrives + 1)
        if timer_table.unmark_dead(apply.connection, row.id, revision):
            data = (*data, True)  # marks the redriven event as a timer
        meta = redelivery_meta(apply.meta, original)
        redriven_as = apply.emit(GROUP_EVENT_REDRIVEN, original.key, data, meta)
        redriven.append([revision, redriven_as])
        tables.delete_dead_letter(apply.connection, row.id, revision)
        if change is not None:
            change = change._replace(is_forced=bool(force))
            failed_changes.store(apply.connection, row.id, redriven_as, change)
    apply.connection.execute(
        "UPDATE consumer_groups SET dead_held = dead_held - ? WHERE id = ?",
        (len(redriven), row.id),
    )
    return redriven


class _Changes:
    """Finds the key changes among the dead letters of one group, during one redrive."""

    def __init__(self, apply: Apply, group: Group) -> None:
        self._apply = apply
        self._group = group

    def of_dead_letter(self, revision: int, event: Event) -> FailedChange | None:
        """Return the change of a dead letter, if it is tracked or superseded.

        Consumers do not report what they have handled, nor do older entries. Their dead letters
        are compared with the store instead, or with the log.
        """
        connection, key = self._apply.connection, event.key
        if self._apply.version < failed_changes.SINCE or key is None:
            return None
        change = failed_changes.load(connection, self._group.id, revision)
        if change is None and event.topic in KEY_CHANGES and self._has_newer_change(key, event):
            change = FailedChange(key, event.revision, is_superseded=True)
            failed_changes.store(connection, self._group.id, revision, change)
        elif change is None and self._is_untracked_event_of_handler(event):
            is_superseded = self._later_events.supersede(event)
            change = FailedChange(key, event.revision, is_superseded is not False)
            if is_superseded is not None:  # a doubt must not select it for a purge
                failed_changes.store(connection, self._group.id, revision, change)
        return change

    def _is_untracked_event_of_handler(self, event: Event) -> bool:
        is_handler = self._group.name.startswith("hook.")
        is_due = self._apply.version >= failed_changes.ALL_TOPICS_SINCE
        return is_handler and is_due and event.topic not in KEY_CHANGES

    @cached_property
    def _later_events(self) -> LaterEvents:
        return LaterEvents(self._apply, self._group)

    def _has_newer_change(self, key: str, event: Event) -> bool:
        """Check whether the key's last change is newer, is for the group, and has not failed."""
        written, deleted, _ = KEY_CHANGES
        pattern, current = compiled(self._group.pattern), self._apply.key_revision(key)
        if current is None:
            return False
        failed_revision, failed_topic = self._newest_failed.get(key, (event.revision, event.topic))
        if current:
            return current > max(failed_revision, event.revision) and pattern.matches(written)
        return event.topic == failed_topic == written and pattern.matches(deleted)

    @cached_property
    def _newest_failed(self) -> dict[str, tuple[int, str]]:
        """The revision and topic of the newest change of each key among the dead letters."""
        rows: list[Any] = self._apply.connection.execute(
            "SELECT key, max(original_revision), topic FROM dead_letter_events"
            " WHERE group_id = ? AND topic IN (?, ?, ?) GROUP BY key",
            (self._group.id, *KEY_CHANGES),
        ).fetchall()
        return {key: (revision, topic) for key, revision, topic in rows}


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


def count_superseded(connection: apsw.Connection, group: str, revisions: list[int]) -> int:
    """Return how many of these dead letters are superseded."""
    row = tables.load_group(connection, group)
    if row is None:
        return 0
    return sum(failed_changes.is_superseded(connection, row.id, each) for each in revisions)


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
        "superseded": failed_changes.is_superseded(connection, group_id, revision),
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
