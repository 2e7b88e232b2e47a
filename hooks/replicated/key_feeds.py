"""The replicated state of hooks on keys (docs/adr/0082-hooks-on-keys.md).

Each group of such a hook has a *feed*: a prefix, and the position of a pass over its keys. Apply
addresses one KEY_CHANGED event to the group for each existing key and each change (`key_events`).

A key whose event has failed, or was removed unread, is *held*. Its row keeps the value that the
hook handled last, so the group's position can move on, and the key's other events are obsolete. The
next write, or else a timer, *resumes* the key with one event from that value to the current one.
"""

from collections.abc import Collection, Iterable
from typing import Any, Final, NamedTuple

import apsw
import msgpack

from hooks.configuration.definition import NODE_SEPARATOR, handler_of
from hooks.configuration.terms import Scope
from hooks.limits import (
    KEY_OUTAGE_FAILURES,
    KEY_OUTAGE_PAUSE_MS,
    KEY_RETRY_FIRST_MS,
    KEY_RETRY_MS_MAX,
    KEYS_COUNTED_MAX,
)
from pubsub import groups
from pubsub.apply import Apply
from pubsub.group_state import inheritance
from pubsub.group_state.group_tables import Group, load_group, load_partitions
from pubsub.group_state.heirs import heirs_of
from pubsub.log import Batch
from tremula.events.event import GROUP_KEY_CHANGED, Event
from tremula.events.key_changes import KEY_CHANGED, KeyChange, Reason
from tremula.groups.assignment import partition_of
from tremula.limits.events import INTEGER_MAX
from tremula.protocol import prefix_range

SINCE: Final = 13  # entry version
NOT_RESUMED: Final = INTEGER_MAX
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
"""
_FEEDS: Final = "SELECT name, f.* FROM key_feeds AS f CROSS JOIN consumer_groups ON id = group_id"
_EVENT_START: Final = msgpack.packb([GROUP_KEY_CHANGED, None, None, None])[:2]


class Feed(NamedTuple):
    """A row of `key_feeds`, after the name of its group."""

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

    def with_new_pass(self, revision: int) -> "Feed":
        """Return the feed at the start of a pass."""
        return self._replace(
            pass_number=self.pass_number + 1, pass_revision=revision, next_key=self.prefix, listed=0
        )

    def is_new_to_hook(self, key: str, revision: int) -> bool:
        """Return whether the first pass has yet to list the value that a key got at `revision`."""
        is_ahead = self.pass_number == 1 and self.next_key is not None and key >= self.next_key
        return is_ahead and revision <= self.pass_revision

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


def load_all(connection: apsw.Connection) -> list[Feed]:
    """Return the feeds of all groups, oldest first."""
    return [Feed(*row) for row in connection.execute(f"{_FEEDS} ORDER BY group_id")]


def find(connection: apsw.Connection, group: str) -> Feed | None:
    """Return the feed of a group, or None."""
    query = (
        "SELECT name, f.* FROM consumer_groups JOIN key_feeds AS f ON group_id = id WHERE name = ?"
    )
    row = connection.execute(query, (group,)).get
    return None if row is None else Feed(*row)


def store(connection: apsw.Connection, feed: Feed) -> None:
    """Insert or replace a feed."""
    connection.execute("REPLACE INTO key_feeds VALUES(?, ?, ?, ?, ?, ?, ?, ?, ?, ?)", feed[1:])


def find_held(connection: apsw.Connection, group_id: int, key: str) -> HeldKey | None:
    """Return the row of a key that is held or was resumed recently, or None."""
    query = "SELECT * FROM held_keys WHERE key = ? AND group_id = ?"
    row = connection.execute(query, (key, group_id)).get
    return None if row is None else HeldKey(*row)


def resumed_at(connection: apsw.Connection, group: str, key: str) -> int:
    """Return the revision before which a group's events for a key are obsolete. Hot path."""
    query = (
        "SELECT resumed_at FROM held_keys"
        " WHERE key = ? AND group_id = (SELECT id FROM consumer_groups WHERE name = ?)"
    )
    return int(connection.execute(query, (key, group)).get or 0)


def current_value(connection: apsw.Connection, key: str) -> tuple[int, bytes | None]:
    """Return a key's revision and value, or 0 and None. An expired key counts until its event."""
    row: Any = connection.execute("SELECT mod_revision, value FROM kv WHERE key = ?", (key,)).get
    return (0, None) if row is None else row


def keys_ahead_sql(feed: Feed) -> tuple[str, tuple[object, ...]]:
    """Return the condition for the rows of `kv` that a pass has not reached, and its bindings."""
    _, end = prefix_range(feed.prefix)
    return ("key >= ? AND key < ?", (feed.next_key, end)) if end else ("key >= ?", (feed.next_key,))


def is_round_finished(connection: apsw.Connection, feed: Feed) -> bool:
    """Return whether the hook has got through the events of its latest round."""
    floors = [partition.floor for partition in load_partitions(connection, feed.group_id)]
    ends = msgpack.unpackb(feed.round_ends)
    return all(floors[number % len(floors)] >= revision for number, revision in ends)


def describe(connection: apsw.Connection, group: str) -> dict[str, Any] | None:
    """Return the progress of a group's pass and its number of failing keys, or None."""
    if (feed := find(connection, group)) is None:
        return None
    remaining = 0
    if feed.next_key is not None:
        remaining = _count(connection, "kv", *keys_ahead_sql(feed))
    return {
        "pass_number": feed.pass_number,
        "is_listing": feed.next_key is not None,
        "listed": feed.listed,
        "remaining": remaining,
        "failing": count_failing(connection, feed),
    }


def count_failing(connection: apsw.Connection, feed: Feed) -> int:
    """Count the keys that are held, or whose retry the group's position has not passed yet."""
    floor = min(each.floor for each in load_partitions(connection, feed.group_id))
    condition = "group_id = ? AND resumed_at > ?"
    return _count(connection, "held_keys", condition, (feed.group_id, floor))


def _count(
    connection: apsw.Connection, table: str, condition: str, bindings: tuple[Any, ...]
) -> int:
    query = f"SELECT count(*) FROM (SELECT 1 FROM {table} WHERE {condition} LIMIT ?)"
    return int(connection.execute(query, (*bindings, KEYS_COUNTED_MAX)).get)


# Deploys


def follow_policy(apply: Apply, group_names: Iterable[str]) -> None:
    """Start, change or end the feeds of a handler's groups, as its active policy requires."""
    if apply.version < SINCE:
        return
    connection = apply.connection
    for name in group_names:
        group, feed = load_group(connection, name), find(connection, name)
        prefix = _declared_prefix(connection, name)
        if group is None or prefix == (feed and feed.prefix):
            continue
        if prefix is None:
            _end(connection, group.id)
        elif group.pattern == KEY_CHANGED and _is_in_use(connection, name):
            feed = feed or _inherit(apply, group) or Feed(name, group.id, prefix)
            if feed.prefix != prefix or not feed.pass_number:
                connection.execute("DELETE FROM held_keys WHERE group_id = ?", (group.id,))
                store(connection, feed._replace(prefix=prefix).with_new_pass(apply.revision))
            apply.fed_prefixes = tuple({*apply.fed_prefixes, prefix})


def _declared_prefix(connection: apsw.Connection, group: str) -> str | None:
    packed = connection.execute("SELECT policy FROM hooks WHERE name = ?", (handler_of(group),)).get
    prefix = None if packed is None else msgpack.unpackb(packed).get("keys")
    return prefix if isinstance(prefix, str) else None


def _is_in_use(connection: apsw.Connection, group: str) -> bool:
    query = "SELECT scope FROM hooks WHERE name = ? AND name NOT IN (SELECT old FROM hook_renames)"
    scope = connection.execute(query, (handler_of(group),)).get
    return scope is not None and (scope == Scope.NODE) == (NODE_SEPARATOR in group)


def _inherit(apply: Apply, group: Group) -> Feed | None:
    """Pass the feeds of a group's sources to all of their heirs, and return that of `group`."""
    connection = apply.connection
    for source in inheritance.sources(connection, group, pending_only=False):
        if (feed := find(connection, source.name)) is None:
            continue
        for name in heirs_of(connection, source.name):
            heir, own = load_group(connection, name), find(connection, name)
            assert heir is not None, "it was just listed"
            if own is None:
                store(connection, feed._replace(group_id=heir.id))
            elif feed.next_key is not None:  # one of several sources has not had all keys
                store(connection, own.with_new_pass(apply.revision))
            connection.execute(
                "INSERT OR IGNORE INTO held_keys SELECT key, ?, resumed_at, due_ms, failures,"
                " revision, reason, meta, old_revision, old_value FROM held_keys"
                " WHERE group_id = ? ORDER BY key",
                (heir.id, source.id),
            )
        _end(connection, source.id)
    return find(connection, group.name)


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
        _end(connection, group_id)
    return group_id is not None


def _end(connection: apsw.Connection, group_id: int) -> None:
    for table in ("key_feeds", "held_keys"):
        connection.execute(f"DELETE FROM {table} WHERE group_id = ?", (group_id,))


# Failures and losses


def hold_failed(apply: Apply, feed: Feed, revisions: Collection[int]) -> None:
    """Hold the keys of the events for which a hook has failed."""
    for event in filter(None, map(apply.event_at, sorted(revisions))):
        if event.topic == KEY_CHANGED:
            _hold(apply, feed.group_id, event)
    apply.connection.execute(
        "UPDATE key_feeds SET round_failures = round_failures + ? WHERE group_id = ?",
        (len(revisions), feed.group_id),
    )


def uncount(apply: Apply, feed: Feed, skipped: int, dead: int) -> None:
    """Take failed events out of their group's totals, because their keys are retried."""
    apply.connection.execute(
        "UPDATE consumer_groups SET completed = max(0, completed - ?), dead = dead - ?"
        " WHERE id = ?",
        (skipped, dead, feed.group_id),
    )


def hold_unread(apply: Apply, batch: Batch, kept: Collection[int]) -> None:
    """Hold the keys of the events that retention removes before their hook has finished them."""
    if apply.version < SINCE or _EVENT_START not in batch.blob:
        return
    connection = apply.connection
    readers: dict[str, list[tuple[Feed, list[int]]]] = {}
    for event in batch.events(batch.first_revision, batch.count):
        if event.topic != KEY_CHANGED or event.revision in kept:
            continue
        key, addressee = str(event.key), event.data[0]
        if addressee not in readers:
            readers[addressee] = _readers(connection, addressee)
        for feed, floors in readers[addressee]:
            is_passed = event.revision <= floors[partition_of(key, len(floors))]
            if not (is_passed or groups.is_completed(connection, feed.group, key, event.revision)):
                _hold(apply, feed.group_id, event)


def _readers(connection: apsw.Connection, addressee: str) -> list[tuple[Feed, list[int]]]:
    """Return the feeds that get the events for a group, each with the floors of its partitions."""
    feeds = (find(connection, name) for name in (addressee, *heirs_of(connection, addressee)))
    return [
        (feed, [each.floor for each in load_partitions(connection, feed.group_id)])
        for feed in filter(None, feeds)
    ]


def _hold(apply: Apply, group_id: int, event: Event) -> None:
    connection, key, change = apply.connection, str(event.key), KeyChange.of(event.data)
    held = find_held(connection, group_id, key)
    if held is not None and event.revision < held.resumed_at:
        return  # an earlier event has the value that the hook handled last
    stored = connection.execute("SELECT mod_revision FROM kv WHERE key = ?", (key,)).get
    is_current = stored == (None if change.is_removal else change.revision)
    delay_ms = min(KEY_RETRY_FIRST_MS << min(change.failures, 16), KEY_RETRY_MS_MAX)
    held = HeldKey(
        key=key,
        group_id=group_id,
        resumed_at=NOT_RESUMED,
        due_ms=apply.elapsed_ms + (delay_ms if is_current else 0),
        failures=change.failures + 1,
        revision=change.revision,
        reason=change.reason,
        meta=msgpack.packb(apply.meta_at(event.revision)),
        old_revision=change.old_revision,
        old_value=change.old_value,
    )
    connection.execute("REPLACE INTO held_keys VALUES(?, ?, ?, ?, ?, ?, ?, ?, ?, ?)", held)
