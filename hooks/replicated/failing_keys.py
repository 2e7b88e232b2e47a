"""The keys that a hook on keys has failed to handle.

A *hook on keys* is a handler that follows the keys below a prefix instead of a topic. It gets each
change with the key's old value, and never gives up on a key. Its *feed* is its replicated state
(`key_feeds`). A key whose event has failed, or was removed unread, is *held*. Its row keeps the
value that the hook handled last, so the group's position can move on, and the key's other events
are obsolete. These are the states of a row, with those that can follow:

    held      it waits for its backoff                                       -> offered, resumed
    offered   the owner of its partition retries it from the row             -> recovered, held
    resumed   it has changed, and one event leads to its current value       -> held
    recovered the retry has committed

A retry therefore adds no event to the log; only a write does. A write cannot resume an offered key,
whose retry may be running and may still commit. A row that is resumed or recovered is deleted once
the group has passed it.

For example, the hook fails at a change from 1 to 2, and `hold` stores the old value 1. After the
backoff, `offer` lets a node find the retry with `list_offers`. That retry ends with `recover` or
`hold_again`. If the key is set to 3 while it is held, `key_events.resume` emits one change from 1
to 3 instead.

A held or offered row has the `resumed_at` NOT_RESUMED. An offered one also has the `due_ms` OFFERED
and a `priority`. In the other two states, `resumed_at` is the revision from which the key's events
count again, and a recovered row has no `failures`.

Before entry version 14 (EXACT_SINCE, `feed.is_exact`) there were no offers, and each retry was a
new event.
"""

from collections.abc import Collection
from typing import Any, Final, NamedTuple

import apsw
import msgpack

from hooks.limits import KEY_RETRY_FIRST_MS, KEY_RETRY_MS_MAX, KEY_ROUND_KEYS_MAX
from hooks.replicated import key_feeds
from hooks.replicated.key_feeds import NOT_RESUMED, RESET_KEY, Feed, HeldKey
from pubsub import group_reads
from pubsub.apply import Apply
from pubsub.group_state import inheritance
from pubsub.group_state.group_tables import (
    load_group,
    load_partitions,
    record_change,
    truncate_error,
)
from pubsub.group_state.heirs import heirs_of
from pubsub.log import Batch
from tremula.events.event import GROUP_KEY_CHANGED, GROUP_RESET, Event
from tremula.events.key_changes import KEY_CHANGED, KeyChange
from tremula.groups.assignment import partition_of
from tremula.limits.events import INTEGER_MAX

OFFERED: Final = INTEGER_MAX  # the `due_ms` of an offered key
NOT_RUN: Final = ""  # the error of a change that was handed back without a failure
PRIORITY_MAX: Final = 8  # keys with fewer failures go first, and from here on they take turns
_UNREAD: Final = "retention removed its event before the hook had handled it"
# The first bytes of a stored KEY_CHANGED event, to skip batches that have none without decoding
# them.
_EVENT_START: Final = msgpack.packb([GROUP_KEY_CHANGED, None, None, None])[:2]
_OF_KEY: Final = "WHERE key = ? AND group_id = ?"


class Offer(NamedTuple):
    """A retry that the owner of its partition may run."""

    held: HeldKey
    event: int  # the revision of the failed event
    next_event: int | None  # the first event of the key since the offer


# Holding


def hold(apply: Apply, feed: Feed, event: Event, error: str) -> None:
    """Hold the key of an event that was not handled, unless the event is obsolete."""
    if event.revision >= key_feeds.resumed_at(apply.connection, feed.group_id, str(event.key)):
        hold_at(apply, feed, event, error)


def hold_at(apply: Apply, feed: Feed, event: Event, error: str) -> None:
    """Hold a key at the value that it had before an event."""
    key, change = str(event.key), KeyChange.of(event.data)
    if event.revision <= feed.clean_revision:  # the hook has started from scratch since
        change = change.without_old()
    is_current = change.is_current(key_feeds.current_revision(apply.connection, key))
    if is_current and change.is_removal and feed.is_exact:
        # The key may have been created and removed again. A mirror that has seen its newer revision
        # would refuse a removal with the original one.
        change = change._replace(revision=apply.revision)
    failures = change.failures + 1
    held = HeldKey(
        key=key,
        group_id=feed.group_id,
        resumed_at=NOT_RESUMED,
        # There is no backoff if the key has changed since, or the hook has not really failed.
        due_ms=_due_ms(apply, failures if is_current and (error or not feed.is_exact) else 0),
        failures=failures,
        revision=change.revision,
        reason=change.reason,
        meta=msgpack.packb(apply.meta_at(event.revision)),
        old_revision=change.old_revision,
        old_value=change.old_value,
    )
    _store(apply, held, event.revision, error)


def hold_reset(apply: Apply, feed: Feed) -> None:
    """Request a run of `on_reset`. It is offered, retried and listed like a key."""
    revision = apply.emit(GROUP_RESET, None, (feed.group, feed.prefix), apply.meta)
    held = HeldKey(
        key=RESET_KEY,
        group_id=feed.group_id,
        resumed_at=NOT_RESUMED,
        due_ms=_due_ms(apply, 0),
        failures=0,
        revision=revision,
        reason="deleted",  # it is current, because no such key exists
        meta=msgpack.packb(apply.meta),
        old_revision=0,
        old_value=None,
    )
    _store(apply, held, revision, NOT_RUN)


def _store(apply: Apply, held: HeldKey, event: int, error: str) -> None:
    execute = apply.connection.execute
    execute("REPLACE INTO held_keys VALUES(?, ?, ?, ?, ?, ?, ?, ?, ?, ?)", held)
    if apply.version >= key_feeds.EXACT_SINCE:
        row = (held.key, held.group_id, event, inheritance.slot_of(held.key), truncate_error(error))
        execute("REPLACE INTO key_retries VALUES(?, ?, ?, ?, ?, NULL, NULL, NULL)", row)


def _due_ms(apply: Apply, failures: int) -> int:
    """Return the end of the backoff. Without failures there is none, and the leader is woken."""
    if not failures:
        apply.wakeups.leader_work += 1
        return apply.elapsed_ms
    return apply.elapsed_ms + min(KEY_RETRY_FIRST_MS << min(failures - 1, 16), KEY_RETRY_MS_MAX)


def hold_unread(apply: Apply, batch: Batch, kept: Collection[int]) -> None:
    """Hold the keys of the events that retention removes before their hook has finished them."""
    if apply.version < key_feeds.SINCE or _EVENT_START not in batch.blob:
        return
    connection = apply.connection
    readers: dict[str, list[tuple[Feed, int, list[int]]]] = {}
    for event in batch.events(batch.first_revision, batch.count):
        if event.topic != KEY_CHANGED or event.revision in kept:
            continue
        key, revision, change = str(event.key), event.revision, KeyChange.of(event.data)
        if change.group not in readers:
            readers[change.group] = _readers(connection, change.group)
        for feed, until, floors in readers[change.group]:
            is_ahead = floors[partition_of(key, len(floors))] < revision <= until
            is_needed = is_ahead and not feed.drops(revision, change)
            if is_needed and not group_reads.is_completed(connection, feed.group, key, revision):
                hold(apply, feed, event, _UNREAD)


def _readers(connection: apsw.Connection, addressee: str) -> list[tuple[Feed, int, list[int]]]:
    """Return the feeds that get a group's events, up to which revision, and their floors."""
    feeds = {each.group: each for each in key_feeds.load_all(connection)}
    names = dict.fromkeys((addressee, *heirs_of(connection, addressee), *feeds))
    return [
        (feed, until, [each.floor for each in load_partitions(connection, feed.group_id)])
        for feed in filter(None, map(feeds.get, names))
        if (until := key_feeds.addressees(connection, feed).get(addressee))
    ]


# Retrying


def offer(apply: Apply, held: HeldKey) -> bool:
    """Offer the retry of a held key. Return False if the revision of its event is not known."""
    execute, of_key = apply.connection.execute, (held.key, held.group_id)
    values = (min(held.failures, PRIORITY_MAX), apply.elapsed_ms, *of_key)
    execute(f"UPDATE key_retries SET priority = ?, offered_ms = ? {_OF_KEY}", values)
    if not apply.connection.changes():
        return False
    execute(f"UPDATE held_keys SET due_ms = ? {_OF_KEY}", (OFFERED, *of_key))
    return True


def note_next_event(apply: Apply, feed: Feed, key: str) -> None:
    """Note that the latest event has changed an offered key, and ask its owner to settle that."""
    apply.connection.execute(
        f"UPDATE key_retries SET next_event = ?, priority = 0 {_OF_KEY} AND next_event IS NULL",
        (apply.revision, key, feed.group_id),
    )
    if apply.connection.changes():
        record_change(apply, feed.group)


def find_offer(connection: apsw.Connection, group_id: int, event: int) -> Offer | None:
    """Return the offered retry of an event, or None."""
    row = connection.execute(
        "SELECT next_event, h.* FROM key_retries AS r CROSS JOIN held_keys AS h"
        " USING(key, group_id) WHERE r.group_id = ? AND event = ? AND +priority NOT NULL",
        (group_id, event),
    ).get
    return None if row is None else Offer(HeldKey(*row[1:]), event, row[0])


def list_offers(
    connection: apsw.Connection,
    group_id: int,
    partitions: Collection[int],
    partition_count: int,
    limit: int,
) -> list[Any]:
    """Return the event, partition and priority of the first offers."""
    return connection.execute(
        "SELECT event, slot % ?2, priority FROM key_retries WHERE group_id = ?1"
        f" AND priority NOT NULL AND slot % ?2 IN ({', '.join(map(str, partitions))})"
        " ORDER BY priority, offered_ms, event LIMIT ?3",
        (group_id, partition_count, limit),
    ).fetchall()


def hold_again(apply: Apply, retry: Offer, error: str) -> None:
    """End an offer that has not committed."""
    held, execute = retry.held, apply.connection.execute
    failures, of_key = held.failures + 1, (held.key, held.group_id)
    due_ms = _due_ms(apply, failures if retry.next_event is None else 0)
    execute(f"UPDATE held_keys SET due_ms = ?, failures = ? {_OF_KEY}", (due_ms, failures, *of_key))
    execute(
        "UPDATE key_retries SET error = coalesce(?, error), priority = NULL, offered_ms = NULL,"
        f" next_event = NULL {_OF_KEY}",
        (truncate_error(error) or None, *of_key),
    )


def recover(apply: Apply, held: HeldKey) -> None:
    """Let a held key continue with its next event."""
    execute, of_key = apply.connection.execute, (held.key, held.group_id)
    execute(f"DELETE FROM key_retries {_OF_KEY}", of_key)
    execute(
        "UPDATE held_keys SET resumed_at = ?, due_ms = 0, failures = 0, old_value = NULL"
        f" {_OF_KEY}",
        (apply.revision + 1, *of_key),
    )


def delete(connection: apsw.Connection, rows: Collection[tuple[str, int]]) -> None:
    """Delete held keys, each given with the id of its group."""
    for table in ("held_keys", "key_retries"):
        connection.executemany(f"DELETE FROM {table} {_OF_KEY}", rows)


# Queries


def count(connection: apsw.Connection, feed: Feed) -> int:
    """Count the keys that are held, or whose resuming event is not completed."""
    return key_feeds.count_rows(connection, "held_keys AS h", *_failing_sql(connection, feed))


def count_held(connection: apsw.Connection, feed: Feed) -> int:
    """Count the keys that wait without an event, and a pending reset."""
    condition = "group_id = ? AND resumed_at = ?"
    return key_feeds.count_rows(connection, "held_keys", condition, (feed.group_id, NOT_RESUMED))


def listing(connection: apsw.Connection, feed: Feed, limit: int) -> list[dict[str, Any]]:
    """Return some of the keys that have failed. Errors from before EXACT_SINCE are None."""
    condition, bindings = _failing_sql(connection, feed)
    rows = connection.execute(
        "SELECT key, failures, error FROM held_keys AS h LEFT JOIN key_retries USING(key, group_id)"
        f" WHERE {condition} AND error IS NOT ? LIMIT ?",
        (*bindings, NOT_RUN, limit),
    )
    return [
        {"key": key or None, "failures": failures, "error": error}
        for key, failures, error in sorted(rows)
    ]


def _failing_sql(connection: apsw.Connection, feed: Feed) -> tuple[str, tuple[Any, ...]]:
    """Return the SQL condition for the keys that are still failing, and its bindings.

    A resumed key stops failing once its event is completed. That event may be above the group's
    lowest floor (the revision up to which all is completed), so those keys are checked one by one.
    """
    floor = min(each.floor for each in load_partitions(connection, feed.group_id))
    condition = "h.group_id = ? AND resumed_at > ? AND failures > 0"
    resumed: list[Any] = connection.execute(
        f"SELECT key, resumed_at FROM held_keys AS h WHERE {condition} AND resumed_at < ? LIMIT ?",
        (feed.group_id, floor, NOT_RESUMED, KEY_ROUND_KEYS_MAX),
    ).fetchall()
    if resumed and (group := load_group(connection, feed.group)):
        position = inheritance.position_of(connection, group)
        handled = [str(revision) for key, revision in resumed if position.covers(key, revision)]
        condition += f" AND resumed_at NOT IN ({', '.join(handled)})"
    return condition, (feed.group_id, floor)
