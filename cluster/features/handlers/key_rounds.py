"""The operations that send hooks on keys their existing keys and their retries.

A *hook on keys* gets every key below a prefix, and then each change. Its *feed* is the row that has
its progress (hooks/replicated/key_feeds.py). The leader's timer proposes `hook.feed` whenever
`next_due` finds one of these steps:

- A *round* emits events for the next keys of a *pass*, which is one scan over all existing keys. It
  begins when the hook has finished the previous round. So a pass runs at the hook's pace, and a new
  change never waits for more than one round.
- A retry of *held* keys, which are those that the hook has failed to handle. An unchanged key is
  *offered* to the hook again without a new event, and a changed one is *resumed* with an event.
- Taking the partitions from their current owners (`fence`) before the hook starts over.

Retries wait only for their backoff. Before entry version 14 (`feed.is_exact` is false), they are a
part of the rounds.
"""

from collections.abc import Callable, Iterator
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
from hooks.replicated import failing_keys, handler_groups, key_feeds, key_passes, registrations
from hooks.replicated.key_feeds import NOT_RESUMED, RESET_KEY, Feed, HeldKey
from pubsub import log
from pubsub.group_state.group_tables import load_partitions, record_change
from tremula.events.key_changes import KeyChange
from tremula.groups.assignment import partition_of
from tremula.limits.events import PARTITIONS_MAX
from tremula.values.arguments import malformed
from tremula.values.rejection import Rejection

_Step = Callable[[ApplyContext, Feed], int | None]
"""Returns the number of events that it has emitted, if any."""


class _Round:
    """The events that one operation emits for one feed."""

    def __init__(self, apply: ApplyContext, feed: Feed) -> None:
        self._apply = apply
        self._feed = feed
        # The revision of the round's last event in each partition, to see when the round is
        # finished.
        self._ends: dict[int, int] = {}
        self._size = 0
        self._bytes = 0

    def run(self) -> int:
        """Emit the events, store the feed, and return their number."""
        if not self._feed.is_exact:
            self.retry_held_keys()
        feed = self._feed if self._feed.next_key is None else self._list_keys()
        feed = feed._replace(
            round_ends=msgpack.packb(sorted(self._ends.items())),
            round_failures=0,
            is_over_quota=False,
            round_size=self._size,
            round_ms=self._apply.elapsed_ms,
        )
        key_feeds.store(self._apply.connection, feed)
        return self._size

    def retry_held_keys(self) -> int:
        """Retry the keys that are due, up to half of a round. Return the number of events."""
        apply, feed = self._apply, self._feed
        keys = apply.execute(
            f"SELECT key FROM {_held_sql(feed)} AND due_ms <= ? ORDER BY due_ms, key LIMIT ?",
            (feed.group_id, apply.elapsed_ms, (KEY_ROUND_KEYS_MAX + 1) // 2),
        ).fetchall()
        for (key,) in keys:
            if 2 * self._bytes >= KEY_ROUND_BYTES_MAX:
                break
            held = key_feeds.find_held(apply.connection, feed.group_id, key)
            assert held is not None, "its row was just read"
            if feed.is_exact and self._retry_without_event(held):
                self._bytes += len(held.old_value or b"")
                continue
            change = self._current_change(held)
            # A retry keeps the hop count of its change, or a loop would start over with it.
            is_newer = change.revision != held.revision
            meta = (is_newer and apply.meta_at(change.revision)) or msgpack.unpackb(held.meta)
            key_events.resume(apply, feed, held, change, meta)
            self._count(key, len(change.value or b"") + len(held.old_value or b""))
        return self._size

    def _retry_without_event(self, held: HeldKey) -> bool:
        """Try to retry or release a held key without a new event. Return whether that worked."""
        apply, feed, key = self._apply, self._feed, held.key
        revision = key_feeds.current_revision(apply.connection, key)
        if revision and (not key.startswith(feed.prefix) or feed.is_new_to_hook(key, revision)):
            failing_keys.recover(apply, held)  # it failed before a clean start
            return True
        is_current = held.to_change(feed.group, None).is_current(revision)
        return is_current and failing_keys.offer(apply, held)

    def _current_change(self, held: HeldKey) -> KeyChange:
        """Return the failed change of a held key, updated if the key has changed since."""
        revision, value = key_feeds.current_value(self._apply.connection, held.key)
        failed = held.to_change("", value)
        if failed.is_current(revision):
            return failed
        if value is None:  # nothing records when it was removed, or how
            return failed._replace(revision=self._apply.revision + 1, reason="deleted")
        return failed._replace(revision=revision, reason="written")

    def _list_keys(self) -> Feed:
        """Emit an event for each of the next keys of the pass, and return the advanced feed.

        A key that was written after the pass began is skipped: that write had its own event.
        """
        apply, feed = self._apply, self._feed
        condition, bindings = key_feeds.keys_ahead_sql(feed)
        rows = apply.connection.execute(
            f"SELECT key, mod_revision, iif(mod_revision <= ?, value, NULL) FROM kv"
            f" WHERE {condition} ORDER BY key",
            (feed.pass_revision, *bindings),
        )
        listed, next_key = feed.listed, None
        may_be_held = feed.is_exact and key_feeds.has_held(apply.connection, feed.group_id)
        send = key_events.send if may_be_held else key_events.emit
        for scanned, (key, revision, value) in enumerate(rows, self._size):
            if scanned >= KEY_ROUND_KEYS_MAX or self._bytes >= KEY_ROUND_BYTES_MAX:
                next_key = key
                rows.close()
                break
            listed += 1
            if value is not None:
                change = KeyChange(
                    group="",
                    revision=revision,
                    reason="existing",
                    value=value,
                    old_revision=0,
                    old_value=None,
                    failures=0,
                )
                send(apply, feed, key, change, apply.meta)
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
    return min((due_ms for feed in feeds for due_ms, _ in _steps(connection, feed)), default=None)


def feed_hooks(apply: ApplyContext, elapsed_ms: Any) -> int:
    """Apply `hook.feed`: take the step that is due first, and return the number of its events."""
    connection = apply.connection
    if key_feeds.end_orphan(connection):
        return 0
    due: list[tuple[int, Feed, _Step]] = []
    deletions_left = 2 * KEY_ROUND_KEYS_MAX
    for feed in key_feeds.load_all(connection):
        recovered = _recovered_rows(connection, feed, deletions_left)
        failing_keys.delete(connection, recovered)
        deletions_left -= len(recovered)
        steps = _steps(connection, feed)
        due += [(due_ms, feed, step) for due_ms, step in steps if due_ms <= apply.elapsed_ms]
    if not due:
        return 0
    _, feed, step = min(due, key=lambda each: (each[0], each[1].group))
    return step(apply, feed) or 0


def _steps(connection: apsw.Connection, feed: Feed) -> Iterator[tuple[int, _Step]]:
    """Yield what a feed can do next, and from when."""
    if feed.fence_token is not None:
        if key_passes.must_fence(connection, feed):
            yield 0, key_passes.fence
        return
    query = f"SELECT min(due_ms) FROM {_held_sql(feed)} AND due_ms < {failing_keys.OFFERED}"
    retry_ms: int | None = connection.execute(query, (feed.group_id,)).get
    if feed.is_exact and retry_ms is not None:
        yield retry_ms, _run_retries
    round_ms = None if feed.is_exact else retry_ms
    if feed.next_key is not None and not feed.is_resetting:
        round_ms = 0
    if round_ms is not None and key_feeds.is_round_finished(connection, feed):
        paced_ms = feed.round_ms + _least_round_ms(connection, feed)
        yield max(round_ms, feed.next_round_ms, paced_ms), _run_round


def _held_sql(feed: Feed) -> str:
    """Return the table and the condition for a group's keys that may be retried."""
    keys = f"key = '{RESET_KEY}'" if feed.is_resetting else f"resumed_at = {NOT_RESUMED}"
    return f"held_keys WHERE group_id = ? AND {keys}"


def _run_retries(apply: ApplyContext, feed: Feed) -> int:
    first_event = len(apply.packed_events)
    size = _Round(apply, feed).retry_held_keys()
    key_events.charge(apply, key_events.account_of(apply, feed), first_event)
    record_change(apply, feed.group)  # its members then look for offers
    return size


def _run_round(apply: ApplyContext, feed: Feed) -> int:
    """Run a round at the cost of the hook's owner, or postpone it if that has no quota left."""
    account, first_event = key_events.account_of(apply, feed), len(apply.packed_events)
    if account is not None and account.refusal(1):
        message = "the pass of a hook on keys waits: its owner's quota is used up"
        apply.warn(message, group=feed.group, owner=account.principal)
        later_ms = apply.elapsed_ms + KEY_RETRY_MS_MAX
        key_feeds.store(apply.connection, feed._replace(round_ms=later_ms, is_over_quota=True))
        return 0
    size = _Round(apply, feed).run()
    key_events.charge(apply, account, first_event)
    return size


def resync(apply: ApplyContext, handler: Any, force: Any = None) -> bool | Rejection:
    """Apply `hook.resync`: begin another pass over all keys of a hook."""
    feeds = _feeds_of(apply.connection, handler)
    if isinstance(feeds, Rejection):
        return feeds
    doubles = any(feed.reads_old and not feed.has_reset for feed in feeds)
    if doubles and force is not True and apply.version >= key_feeds.FORCE_SINCE:
        keys = key_feeds.count_remaining(apply.connection, feeds[0].with_new_pass(apply.revision))
        detail = (
            f'"{handler}" reads previous values and has no on_reset, so it would count {keys:,}'
            " keys twice: add on_reset, or clear its results and use force"
        )
        return Rejection("needs_force", detail)
    account = key_events.account_of(apply, feeds[0]) if feeds[0].has_reset else None
    if account is not None and account.refusal(1):  # the results would stay empty
        return Rejection(
            "limit_exceeded", "the daily quota of the hook's owner is used up: raise it"
        )
    for feed in feeds:
        key_passes.restart(apply, feed)
    return True


def dismiss(apply: ApplyContext, handler: Any) -> bool | Rejection:
    """Apply `hook.dismiss`, and return whether the hook was reported."""
    feeds = _feeds_of(apply.connection, handler)
    if isinstance(feeds, Rejection):
        return feeds
    reported = [feed for feed in feeds if key_passes.resync_reason(apply.connection, feed)]
    for feed in reported:
        cleared = feed._replace(needs_resync=None, checked_revision=apply.revision)
        key_feeds.store(apply.connection, cleared)
        record_change(apply, feed.group)  # a reset may have waited for this
    return bool(reported)


def _feeds_of(connection: apsw.Connection, handler: Any) -> list[Feed] | Rejection:
    if not isinstance(handler, str):
        return malformed("handler: expected a string")
    if registrations.find(connection, handler) is None:
        return Rejection("unknown_handler", f'there is no handler "{handler}"')
    names = handler_groups.of_handler(connection, handler)
    feeds = [feed for name in names if (feed := key_feeds.find(connection, name))]
    if not feeds:
        return malformed(f'handler: "{handler}" is not a hook on keys, or has not started yet')
    return feeds


def _least_round_ms(connection: apsw.Connection, feed: Feed) -> int:
    """Return how long a round must last, so that a pass slows down while others write much."""
    is_busy = log.last_revision(connection) - feed.round_end > feed.round_size // 4
    return 1000 * feed.round_size // KEY_PASS_BUSY_RATE if is_busy else 0


def _recovered_rows(connection: apsw.Connection, feed: Feed, limit: int) -> list[Any]:
    """Return the rows of `held_keys` that can be deleted.

    A resumed key keeps its row until all partitions have passed the revision of its resumption.
    Until then, the hook could still read an obsolete event of that key.
    """
    query = (
        "SELECT key, group_id FROM held_keys WHERE group_id = ? AND resumed_at <= ?"
        " ORDER BY resumed_at, due_ms, key LIMIT ?"
    )
    if not connection.execute(query, (feed.group_id, NOT_RESUMED - 1, 1)).get:
        return []
    floor = min(partition.floor for partition in load_partitions(connection, feed.group_id))
    return connection.execute(query, (feed.group_id, floor, limit)).fetchall()
