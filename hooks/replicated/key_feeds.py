"""The tables of hooks on keys (docs/adr/0082-hooks-on-keys.md).

A *hook on keys* is a handler that follows the keys below a prefix instead of a topic. The state
machine sends its consumer group one KEY_CHANGED event for each existing key, and then one for each
change (`key_events`).

- A *feed* is the state of one such group: its prefix and its progress.
- A *pass* goes through the existing keys in order, and *lists* them: it emits their events. It
  works in *rounds*, each of which waits until the hook has handled the previous one.
- In a *clean start*, the hook begins a pass from scratch, and gets no earlier value as `change.old`
  (`key_passes`). A *resync* is a pass that an operator requests.
- A key whose event has failed is *held* in a table and retried from there, so that it does not
  block the log (`failing_keys`).
"""

from typing import Any, Final, NamedTuple

import apsw
import msgpack

from hooks.limits import (
    KEY_OUTAGE_FAILURES,
    KEY_OUTAGE_PAUSE_MS,
    KEYS_COUNTED_MAX,
)
from pubsub.group_state import inheritance
from pubsub.group_state.group_tables import load_group, load_partitions
from tremula.events.key_changes import KeyChange, Reason
from tremula.limits.events import INTEGER_MAX
from tremula.protocol import prefix_range

SINCE: Final = 13  # entry version
EXACT_SINCE: Final = 14  # the entry version that added clean starts and retries without events
FORCE_SINCE: Final = 17  # from which a resync that would count keys twice needs `force`
RESYNC_REPORTS_SINCE: Final = 15  # the entry version that reports a resync without `on_reset`
NOT_RESUMED: Final = INTEGER_MAX  # the `resumed_at` of a key that is still held
RESET_KEY: Final = ""  # no key is empty, so a pending `on_reset` is held under this one
SCHEMA: Final = """
CREATE TABLE IF NOT EXISTS key_feeds(
    group_id INTEGER PRIMARY KEY,    -- the group may have been deleted
    prefix TEXT NOT NULL,
    pass_number INTEGER NOT NULL,    -- from 1
    pass_revision INTEGER NOT NULL,  -- the pass lists the keys that have not changed since
    next_key TEXT,                   -- where the pass continues; NULL at its end
    listed INTEGER NOT NULL,         -- keys that the pass has listed
    round_ends BLOB NOT NULL,        -- msgpack [[partition, last event of the latest round], ...]
    round_failures INTEGER NOT NULL, -- failures since that round began
    round_size INTEGER NOT NULL,
    round_ms INTEGER NOT NULL        -- no round begins before this, on the elapsed clock
) STRICT;
CREATE TABLE IF NOT EXISTS held_keys(
    key TEXT NOT NULL,
    group_id INTEGER NOT NULL,
    resumed_at INTEGER NOT NULL,     -- the key's events before this revision are obsolete
    due_ms INTEGER NOT NULL,         -- on the elapsed clock
    failures INTEGER NOT NULL,
    revision INTEGER NOT NULL,       -- these five are from the change that was not handled
    reason TEXT NOT NULL,
    meta BLOB NOT NULL,              -- msgpack
    old_revision INTEGER NOT NULL,
    old_value BLOB,
    UNIQUE(key, group_id)
) STRICT;
CREATE INDEX IF NOT EXISTS held_keys_in_order ON held_keys(group_id, resumed_at, due_ms, key);
CREATE TABLE IF NOT EXISTS key_feed_details(
    group_id INTEGER PRIMARY KEY,    -- extends key_feeds from EXACT_SINCE on; see `Feed`
    checked_revision INTEGER NOT NULL,
    clean_revision INTEGER NOT NULL,
    fence_token INTEGER,
    has_reset INTEGER NOT NULL,
    is_resetting INTEGER NOT NULL,
    is_over_quota INTEGER NOT NULL,
    reads_old INTEGER NOT NULL,
    needs_resync TEXT,
    filter TEXT,
    sources BLOB NOT NULL
) STRICT;
CREATE TABLE IF NOT EXISTS key_retries(
    key TEXT NOT NULL,               -- extends held_keys from EXACT_SINCE on
    group_id INTEGER NOT NULL,
    event INTEGER NOT NULL,          -- the revision of the failed event, which its retries keep
    slot INTEGER NOT NULL,           -- determines the partition
    error TEXT NOT NULL,             -- empty if the hook has not failed
    priority INTEGER,                -- the lowest runs first; NULL unless the retry is offered
    offered_ms INTEGER,
    next_event INTEGER,              -- the first event of the key since the offer
    UNIQUE(key, group_id),
    UNIQUE(group_id, event)
) STRICT;
CREATE INDEX IF NOT EXISTS offered_key_retries
    ON key_retries(group_id, priority, offered_ms, event, slot) WHERE priority NOT NULL;
"""
_FEEDS: Final = "SELECT name, f.*, d.* FROM {} LEFT JOIN key_feed_details AS d ON d.group_id = id"
_ALL: Final = _FEEDS.format("key_feeds AS f CROSS JOIN consumer_groups ON id = f.group_id")
_BY_NAME: Final = _FEEDS.format("consumer_groups JOIN key_feeds AS f ON f.group_id = id")


class Feed(NamedTuple):
    """The name of a group, and its rows in `key_feeds` and `key_feed_details`."""

    group: str
    group_id: int
    prefix: str
    pass_number: int = 0
    pass_revision: int = 0
    next_key: str | None = None
    listed: int = 0
    round_ends: bytes = msgpack.packb([])
    round_failures: int = 0
    round_size: int = 0
    round_ms: int = 0
    checked_revision: int | None = None  # of the last resync or dismissal; None before EXACT_SINCE
    clean_revision: int = 0  # of the last clean start: the hook knows no value from before
    fence_token: int | None = None  # a clean start waits for the owners with a token up to this
    has_reset: bool = False  # the hook has `on_reset`
    is_resetting: bool = False  # nothing else runs until that has committed
    is_over_quota: bool = False  # the pass waits for its owner's quota
    reads_old: bool = False  # an attempt has read `change.old`
    needs_resync: str | None = None  # why its results may be wrong, apart from a restore
    filter: str | None = None
    sources: bytes = msgpack.packb({})  # the groups that had this feed, and until which revision

    @property
    def is_exact(self) -> bool:
        """Whether the cluster has reached EXACT_SINCE."""
        return self.checked_revision is not None

    @property
    def lacks_reset(self) -> bool:
        """Whether a resync would add every key to the hook's results again."""
        return self.reads_old and not self.has_reset

    @property
    def round_end(self) -> int:
        """The last event of the latest round."""
        return max((revision for _, revision in msgpack.unpackb(self.round_ends)), default=0)

    def with_new_pass(self, revision: int) -> Feed:
        """Return the feed at the start of a pass."""
        return self._replace(
            pass_number=self.pass_number + 1, pass_revision=revision, next_key=self.prefix, listed=0
        )

    def is_new_to_hook(self, key: str, revision: int) -> bool:
        """Return whether a clean pass has yet to list the value that a key got at `revision`."""
        is_clean = self.pass_number == 1 or self.clean_revision == self.pass_revision
        is_ahead = is_clean and self.next_key is not None and key >= self.next_key
        return is_ahead and revision <= self.pass_revision

    def drops(self, revision: int, change: KeyChange) -> bool:
        """Return whether a clean start has replaced an event. A pass cannot replace a removal."""
        return revision <= self.clean_revision and not change.is_removal

    @property
    def next_round_ms(self) -> int:
        """The earliest start of the next round. A large one that has failed means an outage."""
        is_outage = self.round_failures >= self.round_size >= KEY_OUTAGE_FAILURES
        return self.round_ms + (KEY_OUTAGE_PAUSE_MS if is_outage else 0)


class HeldKey(NamedTuple):
    """A row of `held_keys`."""

    key: str
    group_id: int
    resumed_at: int
    due_ms: int
    failures: int
    revision: int
    reason: Reason
    meta: bytes
    old_revision: int
    old_value: bytes | None

    @property
    def has_recovered(self) -> bool:
        """Whether the row remains only to mark the key's earlier events as obsolete."""
        return self.resumed_at != NOT_RESUMED and not self.failures

    def to_change(self, group: str, value: bytes | None) -> KeyChange:
        """Return the change that was not handled."""
        old = self.old_revision, self.old_value
        return KeyChange(group, self.revision, self.reason, value, *old, self.failures)


_DETAILS_AT: Final = Feed._fields.index("checked_revision")  # the first of key_feed_details


def _to_feed(row: Any) -> Feed:
    details_id, *details = row[_DETAILS_AT:]
    if details_id is None:  # before EXACT_SINCE
        return Feed(*row[:_DETAILS_AT])
    return Feed(*row[:_DETAILS_AT], *details)


def load_all(connection: apsw.Connection) -> list[Feed]:
    """Return the feeds of all groups, oldest first."""
    return [*map(_to_feed, connection.execute(f"{_ALL} ORDER BY f.group_id"))]


def find(connection: apsw.Connection, group: str) -> Feed | None:
    """Return the feed of a group, or None."""
    row = connection.execute(f"{_BY_NAME} WHERE name = ?", (group,)).get
    return None if row is None else _to_feed(row)


def store(connection: apsw.Connection, feed: Feed) -> None:
    """Insert or replace a feed."""
    rows: dict[str, tuple[Any, ...]] = {"key_feeds": feed[1:_DETAILS_AT]}
    if feed.is_exact:
        rows["key_feed_details"] = (feed.group_id, *feed[_DETAILS_AT:])
    for table, row in rows.items():
        connection.execute(f"REPLACE INTO {table} VALUES({', '.join('?' * len(row))})", row)


def addressees(connection: apsw.Connection, feed: Feed) -> dict[str, int]:
    """Return the groups whose events belong to a feed, each with the last such revision."""
    former: dict[str, int] = msgpack.unpackb(feed.sources)
    if not feed.is_exact and (group := load_group(connection, feed.group)):
        sources = inheritance.sources(connection, group, pending_only=False)
        former = {each.name: INTEGER_MAX for each in sources}
    return former | {feed.group: INTEGER_MAX}


def has_held(connection: apsw.Connection, group_id: int) -> bool:
    """Return whether `find_held` may find any key of a group."""
    query = "SELECT 1 FROM held_keys WHERE group_id = ? LIMIT 1"
    return bool(connection.execute(query, (group_id,)).get)


def find_held(connection: apsw.Connection, group_id: int, key: str) -> HeldKey | None:
    """Return the row of a key that is held or was resumed recently, or None."""
    query = "SELECT * FROM held_keys WHERE key = ? AND group_id = ?"
    row = connection.execute(query, (key, group_id)).get
    return None if row is None else HeldKey(*row)


def resumed_at(connection: apsw.Connection, group_id: int, key: str) -> int:
    """Return the revision before which a group's events for a key are obsolete. Hot path."""
    query = "SELECT resumed_at FROM held_keys WHERE key = ? AND group_id = ?"
    return int(connection.execute(query, (key, group_id)).get or 0)


def current_revision(connection: apsw.Connection, key: str) -> int:
    """Like `current_value`, without reading the value."""
    return int(connection.execute("SELECT mod_revision FROM kv WHERE key = ?", (key,)).get or 0)


def current_value(connection: apsw.Connection, key: str) -> tuple[int, bytes | None]:
    """Return a key's revision and value, or 0 and None. An expired key counts until its event."""
    row: Any = connection.execute("SELECT mod_revision, value FROM kv WHERE key = ?", (key,)).get
    return (0, None) if row is None else row


def keys_ahead_sql(feed: Feed) -> tuple[str, tuple[str | None, ...]]:
    """Return the condition for the rows of `kv` that a pass has not reached, and its bindings."""
    _, end = prefix_range(feed.prefix)
    return ("key >= ? AND key < ?", (feed.next_key, end)) if end else ("key >= ?", (feed.next_key,))


def is_round_finished(connection: apsw.Connection, feed: Feed) -> bool:
    """Return whether the hook has got through its latest round, except for keys that wait."""
    floors = [partition.floor for partition in load_partitions(connection, feed.group_id)]
    marks = inheritance.inherited(connection, feed.group).floors if feed.is_exact else floors
    return all(
        max(floors[slot % len(floors)], marks[slot % len(marks)]) >= revision
        for slot, revision in msgpack.unpackb(feed.round_ends)
    )


def count_remaining(connection: apsw.Connection, feed: Feed) -> int:
    """Count the keys that a pass has not reached."""
    return 0 if feed.next_key is None else count_rows(connection, "kv", *keys_ahead_sql(feed))


def count_rows(
    connection: apsw.Connection, table: str, condition: str, bindings: tuple[Any, ...]
) -> int:
    """Count up to KEYS_COUNTED_MAX."""
    query = f"SELECT count(*) FROM (SELECT 1 FROM {table} WHERE {condition} LIMIT ?)"
    return int(connection.execute(query, (*bindings, KEYS_COUNTED_MAX)).get)


def find_orphan(connection: apsw.Connection) -> int | None:
    """Return the id of a deleted group that still has a feed, or None."""
    query = (
        "SELECT min(group_id) FROM key_feeds"
        " WHERE NOT EXISTS (SELECT 1 FROM consumer_groups WHERE id = group_id)"
    )
    found: int | None = connection.execute(query).get
    return found


def end_orphan(connection: apsw.Connection) -> bool:
    """Delete the feed of one deleted group. Return whether there was one."""
    if (group_id := find_orphan(connection)) is not None:
        delete(connection, group_id)
    return group_id is not None


def delete(connection: apsw.Connection, group_id: int) -> None:
    """Delete a group's feed with its held keys."""
    for table in ("key_feeds", "key_feed_details", "held_keys", "key_retries"):
        connection.execute(f"DELETE FROM {table} WHERE group_id = ?", (group_id,))
