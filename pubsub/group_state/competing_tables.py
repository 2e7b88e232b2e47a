"""The tables of competing groups, and such a group during one operation.

An event of the group is in one of these states:

    after the cursor   not read yet
    leased             with a member until the lease's deadline   (competing_leases)
    waiting            to be redelivered when it is due           (competing_waiting)
    dying              the dead-letter list was full              (competing_waiting, due_ms NULL)
    held               behind an earlier event of its key         (competing_keys, not the first)
    completed          none of these

A lease is one row for all events of one fetch. The group's only partition has no owner. Its floor
is the low watermark: every event up to it is completed.
"""

from collections.abc import Iterable, Sequence
from typing import Any, Final, NamedTuple

import apsw
import msgpack

from pubsub.apply import Apply
from pubsub.group_state import group_settings
from pubsub.group_state import group_tables as tables
from pubsub.group_state.effect_unit import STORED_BYTES_SINCE
from pubsub.group_state.group_settings import Settings
from pubsub.group_state.group_tables import DeadLetter
from tremula.groups.failures import REPORTED_SINCE, Failure, with_failure
from tremula.jobs.backoff import Backoff
from tremula.limits.events import DEAD_LETTERS_MAX, FAILED_BYTES_MAX
from tremula.values.rejection import Rejection

SCHEMA: Final = """
CREATE TABLE IF NOT EXISTS competing_groups(
    group_id INTEGER PRIMARY KEY,
    cursor INTEGER NOT NULL,         -- every event up to here was scanned
    in_flight INTEGER NOT NULL,      -- events in competing_leases
    waiting INTEGER NOT NULL,        -- rows of competing_waiting with a due_ms
    dying INTEGER NOT NULL,          -- rows of competing_waiting without a due_ms
    held INTEGER NOT NULL            -- rows of competing_keys behind the first of their key
) STRICT;
CREATE TABLE IF NOT EXISTS competing_leases(
    id INTEGER PRIMARY KEY,
    group_id INTEGER NOT NULL,
    token INTEGER NOT NULL,
    member TEXT,                     -- NULL: released by a member that left
    deadline_ms INTEGER NOT NULL,    -- on the elapsed clock
    first_revision INTEGER NOT NULL, -- the lowest of the events
    events BLOB NOT NULL             -- msgpack [[revision, attempt, bytes, order key | nil], ...]
) STRICT;
CREATE INDEX IF NOT EXISTS competing_leases_by_token ON competing_leases(group_id, token);
CREATE INDEX IF NOT EXISTS competing_leases_by_revision
    ON competing_leases(group_id, first_revision);
CREATE INDEX IF NOT EXISTS competing_leases_by_deadline ON competing_leases(deadline_ms);
CREATE TABLE IF NOT EXISTS competing_waiting(
    group_id INTEGER NOT NULL,
    revision INTEGER NOT NULL,
    attempt INTEGER NOT NULL,        -- deliveries so far
    due_ms INTEGER,                  -- on the elapsed clock; NULL: waits for dead-letter space
    size_bytes INTEGER NOT NULL,
    order_key TEXT,
    error TEXT,                      -- for its future dead letter
    PRIMARY KEY(group_id, revision)
) STRICT, WITHOUT ROWID;
CREATE INDEX IF NOT EXISTS competing_waiting_by_due
    ON competing_waiting(group_id, due_ms, revision);
CREATE TABLE IF NOT EXISTS competing_keys(
    group_id INTEGER NOT NULL,
    order_key TEXT NOT NULL,
    revision INTEGER NOT NULL,       -- the first of a key is leased, waiting or dying
    size_bytes INTEGER NOT NULL,
    PRIMARY KEY(group_id, order_key, revision)
) STRICT, WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS competing_failures(
    group_id INTEGER NOT NULL,
    revision INTEGER NOT NULL,       -- of an event that is leased, waiting or dying
    failures BLOB NOT NULL,          -- msgpack, as in dead_letter_failures
    PRIMARY KEY(group_id, revision)
) STRICT, WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS competing_suspects(
    group_id INTEGER NOT NULL,
    revision INTEGER NOT NULL,       -- it was lost with others, and is now delivered alone
    PRIMARY KEY(group_id, revision)
) STRICT, WITHOUT ROWID;
"""

TABLES_BY_GROUP: Final = (
    "competing_groups", "competing_leases", "competing_waiting", "competing_keys",
    "competing_failures", "competing_suspects",
)  # fmt: skip

SELECT: Final = f"""
SELECT g.id, name, pattern, g.token, dead_held, floor, cursor, in_flight, waiting, dying, held,
    {group_settings.is_stopped_sql("g.id")},
    mode, protected, cooldown_ms, lease_ms, max_deliveries, backoff_ms, max_in_flight, ordered
FROM consumer_groups AS g JOIN competing_groups AS c ON c.group_id = g.id
    JOIN group_settings AS s ON s.group_id = g.id
    JOIN group_partitions AS p ON p.group_id = g.id AND partition = 0
"""
MODE_COLUMN: Final = 12
"""The position of the mode in a row of SELECT."""


class PendingEvent(NamedTuple):
    """An event that was read and is not completed."""

    revision: int
    attempt: int  # deliveries so far, including the current one
    size_bytes: int
    order_key: str | None  # None when the group did not keep the order of keys


PendingFields = tuple[int, int, int, str | None]
"""The fields of a `PendingEvent`, for bulk use: a named tuple would take four times as long."""


class CompetingGroup:
    """A competing group during one operation. `store` writes its counters."""

    HOP = 1
    """The hops that an event's effects add to the chain of events and effects."""

    __slots__ = (
        "_apply",
        "_written",
        "completed",
        "cursor",
        "dead",
        "dead_held",
        "dying",
        "floor",
        "held",
        "id",
        "in_flight",
        "name",
        "pattern",
        "paused",
        "settings",
        "token",
        "waiting",
    )

    def __init__(self, apply: Apply, row: Sequence[Any]) -> None:
        self._apply = apply
        (
            self.id,
            self.name,
            self.pattern,
            self.token,  # the last one issued
            self.dead_held,
            self.floor,
            self.cursor,
            self.in_flight,
            self.waiting,
            self.dying,
            self.held,
            paused,
            *settings,
        ) = row
        self.paused = bool(paused)
        self.settings: Settings = group_settings.from_row(*settings)
        self.completed = 0  # by this operation
        self.dead = 0
        self._written = self._counts()

    def lease(
        self, member: str, token: int, deadline_ms: int, events: Sequence[PendingFields]
    ) -> None:
        """Write a lease of events that are counted as in flight already."""
        self._apply.connection.execute(
            "INSERT INTO competing_leases VALUES(NULL, ?, ?, ?, ?, ?, ?)",
            (self.id, token, member, deadline_ms, *pack_events(events)),
        )

    def schedule_redelivery(self, event: PendingEvent, attempts: int, due_ms: int) -> None:
        """Schedule the redelivery of an event that is no longer leased."""
        self._apply.connection.execute(
            "INSERT INTO competing_waiting VALUES(?, ?, ?, ?, ?, ?, NULL)",
            (self.id, event.revision, attempts, due_ms, event.size_bytes, event.order_key),
        )
        self.waiting += 1

    def complete(self, event: PendingEvent, result: bytes | str | None = None) -> None:
        """Complete an event, which unblocks the next event of its key."""
        assert result is None, "only jobs have one"
        self.completed += 1
        self._forget_failures([event.revision])
        self.advance_key(event)

    def complete_all(self, events: Sequence[PendingFields]) -> None:
        """Complete several events. Hot path."""
        self.completed += len(events)
        # Only events after their first attempt can have recorded failures.
        if failed := [revision for revision, attempt, _, _ in events if attempt > 1]:
            self._forget_failures(failed)
        for event in events:
            _, _, _, order_key = event
            if order_key is not None:
                self.advance_key(PendingEvent(*event))

    def record_failure(self, event: PendingEvent, error: str, delay_ms: int | None = None) -> None:
        """Record a failed delivery, then schedule a redelivery or dead-letter the event."""
        settings = self.settings
        self._store_failure(event, error)
        if event.attempt >= settings.max_deliveries:
            self._add_dead_letter(event, error)
            return
        if delay_ms is None:
            delay_ms = Backoff(settings.backoff_ms).planned_ms(event.attempt)
        self.schedule_redelivery(event, event.attempt, self._apply.elapsed_ms + delay_ms)

    def record_loss(self, event: PendingEvent, error: str) -> None:
        """Record a delivery that ended without an outcome."""
        self.record_failure(event, error)

    def postpone(self, event: PendingEvent, delay_ms: int) -> None:
        """Postpone an event without counting this delivery."""
        self.schedule_redelivery(event, event.attempt - 1, self._apply.elapsed_ms + delay_ms)

    def dead_letter(self, event: PendingEvent, error: str) -> None:
        """Dead-letter an event that has failed permanently."""
        self._store_failure(event, error)
        self._add_dead_letter(event, error)

    def _add_dead_letter(self, event: PendingEvent, error: str) -> None:
        """Create a dead letter, or let it wait if the list is full."""
        if self.dead_held < DEAD_LETTERS_MAX:
            failures = self._failures_of(event.revision)
            self._forget_failures([event.revision])
            dead_letter = DeadLetter(event.revision, event.attempt, error, failures)
            self.dead_held += tables.store_dead_letters(self._apply, self.id, [(0, dead_letter)])
            self.dead += 1
            self.advance_key(event)
            return
        self._apply.connection.execute(
            "INSERT INTO competing_waiting VALUES(?, ?, ?, NULL, ?, ?, ?)",
            (self.id, *event, tables.truncate_error(error)),
        )
        self.dying += 1

    def is_cancelling(self, revision: int) -> bool:
        """Check whether a leased event is being cancelled, which happens only to jobs."""
        return False

    def flush_dead_letters(self, limit: int) -> None:
        """Write the dead letters that were waiting for space, as far as they fit now."""
        capacity = min(limit, DEAD_LETTERS_MAX - self.dead_held)
        if not self.dying or capacity <= 0:
            return
        rows: list[Any] = self._apply.connection.execute(
            "SELECT revision, attempt, size_bytes, order_key, error FROM competing_waiting"
            " WHERE group_id = ? AND due_ms IS NULL ORDER BY revision LIMIT ?",
            (self.id, capacity),
        ).fetchall()
        size = 0
        for *fields, error in rows:
            if not may_fail_more(self._apply, size):
                break
            event = PendingEvent(*fields)
            size += event.size_bytes
            self.take_waiting([event.revision])
            self.dying -= 1
            self._add_dead_letter(event, error)

    def take_waiting(self, revisions: Iterable[int]) -> None:
        """Remove waiting events. The caller updates the counters."""
        self._apply.connection.executemany(
            "DELETE FROM competing_waiting WHERE group_id = ? AND revision = ?",
            [(self.id, revision) for revision in revisions],
        )

    def forget(self, event: PendingEvent) -> None:
        """Drop an event that is no longer in the log."""
        self._forget_failures([event.revision])
        self.advance_key(event)

    def _store_failure(self, event: PendingEvent, error: str) -> None:
        """Record a failed delivery, for a later dead letter."""
        if self._apply.version < REPORTED_SINCE:
            return
        failure = Failure(event.attempt, None, self._apply.wall_ms, tables.truncate_error(error))
        failures = with_failure(self._failures_of(event.revision), failure)
        self._apply.connection.execute(
            "INSERT OR REPLACE INTO competing_failures VALUES(?, ?, ?)",
            (self.id, event.revision, msgpack.packb(failures)),
        )

    def _failures_of(self, revision: int) -> tuple[Failure, ...]:
        packed = self._apply.connection.execute(
            "SELECT failures FROM competing_failures WHERE group_id = ? AND revision = ?",
            (self.id, revision),
        ).get
        return () if packed is None else tuple([Failure(*each) for each in msgpack.unpackb(packed)])

    def _forget_failures(self, revisions: Sequence[int]) -> None:
        """Delete the failure records of finished events."""
        self._apply.connection.executemany(
            "DELETE FROM competing_failures WHERE group_id = ? AND revision = ?",
            [(self.id, revision) for revision in revisions],
        )

    def is_key_busy(self, order_key: str) -> bool:
        """Check whether an event of this key was read and is not completed."""
        return (
            self._apply.connection.execute(
                "SELECT 1 FROM competing_keys WHERE group_id = ? AND order_key = ? LIMIT 1",
                (self.id, order_key),
            ).get
            is not None
        )

    def hold(self, revision: int, order_key: str, size_bytes: int) -> None:
        """Append an event to the queue of its key."""
        self._apply.connection.execute(
            "INSERT INTO competing_keys VALUES(?, ?, ?, ?)",
            (self.id, order_key, revision, size_bytes),
        )

    @property
    def is_changed(self) -> bool:
        """Whether `store` has anything to write."""
        return self._counts() != self._written

    def store(self) -> None:
        """Write the counts, the cursor and the floor, as far as they changed."""
        execute = self._apply.connection.execute
        if self.is_changed:
            self._apply.completed_events += self.completed
            execute(
                "UPDATE consumer_groups SET token = ?, dead_held = ?, completed = completed + ?,"
                " dead = dead + ? WHERE id = ?",
                (self.token, self.dead_held, self.completed, self.dead, self.id),
            )
            execute(
                "UPDATE competing_groups SET cursor = ?, in_flight = ?, waiting = ?, dying = ?,"
                " held = ? WHERE group_id = ?",
                (self.cursor, self.in_flight, self.waiting, self.dying, self.held, self.id),
            )
        floor = self._lowest() - 1
        if floor != self.floor:
            execute(
                "UPDATE group_partitions SET floor = ? WHERE group_id = ? AND partition = 0",
                (floor, self.id),
            )

    def _lowest(self) -> int:
        """Return the lowest uncompleted revision.

        A held event always has an earlier one of its key.
        """
        lowest: int = self.cursor + 1
        execute = self._apply.connection.execute
        if self.in_flight:
            found = execute(
                "SELECT min(first_revision) FROM competing_leases WHERE group_id = ?", (self.id,)
            ).get
            lowest = min(lowest, found)
        if self.waiting or self.dying:
            found = execute(
                "SELECT min(revision) FROM competing_waiting WHERE group_id = ?", (self.id,)
            ).get
            lowest = min(lowest, found)
        return lowest

    def advance_key(self, event: PendingEvent) -> None:
        """Remove the first event of a key, and make the next held one due at once."""
        if event.order_key is None:
            return
        execute = self._apply.connection.execute
        execute(
            "DELETE FROM competing_keys WHERE group_id = ? AND order_key = ? AND revision = ?",
            (self.id, event.order_key, event.revision),
        )
        if not self.held:
            return
        row = execute(
            "SELECT revision, size_bytes FROM competing_keys WHERE group_id = ? AND order_key = ?"
            " ORDER BY revision LIMIT 1",
            (self.id, event.order_key),
        ).fetchone()
        if row is not None:
            revision, size_bytes = row
            self.held -= 1
            due = PendingEvent(revision, 0, size_bytes, event.order_key)
            self.schedule_redelivery(due, 0, self._apply.elapsed_ms)

    def _counts(self) -> tuple[int, ...]:
        return (
            self.token, self.dead_held, self.completed, self.dead, self.cursor,
            self.in_flight, self.waiting, self.dying, self.held,
        )  # fmt: skip


def reject_not_competing(connection: apsw.Connection, name: object) -> Rejection:
    """Return the rejection for a name that is not a competing group."""
    row = tables.load_group(connection, name)
    if row is None:
        return tables.unknown_group(name)
    return Rejection(
        "wrong_mode", f'group "{row.name}" is partitioned, and this request needs a competing group'
    )


def skipped_revisions(connection: apsw.Connection, group_id: int) -> dict[int, None]:
    """Return the revisions after the cursor that the group must skip."""
    rows = connection.execute(
        "SELECT revision FROM group_completions WHERE group_id = ? ORDER BY revision", (group_id,)
    )
    return {revision: None for (revision,) in rows}


def forget_skipped(connection: apsw.Connection, group_id: int, cursor: int) -> None:
    """Delete the skip records that the cursor has passed."""
    connection.execute(
        "DELETE FROM group_completions WHERE group_id = ? AND revision <= ?", (group_id, cursor)
    )


def pack_events(events: Sequence[PendingFields]) -> tuple[int, bytes]:
    """Return the last two columns of a lease: its lowest revision and its events."""
    return min(events)[0], msgpack.packb(events)


def unpack_events(blob: bytes) -> list[PendingEvent]:
    """Decode the events in the last column of a lease."""
    return list(map(PendingEvent._make, msgpack.unpackb(blob)))


def may_fail_more(apply: Apply, size_bytes: int) -> bool:
    """Check whether a pass continues after failing events of this size, which it may have
    copied."""
    return size_bytes < FAILED_BYTES_MAX or apply.version < STORED_BYTES_SINCE


def rewrite_lease(
    connection: apsw.Connection, lease_id: int, events: Sequence[PendingFields]
) -> None:
    """Replace the events of a lease, or delete it if there are none."""
    if not events:
        connection.execute("DELETE FROM competing_leases WHERE id = ?", (lease_id,))
        return
    connection.execute(
        "UPDATE competing_leases SET first_revision = ?, events = ? WHERE id = ?",
        (*pack_events(events), lease_id),
    )


def create(connection: apsw.Connection, group_id: int, cursor: int) -> None:
    """Write the row of a new competing group."""
    connection.execute("INSERT INTO competing_groups VALUES(?, ?, 0, 0, 0, 0)", (group_id, cursor))


def reset(connection: apsw.Connection, group_id: int, cursor: int) -> None:
    """Restart at `cursor`, and drop all leased, waiting and held events."""
    for table in TABLES_BY_GROUP:
        connection.execute(f"DELETE FROM {table} WHERE group_id = ?", (group_id,))
    create(connection, group_id, cursor)


def progress(connection: apsw.Connection, group_id: int) -> tuple[int, int]:
    """Return a competing group's cursor, and how many events up to it are not completed."""
    cursor, unsettled = connection.execute(
        "SELECT cursor, in_flight + waiting + dying + held FROM competing_groups"
        " WHERE group_id = ?",
        (group_id,),
    ).get
    return cursor, unsettled


def describe(connection: apsw.Connection, group_id: int) -> dict[str, Any]:
    """Return the counters of a competing group, and the number of leased events per member."""
    names = ("cursor", "in_flight", "waiting", "dying", "held")
    row = connection.execute(
        "SELECT cursor, in_flight, waiting, dying, held FROM competing_groups WHERE group_id = ?",
        (group_id,),
    ).fetchone()
    assert row is not None, "a competing group has a cursor"
    events: dict[str, int] = {}
    deadlines: dict[str, int] = {}
    leases = connection.execute(
        "SELECT member, deadline_ms, events FROM competing_leases"
        " WHERE group_id = ? AND member IS NOT NULL ORDER BY member, deadline_ms",
        (group_id,),
    )
    for member, deadline_ms, blob in leases:
        events[member] = events.get(member, 0) + len(msgpack.unpackb(blob))
        deadlines.setdefault(member, deadline_ms)
    return dict(zip(names, row, strict=True)) | {
        "leases": [
            {"member": member, "events": count, "deadline_elapsed_ms": deadlines[member]}
            for member, count in events.items()
        ]
    }


def is_suspect(connection: apsw.Connection, group_id: int, revision: int) -> bool:
    """Return whether an event is delivered alone (`competing_leases`)."""
    query = "SELECT 1 FROM competing_suspects WHERE group_id = ? AND revision = ?"
    return connection.execute(query, (group_id, revision)).get is not None


def unfinished_revisions(connection: apsw.Connection, group_id: int) -> set[int]:
    """Return the events up to a group's cursor that are not completed."""
    rows: list[Any] = connection.execute(
        "SELECT revision FROM competing_waiting WHERE group_id = ?1"
        " UNION SELECT revision FROM competing_keys WHERE group_id = ?1",
        (group_id,),
    ).fetchall()
    leases = connection.execute(
        "SELECT events FROM competing_leases WHERE group_id = ?", (group_id,)
    )
    leased = {event.revision for (blob,) in leases for event in unpack_events(blob)}
    return leased | {revision for (revision,) in rows}
