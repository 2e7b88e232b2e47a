"""Start the passes of hooks on keys, and know when a hook needs another one.

A *hook on keys* is a handler that follows the keys below a prefix instead of a topic. A *pass*
delivers all existing keys to it: at first, when its prefix changes, and when an operator requests a
*resync*. Its *feed* is its replicated state (`key_feeds`). Each pass is a *clean start*, which has
three steps:

1. Every partition is handed over, if only to its own owner. So no earlier attempt is still running,
   and the owners have forgotten the events that they had read.
2. `on_reset` runs until it has committed, while new changes wait in the log.
3. The keys are listed. The hook gets no `old` value from before the start.

Step 1 is called *fencing*. `on_reset` is the hook's function that clears its results. A *held* key
is one that waits for a retry. `restart` only stores the start. The leader's timer then takes the
steps, and lists the keys in batches, called *rounds* (cluster/features/handlers/key_rounds.py).
Before entry version 14 (EXACT_SINCE), a pass only listed the keys.

After a deploy, `follow_policy` compares the feed with the hook's new settings. It starts a pass, or
reports that the results may be wrong until an operator resyncs the hook or dismisses the report. If
the hook has got a new consumer group, as after a rename, the feed first moves from the old groups
(the *sources*) to the new one (the *heir*).
"""

from collections.abc import Iterable, Mapping
from typing import Any

import apsw
import msgpack

from hooks.configuration.definition import NODE_SEPARATOR, handler_of
from hooks.configuration.terms import Scope
from hooks.replicated import failing_keys, key_feeds
from hooks.replicated.key_feeds import (
    EXACT_SINCE,
    NOT_RESUMED,
    RESET_KEY,
    RESYNC_REPORTS_SINCE,
    Feed,
)
from pubsub import history
from pubsub.apply import Apply
from pubsub.group_state import group_tables, inheritance
from pubsub.group_state.group_tables import Group, load_group, load_partitions
from pubsub.group_state.heirs import heirs_of
from tremula.events.key_changes import KEY_CHANGED, NO_RESET_WARNING, RESYNCED_WITHOUT_RESET
from tremula.groups.assignment import Partition


def restart(apply: Apply, feed: Feed) -> None:
    """Begin a pass. Without `on_reset`, a later pass leaves a report or a warning."""
    feed = _start_clean(apply, feed.with_new_pass(apply.revision))
    key_feeds.store(apply.connection, feed)
    apply.wakeups.leader_work += 1
    if feed.fence_token is not None:
        fence(apply, feed)


def _start_clean(apply: Apply, feed: Feed) -> Feed:
    """Drop what earlier passes have left, and return the feed for a start from scratch."""
    if apply.version < EXACT_SINCE:
        return feed
    connection = apply.connection
    if feed.lacks_reset:
        apply.warn(NO_RESET_WARNING, handler=handler_of(feed.group))
    reason = _report_after_restart(apply, feed)
    _keep_only_removals(connection, feed)
    owned = [each for each in load_partitions(connection, feed.group_id) if each.owner]
    feed = feed._replace(
        checked_revision=apply.revision,
        clean_revision=apply.revision,
        fence_token=max((each.token for each in owned), default=None),
        is_resetting=feed.has_reset,
        needs_resync=reason,
        round_ends=msgpack.packb([]),
        round_size=0,
        round_ms=apply.elapsed_ms,  # until the first round, this tells when the pass began
    )
    if feed.has_reset:
        failing_keys.hold_reset(apply, feed)
    return feed


def _report_after_restart(apply: Apply, feed: Feed) -> str | None:
    """Return why a hook's results may be wrong in spite of its new pass, or None."""
    if apply.version < RESYNC_REPORTS_SINCE or feed.pass_number <= 1 or feed.has_reset:
        return None
    kept = resync_reason(apply.connection, feed) if feed.reads_old else None
    return kept or RESYNCED_WITHOUT_RESET


def _keep_only_removals(connection: apsw.Connection, feed: Feed) -> None:
    """Forget the held keys that exist, and the previous values of the others."""
    connection.execute("DELETE FROM key_retries WHERE group_id = ?", (feed.group_id,))
    connection.execute(
        "DELETE FROM held_keys WHERE group_id = ? AND (resumed_at < ? OR key = ?"
        " OR EXISTS (SELECT 1 FROM kv WHERE kv.key = held_keys.key))",
        (feed.group_id, NOT_RESUMED, RESET_KEY),
    )
    connection.execute(
        "UPDATE held_keys SET due_ms = 0, old_revision = 0, old_value = NULL WHERE group_id = ?",
        (feed.group_id,),
    )


def must_fence(connection: apsw.Connection, feed: Feed) -> bool:
    """Return whether `fence` has work. A rebalance cancels the handovers that it has begun."""
    unfenced = _unfenced(connection, feed)
    return not unfenced or any(each.next_owner is None for each in unfenced)


def fence(apply: Apply, feed: Feed) -> None:
    """Hand over the partitions from before a clean start, or record that none is left."""
    unfenced = _unfenced(apply.connection, feed)
    if not unfenced:
        key_feeds.store(apply.connection, feed._replace(fence_token=None))
        return
    releasing = [each._replace(next_owner=each.next_owner or each.owner) for each in unfenced]
    group_tables.store_partitions(apply.connection, feed.group_id, releasing)
    group_tables.record_change(apply, feed.group)


def awaited_members(connection: apsw.Connection, feed: Feed) -> set[str]:
    """Return the members whose running attempts a clean start still waits for."""
    if feed.fence_token is None:
        return set()
    return {each.owner for each in _unfenced(connection, feed) if each.owner}


def _unfenced(connection: apsw.Connection, feed: Feed) -> list[Partition]:
    partitions = load_partitions(connection, feed.group_id)
    return [each for each in partitions if each.owner and each.token <= (feed.fence_token or 0)]


def end_reset(apply: Apply, feed: Feed) -> Feed:
    """Let the owners read on, and the pass begin. The caller stores the result."""
    failing_keys.delete(apply.connection, [(RESET_KEY, feed.group_id)])
    group_tables.record_change(apply, feed.group)
    apply.wakeups.leader_work += 1
    return feed._replace(is_resetting=False)


# Reports


def report(apply: Apply, feed: Feed, reason: str) -> Feed:
    """Note that a hook's results may be wrong. The caller stores the result."""
    if feed.needs_resync not in (None, RESYNCED_WITHOUT_RESET):
        return feed
    apply.warn("a hook on keys needs a resync", handler=handler_of(feed.group), reason=reason)
    return feed._replace(needs_resync=reason)


def resync_reason(connection: apsw.Connection, feed: Feed) -> str | None:
    """Return why a hook's results may be wrong, or None."""
    is_behind = is_restored(connection, feed)
    return "the cluster was restored or recovered" if is_behind else feed.needs_resync


def is_restored(connection: apsw.Connection, feed: Feed) -> bool:
    """Return whether the cluster was restored since the last resync or dismissal."""
    return history.restored_at(connection) > (feed.checked_revision or feed.pass_revision)


# Deploys


def migrate(apply: Apply, old_version: int) -> None:
    """Fill in the fields that entry version 14 adds to a feed. A running pass continues."""
    if not old_version < EXACT_SINCE <= apply.version:
        return
    connection = apply.connection
    for feed in key_feeds.load_all(connection):
        if not feed.is_exact:
            sources = dict.fromkeys(key_feeds.addressees(connection, feed), apply.revision)
            migrated = feed._replace(
                checked_revision=feed.pass_revision,
                filter=_filter_of(_policy_of(connection, feed.group)),
                sources=msgpack.packb(sources),
            )
            key_feeds.store(connection, migrated)


def follow_policy(apply: Apply, group_names: Iterable[str]) -> None:
    """Start, change or end the feeds of a handler's groups, as its active policy requires."""
    if apply.version < key_feeds.SINCE:
        return
    connection = apply.connection
    for name in group_names:
        group, policy = load_group(connection, name), _policy_of(connection, name)
        prefix = policy.get("keys")
        if group is None:
            continue
        if not isinstance(prefix, str):
            if key_feeds.find(connection, name) is not None:
                key_feeds.delete(connection, group.id)
        elif group.pattern == KEY_CHANGED and _is_in_use(connection, name):
            _follow(apply, group, policy)
            apply.fed_prefixes = tuple({*apply.fed_prefixes, prefix})


def _follow(apply: Apply, group: Group, policy: Mapping[str, Any]) -> None:
    """Create or update a group's feed. A new prefix starts a pass, and a new filter is reported."""
    if apply.version < EXACT_SINCE:
        _released_follow(apply, group, policy["keys"])
        return
    connection = apply.connection
    pending = inheritance.sources(connection, group, pending_only=True)
    if any(key_feeds.find(connection, each.name) for each in pending):
        return  # their members may still report failures
    stored = _inherit(apply, group)
    feed = (stored or Feed(group.name, group.id, ""))._replace(
        prefix=policy["keys"], filter=_filter_of(policy), has_reset=policy.get("on_reset") is True
    )
    if stored is None or stored.prefix != feed.prefix:
        restart(apply, feed)
        if feed.lacks_reset:  # a deploy has no one to show a warning to
            restarted = key_feeds.find(connection, group.name)
            assert restarted is not None, "it was just stored"
            reason = "its `keys` have changed, and it reads `old` but has no on_reset"
            key_feeds.store(connection, report(apply, restarted, reason))
        return
    adds_reset = feed.has_reset and not stored.has_reset
    if adds_reset and _is_in_pass(connection, feed) and not is_restored(connection, feed):
        restart(apply, feed)  # or the pass would add to results that nothing has cleared
        return
    if stored.filter != feed.filter:
        feed = report(apply, feed, "its filter has changed")
    if feed.is_resetting and not feed.has_reset:
        feed = report(apply, end_reset(apply, feed), "its on_reset was removed before it had ended")
    if feed != stored:
        key_feeds.store(connection, feed)


def _is_in_pass(connection: apsw.Connection, feed: Feed) -> bool:
    return feed.next_key is not None or not key_feeds.is_round_finished(connection, feed)


def _released_follow(apply: Apply, group: Group, prefix: str) -> None:
    """Before entry version 14, a feed followed only the prefix of its policy."""
    feed = key_feeds.find(apply.connection, group.name) or _inherit(apply, group)
    if feed is None or feed.prefix != prefix:
        apply.connection.execute("DELETE FROM held_keys WHERE group_id = ?", (group.id,))
        restart(apply, (feed or Feed(group.name, group.id, ""))._replace(prefix=prefix))


def _policy_of(connection: apsw.Connection, group: str) -> Mapping[str, Any]:
    packed = connection.execute("SELECT policy FROM hooks WHERE name = ?", (handler_of(group),)).get
    return {} if packed is None else dict(msgpack.unpackb(packed))


def _filter_of(policy: Mapping[str, Any]) -> str | None:
    text = policy.get("filter")
    return text if isinstance(text, str) else None


def _is_in_use(connection: apsw.Connection, group: str) -> bool:
    query = "SELECT scope FROM hooks WHERE name = ? AND name NOT IN (SELECT old FROM hook_renames)"
    scope = connection.execute(query, (handler_of(group),)).get
    return scope is not None and (scope == Scope.NODE) == (NODE_SEPARATOR in group)


def _inherit(apply: Apply, group: Group) -> Feed | None:
    """Pass the feeds of a group's sources to all of their heirs, and return that of `group`."""
    connection = apply.connection
    for source in inheritance.sources(connection, group, pending_only=False):
        if (feed := key_feeds.find(connection, source.name)) is None:
            continue
        for name in heirs_of(connection, source.name):
            heir = load_group(connection, name)
            assert heir is not None, "it was just listed"
            _copy_feed_to_heir(apply, feed, heir)
        key_feeds.delete(connection, source.id)
    return key_feeds.find(connection, group.name)


def _copy_feed_to_heir(apply: Apply, feed: Feed, heir: Group) -> None:
    connection = apply.connection
    for table, columns in (
        (
            "held_keys",
            "resumed_at, due_ms, failures, revision, reason, meta, old_revision, old_value",
        ),
        ("key_retries", "event, slot, error, priority, offered_ms, next_event"),
    ):
        connection.execute(
            f"INSERT OR IGNORE INTO {table} SELECT key, ?, {columns} FROM {table}"
            " WHERE group_id = ? ORDER BY key",
            (heir.id, feed.group_id),
        )
    if (own := key_feeds.find(connection, heir.name)) is not None:  # it has several sources
        if feed.next_key is not None or own.has_reset:
            restart(apply, own)
        return
    sources = msgpack.unpackb(feed.sources) | {feed.group: apply.revision}
    own = feed._replace(
        group=heir.name, group_id=heir.id, fence_token=None, sources=msgpack.packb(sources)
    )
    key_feeds.store(connection, own)
    if own.has_reset and (NODE_SEPARATOR in feed.group) != (NODE_SEPARATOR in heir.name):
        restart(apply, own)  # with another scope, its results are in other places
