"""Competing consumer groups: any member may fetch the next event, and settles each one separately.

An event is leased with a token that increases with every fetch of the group, so (revision, token)
identifies one delivery. Delivery is at least once. With `ordered`, the events of a key are
delivered one at a time, in log order. This module also exports settling (`competing_settle`) and
lease expiry (`competing_leases`) to the state machine and the server.

The group's *cursor* is the revision up to which it has read the log. An uncompleted event before it
is *in flight* (leased), *waiting* for its redelivery, *held* behind an earlier event of its key, or
*dying* (it waits for space among the dead letters). A job queue is a competing group too, but takes
its jobs from a table instead of the log.

`fetch` first takes the redeliveries that are due, then reads new events from the cursor on, and
stores all of them as one lease. `fetch_state` lets a server wait until a fetch is worth proposing.
"""

from typing import Any, Final, NamedTuple

import apsw

from pubsub.apply import Apply
from pubsub.consumer_groups.competing_leases import expire, next_due
from pubsub.consumer_groups.competing_settle import ack, settle
from pubsub.consumer_groups.losses import count_lost_redelivery
from pubsub.event_summaries import BATCHES, EventSummary
from pubsub.group_state import competing_tables as tables
from pubsub.group_state import job_overlaps, leasing_groups
from pubsub.group_state.competing_tables import CompetingGroup, PendingEvent, PendingFields
from pubsub.group_state.group_settings import JOBS, is_stopped_sql
from pubsub.group_state.queue import Queue, next_start_ms
from tremula.events.topics import compiled
from tremula.jobs.states import READY
from tremula.limits.events import (
    DEAD_LETTERS_WRITTEN_MAX,
    FETCH_EVENTS_MAX,
    FETCH_SCAN_BYTES_MAX,
    FETCH_SCAN_EVENTS_MAX,
    HELD_MAX,
    READ_BYTES_MAX,
    WAITING_MAX,
)
from tremula.values.arguments import is_count, malformed
from tremula.values.rejection import Rejection

__all__ = ["FetchState", "ack", "expire", "fetch", "fetch_state", "next_due", "settle"]

_BATCH_OF: Final = (
    "SELECT first_revision, count, length(events) FROM event_batches WHERE first_revision <= ?"
    " ORDER BY first_revision DESC LIMIT 1"
)


class FetchState(NamedTuple):
    """The state of a competing group that a server needs to park a fetch without a Raft entry."""

    pattern: str
    paused: bool
    cursor: int  # every event up to here was read
    may_lease: bool  # fewer events than max_in_flight are leased, and no backfill is pending
    may_read: bool  # the limits on waiting and held events allow reading past the cursor
    redelivery_due_ms: int | None  # elapsed clock: when the first redelivery is due
    lease_due_ms: int | None  # elapsed clock: when the first lease of the group ends
    jobs: int | None  # ready now or at `redelivery_due_ms`; None if the group is not a queue
    is_drained: bool  # every event up to the cursor is completed
    group_id: int


def fetch_state(connection: apsw.Connection, group: str) -> FetchState | None:
    """Return the state of a competing group, or None if it is unknown or partitioned.

    A fetch returns events if the group is not paused, `may_lease` is true, and either
    `redelivery_due_ms` has come, or `may_read` is true and an event after `cursor` matches.
    """
    row = connection.execute(
        f"SELECT pattern, {is_stopped_sql('g.id')}, cursor,"
        " in_flight < max_in_flight AND g.id NOT IN (SELECT group_id FROM job_backfills),"
        " waiting + dying < ? AND held < ?,"
        " (SELECT min(due_ms) FROM competing_waiting AS w"
        "  WHERE w.group_id = g.id AND due_ms IS NOT NULL),"
        " (SELECT min(deadline_ms) FROM competing_leases AS l WHERE l.group_id = g.id),"
        " CASE mode WHEN ? THEN (SELECT count(*) FROM (SELECT 1 FROM jobs AS j"
        "  WHERE j.group_id = g.id AND state = ? LIMIT ?)) END,"
        " in_flight + waiting + dying + held = 0, g.id, rate_jobs, rate_ms, full_us"
        " FROM consumer_groups AS g JOIN competing_groups AS c ON c.group_id = g.id"
        " JOIN group_settings AS s ON s.group_id = g.id"
        " LEFT JOIN job_queues AS q ON q.group_id = g.id WHERE name = ?",
        (WAITING_MAX, HELD_MAX, JOBS, READY, FETCH_EVENTS_MAX, group),
    ).fetchone()
    if row is None:
        return None
    pattern, paused, cursor, may_lease, may_read, redelivery_ms, lease_ms, jobs, *rest = row
    is_drained, group_id, *rate = rest
    if jobs is not None:
        redelivery_ms = next_start_ms(*rate)
    return FetchState(
        pattern=pattern,
        paused=bool(paused),
        cursor=cursor,
        may_lease=bool(may_lease),
        may_read=bool(may_read),
        redelivery_due_ms=redelivery_ms,
        lease_due_ms=lease_ms,
        jobs=jobs,
        is_drained=bool(is_drained),
        group_id=group_id,
    )


def fetch(
    apply: Apply, group: Any, member: Any, events_max: Any, bytes_max: Any
) -> list[Any] | Rejection:
    """Lease events to `member`: `[token, deadline_elapsed_ms, [[revision, attempt], ...]]`.

    Due redeliveries come first, then events after the cursor. The result is `[0, 0, []]` if nothing
    is due, or the group is paused or at its in-flight limit. It is also empty if none of a bounded
    number of events matched: the cursor has then moved, so fetch again. `attempt` counts from 1.
    The first event may exceed `bytes_max`.
    """
    if not is_count(events_max, 1) or events_max > FETCH_EVENTS_MAX:
        return malformed(f"events_max must be from 1 to {FETCH_EVENTS_MAX}")
    if not is_count(bytes_max, 1) or bytes_max > READ_BYTES_MAX:
        return malformed(f"bytes_max must be from 1 to {READ_BYTES_MAX}")
    row = leasing_groups.load(apply, group)
    if row is None:
        return tables.reject_not_competing(apply.connection, group)
    if not is_member(apply, row.id, member):
        shown = member if isinstance(member, str) else "?"
        return Rejection(
            "unknown_member", f'member "{shown}" has no session in group "{row.name}"; it must join'
        )
    if row.paused or job_overlaps.skips_fetch(apply, row.id, member):
        return [0, 0, []]
    if isinstance(row, Queue):
        events = row.claim(member, events_max, bytes_max)
    else:
        fetch = _Fetch(apply, row, events_max, bytes_max)
        fetch.redeliver()
        fetch.read_new()
        events = fetch.events
        row.flush_dead_letters(DEAD_LETTERS_WRITTEN_MAX)
    deadline_ms = 0
    if events:
        row.token += 1
        deadline_ms = apply.elapsed_ms + row.settings.lease_ms
        row.in_flight += len(events)
        row.lease(member, row.token, deadline_ms, events)
        job_overlaps.expect_heartbeat(apply, row.id, member)
    row.store()
    token = row.token if events else 0
    leased: list[list[Any]] = [[revision, attempt] for revision, attempt, _, _ in events]
    # A queue's only running job starts at once, so a feature may send data along with it.
    if isinstance(row, Queue) and len(events) == row.in_flight == 1:
        leased[0] += apply.jobs.on_leased_alone(row.name, events[0][0], token)
    return [token, deadline_ms, leased]


class _Fetch:
    """Collects the events of one fetch, within its limits and those of the group."""

    __slots__ = ("_apply", "_bytes_left", "_events_left", "_group", "_wanted", "events")

    def __init__(
        self, apply: Apply, group: CompetingGroup, events_max: int, bytes_max: int
    ) -> None:
        self.events: list[PendingFields] = []
        self._apply = apply
        self._group = group
        self._events_left = min(events_max, group.settings.max_in_flight - group.in_flight)
        self._bytes_left = bytes_max
        self._wanted: dict[str, bool] = {}  # whether each topic seen so far matches

    def redeliver(self) -> None:
        """Take the redeliveries that are due."""
        group = self._group
        if self._events_left <= 0 or not group.waiting:
            return
        rows: list[Any] = self._apply.connection.execute(
            "SELECT revision, attempt, size_bytes, order_key FROM competing_waiting"
            " WHERE group_id = ? AND due_ms <= ? ORDER BY due_ms, revision LIMIT ?",
            (group.id, self._apply.elapsed_ms, self._events_left),
        ).fetchall()
        scanned: dict[int, int] = {}  # bytes of the batches that were read
        taken: list[int] = []
        for revision, attempt, size_bytes, order_key in rows:
            event = PendingEvent(revision, attempt + 1, size_bytes, order_key)
            is_retained = self._is_retained(revision, scanned)
            is_alone = is_retained and tables.is_suspect(self._apply.connection, group.id, revision)
            if is_alone and self.events:
                self._events_left = 0
                break
            if is_retained and not self._add(event):
                break
            taken.append(revision)
            if not is_retained:  # the group is unprotected
                group.forget(event)
                count_lost_redelivery(self._apply, group.id)
            if is_alone or sum(scanned.values()) > FETCH_SCAN_BYTES_MAX:
                self._events_left = 0
                break
        group.take_waiting(taken)
        group.waiting -= len(taken)

    def read_new(self) -> None:
        """Take events after the cursor. As in a partitioned group, events that retention has
        deleted are skipped.

        It reads a bounded number of events and bytes, and moves the cursor past those that do not
        match, so a fetch costs no more for a group whose events are rare.
        """
        group, connection = self._group, self._apply.connection
        if (
            self._events_left <= 0
            or group.waiting + group.dying >= WAITING_MAX
            or group.held >= HELD_MAX
        ):
            return
        skipped = tables.skipped_revisions(connection, group.id)
        summaries = self._apply.summaries
        left_to_scan, scanned_bytes = FETCH_SCAN_EVENTS_MAX, 0
        rows = connection.execute(BATCHES, (group.cursor + 1,))
        for first_revision, count, size_bytes, blob in rows:
            scanned_bytes += size_bytes
            if scanned_bytes > max(size_bytes, FETCH_SCAN_BYTES_MAX):
                break
            batch = summaries.of_batch(connection, first_revision, size_bytes, blob)
            start = max(0, group.cursor + 1 - first_revision)
            stop = min(count, start + left_to_scan)
            if not self._scan_batch(batch, first_revision, start, stop, skipped):
                break
            left_to_scan -= stop - start
            if not left_to_scan:
                break
        if skipped and group.cursor >= min(skipped):
            tables.forget_skipped(connection, group.id, group.cursor)

    def _scan_batch(
        self,
        batch: list[EventSummary | None],
        first_revision: int,
        start: int,
        stop: int,
        skipped: dict[int, None],
    ) -> bool:
        """Take the matching events of part of a batch. Returns False once it is full. Hot path."""
        group, events, wanted = self._group, self.events, self._wanted
        ordered = group.settings.ordered
        events_left, bytes_left = self._events_left, self._bytes_left
        revision = first_revision + start - 1
        for summary in batch[start:stop]:
            revision += 1
            if summary is None:
                continue
            topic, key, addressee, size_bytes = summary
            is_wanted = wanted.get(topic) if addressee is None else addressee == group.name
            if is_wanted is None:
                is_wanted = wanted[topic] = compiled(group.pattern).matches(topic)
            if not is_wanted or (skipped and revision in skipped):
                continue
            order_key = None
            if ordered:
                order_key = topic if key is None else key
                if group.is_key_busy(order_key):
                    group.hold(revision, order_key, size_bytes)
                    group.held += 1
                    if group.held >= HELD_MAX:
                        break
                    continue
            if size_bytes > bytes_left and events:
                revision -= 1
                break
            events.append((revision, 1, size_bytes, order_key))
            if order_key is not None:
                group.hold(revision, order_key, size_bytes)
            bytes_left -= size_bytes
            events_left -= 1
            if not events_left:
                break
        else:
            group.cursor = max(group.cursor, revision)
            self._events_left, self._bytes_left = events_left, bytes_left
            return True
        group.cursor = revision
        self._events_left = 0
        return False

    def _add(self, event: PendingEvent) -> bool:
        """Add a redelivery, unless it exceeds the remaining bytes."""
        if event.size_bytes > self._bytes_left and self.events:
            self._events_left = 0
            return False
        self.events.append(event)
        self._bytes_left -= event.size_bytes
        self._events_left -= 1
        return True

    def _is_retained(self, revision: int, scanned: dict[int, int]) -> bool:
        """Check whether a waiting event is still in the log."""
        connection = self._apply.connection
        row = connection.execute(_BATCH_OF, (revision,)).fetchone()
        if row is None:
            return False
        first_revision, count, size_bytes = row
        if revision >= first_revision + count:
            return False
        scanned[first_revision] = size_bytes
        batch = self._apply.summaries.of_batch(connection, first_revision, size_bytes)
        return batch[revision - first_revision] is not None


def is_member(apply: Apply, group_id: int, member: Any) -> bool:
    """Check whether `member` has joined the group and its session has not expired."""
    if not isinstance(member, str):
        return False
    deadline_ms = apply.connection.execute(
        "SELECT deadline_ms FROM group_members NATURAL JOIN group_sessions"
        " WHERE member = ? AND group_id = ?",
        (member, group_id),
    ).get
    return deadline_ms is not None and deadline_ms > apply.elapsed_ms
