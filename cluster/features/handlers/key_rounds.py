"""Send hooks on keys their existing keys and their retries, in bounded rounds.

The leader proposes a round when the hook has finished the previous one. So a pass goes at the
hook's pace, and a new change never waits for more than one round.
"""

from __future__ import annotations

from typing import Any

import apsw
import msgpack

from cluster.core.machine import key_events
from cluster.core.machine.apply_context import ApplyContext
from hooks.limits import (
    KEY_PASS_BUSY_RATE,
    KEY_RETRY_MS_MAX,
    KEY_ROUND_BYTES_MAX,
    KEY_ROUND_KEYS_MAX,
)
from hooks.replicated import handler_groups, key_feeds, registrations
from hooks.replicated.key_feeds import NOT_RESUMED, Feed, HeldKey
from pubsub import log
from pubsub.group_state.group_tables import load_partitions
from tremula.events.key_changes import KeyChange
from tremula.groups.assignment import partition_of
from tremula.limits.events import PARTITIONS_MAX
from tremula.values.arguments import malformed
from tremula.values.rejection import Rejection


class _Round:
    """The events that one operation emits for one feed."""

    def __init__(self, apply: ApplyContext, feed: Feed) -> None:
        self._apply = apply
        self._feed = feed
        self._ends: dict[int, int] = {}
        self._size = 0
        self._bytes = 0

    def run(self) -> int:
        """Emit the events, store the feed, and return their number."""
        self._retry_held_keys()
        feed = self._feed if self._feed.next_key is None else self._list_keys()
        feed = feed._replace(
            round_ends=msgpack.packb(sorted(self._ends.items())),
            round_failures=0,
            round_size=self._size,
            round_ms=self._apply.elapsed_ms,
        )
        key_feeds.store(self._apply.connection, feed)
        return self._size

    def _retry_held_keys(self) -> None:
        """Use at most half of the round, so that bad values cannot stop a pass."""
        apply, feed = self._apply, self._feed
        keys = apply.execute(
            "SELECT key FROM held_keys WHERE group_id = ? AND resumed_at = ? AND due_ms <= ?"
            " ORDER BY due_ms, key LIMIT ?",
            (feed.group_id, NOT_RESUMED, apply.elapsed_ms, (KEY_ROUND_KEYS_MAX + 1) // 2),
        ).fetchall()
        for (key,) in keys:
            if 2 * self._bytes >= KEY_ROUND_BYTES_MAX:
                return
            held = key_feeds.find_held(apply.connection, feed.group_id, key)
            assert held is not None, "its row was just read"
            change = self._current_change(held)
            # A retry keeps the hop count of its change, or a loop would start over with it.
            is_newer = change.revision != held.revision
            meta = (is_newer and apply.meta_at(change.revision)) or msgpack.unpackb(held.meta)
            key_events.resume(apply, feed, held, change, meta)
            self._count(key, len(change.value or b"") + len(held.old_value or b""))

    def _current_change(self, held: HeldKey) -> KeyChange:
        revision, value = key_feeds.current_value(self._apply.connection, held.key)
        failed = KeyChange("", held.revision, held.reason, value, 0, None, 0)
        if revision == (0 if failed.is_removal else held.revision):
            return failed
        if value is None:  # nothing records when it was removed, or how
            return failed._replace(revision=self._apply.revision + 1, reason="deleted")
        return failed._replace(revision=revision, reason="written")

    def _list_keys(self) -> Feed:
        """Continue the pass. A key that has changed since its start has had its event."""
        apply, feed = self._apply, self._feed
        condition, bindings = key_feeds.keys_ahead_sql(feed)
        rows = apply.connection.execute(
            f"SELECT key, mod_revision, iif(mod_revision <= ?, value, NULL) FROM kv"
            f" WHERE {condition} ORDER BY key",
            (feed.pass_revision, *bindings),
        )
        listed, next_key = feed.listed, None
        for scanned, (key, revision, value) in enumerate(rows, self._size):
            if scanned >= KEY_ROUND_KEYS_MAX or self._bytes >= KEY_ROUND_BYTES_MAX:
                next_key = key
                rows.close()
                break
            listed += 1
            if value is not None:
                change = KeyChange("", revision, "existing", value, 0, None, 0)
                key_events.emit(apply, feed, key, change, apply.meta)
                self._count(key, len(value))
        return feed._replace(listed=listed, next_key=next_key)

    def _count(self, key: str, size_bytes: int) -> None:
        self._ends[partition_of(key, PARTITIONS_MAX)] = self._apply.revision
        self._size += 1
        self._bytes += size_bytes


def next_due(connection: apsw.Connection) -> int | None:
    """Return when `hook.feed` has work next, on the elapsed clock, or None."""
    feeds = key_feeds.load_all(connection)
    if key_feeds.find_orphan(connection) is not None:
        return 0
    if any(_recovered_rows(connection, feed, 1) for feed in feeds):
        return 0
    times = (_round_due_ms(connection, feed) for feed in feeds)
    return min((each for each in times if each is not None), default=None)


def feed_hooks(apply: ApplyContext, elapsed_ms: Any) -> int:
    """Apply `hook.feed`: run the round that is due first, and return the number of its events."""
    connection = apply.connection
    if key_feeds.end_orphan(connection):
        return 0
    due: list[tuple[int, Feed]] = []
    deletions_left = 2 * KEY_ROUND_KEYS_MAX
    for feed in key_feeds.load_all(connection):
        recovered = _recovered_rows(connection, feed, deletions_left)
        connection.executemany("DELETE FROM held_keys WHERE key = ? AND group_id = ?", recovered)
        deletions_left -= len(recovered)
        due_ms = _round_due_ms(connection, feed)
        if due_ms is not None and due_ms <= apply.elapsed_ms:
            due.append((due_ms, feed))
    return _run_round(apply, min(due)[1]) if due else 0


def _run_round(apply: ApplyContext, feed: Feed) -> int:
    """Run a round at the cost of the hook's owner, or postpone it if that has no quota left."""
    account, first_event = key_events.account_of(apply, feed), len(apply.packed_events)
    if account is not None and account.refusal(1):
        message = "the first pass and the retries of a hook wait: its owner's quota is used up"
        apply.warn(message, group=feed.group, owner=account.principal)
        later_ms = apply.elapsed_ms + KEY_RETRY_MS_MAX
        key_feeds.store(apply.connection, feed._replace(round_ms=later_ms))
        return 0
    size = _Round(apply, feed).run()
    key_events.charge(apply, account, first_event)
    return size


def resync(apply: ApplyContext, handler: Any) -> bool | Rejection:
    """Apply `hook.resync`: begin another pass over all keys of a hook."""
    if not isinstance(handler, str):
        return malformed("handler: expected a string")
    connection = apply.connection
    if registrations.find(connection, handler) is None:
        return Rejection("unknown_handler", f'there is no handler "{handler}"')
    names = handler_groups.of_handler(connection, handler)
    feeds = [feed for name in names if (feed := key_feeds.find(connection, name))]
    if not feeds:
        return malformed(f'handler: "{handler}" is not a hook on keys, or has not started yet')
    for feed in feeds:
        key_feeds.store(connection, feed.with_new_pass(apply.revision))
    apply.wakeups.leader_work += 1
    return True


def _round_due_ms(connection: apsw.Connection, feed: Feed) -> int | None:
    due_ms: int | None = 0
    if feed.next_key is None:
        query = "SELECT min(due_ms) FROM held_keys WHERE group_id = ? AND resumed_at = ?"
        due_ms = connection.execute(query, (feed.group_id, NOT_RESUMED)).get
    if due_ms is None or not key_feeds.is_round_finished(connection, feed):
        return None
    return max(due_ms, feed.next_round_ms, feed.round_ms + _yield_ms(connection, feed))


def _yield_ms(connection: apsw.Connection, feed: Feed) -> int:
    """Return the least duration of a round. It is 0 unless much was written meanwhile."""
    end = max((revision for _, revision in msgpack.unpackb(feed.round_ends)), default=0)
    is_busy = log.last_revision(connection) - end > feed.round_size // 4
    return 1000 * feed.round_size // KEY_PASS_BUSY_RATE if is_busy else 0


def _recovered_rows(connection: apsw.Connection, feed: Feed, limit: int) -> list[Any]:
    """Return the resumed keys whose obsolete events the hook can no longer read."""
    query = (
        "SELECT key, group_id FROM held_keys WHERE group_id = ? AND resumed_at <= ?"
        " ORDER BY resumed_at, due_ms, key LIMIT ?"
    )
    if not connection.execute(query, (feed.group_id, NOT_RESUMED - 1, 1)).get:
        return []
    floor = min(partition.floor for partition in load_partitions(connection, feed.group_id))
    return connection.execute(query, (feed.group_id, floor, limit)).fetchall()
