"""Count the events that retention deleted before a group had read them, to report the loss.

Retention waits only for protected groups, and its cap for only some of them (`needs.py`). A
matching event counts as lost unless the group has completed it or, in a competing group, it has
been dispatched. A dispatched one counts when its redelivery finds it gone.

Retention passes each batch of the log to a `LossCounter` before it deletes from it. The counter
compares the events with each group's *floors*, the revisions up to which its partitions are
completed. *Sleepers* are the groups of webhooks, which are suspended while idle (`sleeping`). There
may be thousands, so they are looked up by topic.

Events that were removed before a group started are not losses. `record_start` stores where those
end, and `expected_from` lets readers ignore that gap.
"""

from collections.abc import Collection, Iterable
from typing import Any, Final, NamedTuple

import apsw

from pubsub.apply import Apply
from pubsub.event_summaries import summarize
from pubsub.group_state import inheritance
from pubsub.group_state.group_tables import (
    ASLEEP,
    LOWEST_FLOORS_SQL,
    load_group,
    load_partitions,
    unknown_group,
)
from pubsub.log import Batch
from pubsub.retention_rules import compacted
from tremula.events.addressing import ADDRESSED
from tremula.events.key_changes import KEY_CHANGED
from tremula.events.topics import compiled
from tremula.groups.assignment import partition_of
from tremula.limits.events import RETENTION_SLICE_GROUPS_MAX, RETENTION_SLICE_SLEEPERS_MAX
from tremula.values.rejection import Rejection

SCHEMA: Final = """
CREATE TABLE IF NOT EXISTS group_losses(
    group_id INTEGER PRIMARY KEY,
    events INTEGER NOT NULL,         -- events that retention removed unread
    steady_ms INTEGER NOT NULL       -- when that last happened
) STRICT;
CREATE TABLE IF NOT EXISTS group_dismissals(
    group_id INTEGER PRIMARY KEY,
    events INTEGER NOT NULL          -- of `group_losses`, when an operator last dismissed them
) STRICT;
CREATE TABLE IF NOT EXISTS group_gaps(
    group_id INTEGER PRIMARY KEY,    -- of a group that was held for too long
    is_abandoned INTEGER NOT NULL,   -- it is unprotected for that reason until it is released
    from_revision INTEGER,           -- where it had lost events when it was last released
    to_revision INTEGER
) STRICT;
CREATE TABLE IF NOT EXISTS group_prior_gaps(
    group_id INTEGER PRIMARY KEY,    -- of a group that started among partly removed events
    intact_from INTEGER NOT NULL     -- the revision after the last of those
) STRICT;
"""
TABLES_BY_GROUP: Final = ("group_losses", "group_dismissals", "group_gaps", "group_prior_gaps")
COUNTED_SINCE: Final = 4
"""The entry version that introduced this table."""
REDELIVERIES_COUNTED_SINCE: Final = 13
KEY_HOOKS_EXCLUDED_SINCE: Final = 17
STARTS_BEFORE_GAPS_SINCE: Final = 13
"""Before this entry version, a start at "earliest" or a time was moved past the newest matching
event that retention had removed, and so skipped the retained events of other topics."""
_ADD_SQL: Final = (
    "INSERT INTO group_losses VALUES(?1, ?2, ?3) ON CONFLICT(group_id)"
    " DO UPDATE SET events = events + ?2, steady_ms = ?3"
)
_WITH_DISMISSALS: Final = "group_losses AS l LEFT JOIN group_dismissals AS d USING(group_id)"


class Loss(NamedTuple):
    """The events that a group has lost, and when it last lost any."""

    events: int
    steady_ms: int


class LaggingGroup:
    """A group that has not read all the events that may be deleted."""

    def __init__(self, connection: apsw.Connection, group_id: int, name: str, pattern: str) -> None:
        self.id = group_id
        self.name = name
        self.matches = compiled(pattern).matches
        self.lost = 0
        rows: Iterable[Any] = connection.execute(
            "SELECT coalesce(cursor, floor) FROM group_partitions"
            " LEFT JOIN competing_groups USING(group_id) WHERE group_id = ? ORDER BY partition",
            (group_id,),
        )
        self._floors = [int(floor) for (floor,) in rows] or [
            partition.floor for partition in load_partitions(connection, group_id)
        ]
        self._completed: frozenset[int] | None = None
        self._inherited = inheritance.inherited(connection, name, min(self._floors, default=0))
        self._connection = connection

    def still_needs(self, revision: int, key: str) -> bool:
        """Check whether the group still has to handle an event."""
        if revision <= self._floors[partition_of(key, len(self._floors))]:
            return False
        if self._completed is None:
            rows: Iterable[Any] = self._connection.execute(
                "SELECT revision FROM group_completions WHERE group_id = ?", (self.id,)
            )
            self._completed = frozenset(revision for (revision,) in rows)
        return revision not in self._completed and not self._inherited.covers(key, revision)


class LossCounter:
    """Counts the losses in one slice of retention, which deletes events up to `limit`."""

    def __init__(self, apply: Apply, limit: int) -> None:
        self._apply = apply
        self._groups: list[LaggingGroup] = []
        if apply.version >= COUNTED_SINCE:
            rows: Iterable[Any] = apply.connection.execute(
                f"SELECT g.id, name, pattern FROM ({LOWEST_FLOORS_SQL}) AS f"
                " CROSS JOIN consumer_groups AS g ON g.id = f.group_id"
                " WHERE floor < ? AND g.id NOT IN (SELECT group_id FROM group_sleepers)"
                " ORDER BY floor, g.id LIMIT ?",
                (limit, RETENTION_SLICE_GROUPS_MAX),
            ).fetchall()
            self._groups = [LaggingGroup(apply.connection, *row) for row in rows]
        self._by_topic: dict[str, list[LaggingGroup]] = {}
        self._sleepers: dict[int, LaggingGroup] = {}  # found by topic, as there may be thousands

    def count_deleted(self, batch: Batch, kept: Collection[int]) -> None:
        """Count the deletion of all events of a batch, except the revisions in `kept`."""
        if not (self._groups or self._apply.sleeper_patterns):
            return
        for revision, found in enumerate(summarize(batch.blob), batch.first_revision):
            if found is None or revision in kept:
                continue
            topic, key, addressee, _ = found
            if topic == KEY_CHANGED and self._apply.version >= KEY_HOOKS_EXCLUDED_SINCE:
                continue  # its hook gets the key again
            readers = self._by_topic.get(topic)
            if readers is None:
                is_addressed = topic in ADDRESSED  # for one group, whatever its pattern
                readers = [one for one in self._groups if is_addressed or one.matches(topic)]
                for pattern in () if is_addressed else self._apply.sleeper_patterns.matching(topic):
                    readers += self._find_sleepers("s.pattern", pattern)
                self._by_topic[topic] = readers
            for reader in (
                [*readers, *self._find_sleepers("name", addressee)] if addressee else readers
            ):
                if addressee in (None, reader.name) and reader.still_needs(revision, key or topic):
                    reader.lost += 1

    def store(self) -> None:
        """Add the counts to the stored totals."""
        counted = (*self._groups, *self._sleepers.values())
        self._apply.connection.executemany(
            _ADD_SQL,
            [(one.id, one.lost, self._apply.steady_ms) for one in counted if one.lost],
        )

    def _find_sleepers(self, column: str, value: str) -> list[LaggingGroup]:
        """Return the sleepers that are awake, and whose pattern or name (`column`) is `value`."""
        connection = self._apply.connection
        limit = min(RETENTION_SLICE_GROUPS_MAX, RETENTION_SLICE_SLEEPERS_MAX - len(self._sleepers))
        rows: list[Any] = connection.execute(
            "SELECT id, name, g.pattern FROM group_sleepers AS s JOIN consumer_groups AS g"
            f" ON id = group_id WHERE {column} = ? AND state > {ASLEEP} ORDER BY state, id LIMIT ?",
            (value, limit),
        ).fetchall()
        for row in rows:
            if row[0] not in self._sleepers:
                self._sleepers[row[0]] = LaggingGroup(connection, *row)
        return [self._sleepers[row[0]] for row in rows]


def count_lost_redelivery(apply: Apply, group_id: int) -> None:
    """Count an event that retention deleted while it waited for its next delivery."""
    if apply.version >= REDELIVERIES_COUNTED_SINCE:
        apply.connection.execute(_ADD_SQL, (group_id, 1, apply.steady_ms))


def record_start(apply: Apply, group_id: int, pattern: str, floor: int) -> None:
    """Record what retention removed before a group started at `floor`, which is not a loss."""
    if apply.version < STARTS_BEFORE_GAPS_SINCE:
        return
    if (gap := compacted(apply.connection, pattern, floor + 1)) is not None:
        query = "REPLACE INTO group_prior_gaps VALUES(?, ?)"
        apply.connection.execute(query, (group_id, gap.first_revision))


def record_kept(apply: Apply, groups: Iterable[str], trimmed_to: int) -> None:
    """Record that the cap has removed nothing that these groups need, up to a revision."""
    apply.connection.executemany(
        "INSERT INTO group_prior_gaps SELECT id, ?2 FROM consumer_groups WHERE name = ?1"
        " ON CONFLICT DO UPDATE SET intact_from = max(intact_from, ?2)",
        [(group, trimmed_to + 1) for group in groups],
    )


def dismiss(apply: Apply, group: Any) -> int | Rejection:
    """Apply `group.dismiss`, and return how many lost events were still reported."""
    if (row := load_group(apply.connection, group)) is None:
        return unknown_group(group)
    if reported := undismissed(apply.connection, row.id):
        query = "REPLACE INTO group_dismissals SELECT group_id, events FROM group_losses"
        apply.connection.execute(f"{query} WHERE group_id = ?", (row.id,))
    return reported


def undismissed(connection: apsw.Connection, group_id: int) -> int:
    """Return how many events a group has lost since an operator last dismissed its losses."""
    query = f"SELECT l.events - coalesce(d.events, 0) FROM {_WITH_DISMISSALS} WHERE group_id = ?"
    return int(connection.execute(query, (group_id,)).get or 0)


def expected_from(connection: apsw.Connection, group: str, revision: int) -> int:
    """Return the first revision from `revision` on at which a gap may be a loss of the group."""
    intact_from = connection.execute(
        "SELECT intact_from FROM consumer_groups JOIN group_prior_gaps ON group_id = id"
        " WHERE name = ? AND id NOT IN (SELECT group_id FROM group_losses)",
        (group,),
    ).get
    return max(revision, int(intact_from or 0))


def loss_of(connection: apsw.Connection, group_id: int) -> Loss | None:
    """Return the unread events that retention has deleted for a group, or None."""
    row = connection.execute(
        "SELECT events, steady_ms FROM group_losses WHERE group_id = ?", (group_id,)
    ).get
    return None if row is None else Loss._make(row)


def losers(connection: apsw.Connection, limit: int) -> list[str]:
    """Return the groups whose losses are not dismissed, the most recent first."""
    rows = connection.execute(
        f"SELECT name FROM {_WITH_DISMISSALS} CROSS JOIN consumer_groups ON id = group_id"
        " WHERE l.events > coalesce(d.events, 0) ORDER BY steady_ms DESC, name LIMIT ?",
        (limit,),
    )
    return [name for (name,) in rows]
