"""Turn the events and retries of a hook on keys into its work on one node (docs/adr/0082).

A *hook on keys* (`@hook(keys=...)`) follows the values below a key prefix. The cluster sends it a
KEY_CHANGED event for each change. It also sends one for each existing key, in a *pass* that
consists of several *rounds*. The *feed* is the cluster's record of the prefix and of that pass.

A failed event is not retried from memory:

1. The next checkpoint reports it, and the cluster *holds* its key: it stores a row for the key,
   whose other events become obsolete (hooks/replicated/failing_keys.py).
2. After a backoff, the cluster *offers* a retry. `KeyFeed.poll` builds an event from the row, with
   the revision of the failed event. The group's position may have passed that long ago.
3. If the key is written during the backoff, the cluster *resumes* it with a new event instead.

`KeyFeed` passes both events and retries to the hook's *work*, its queue of events on this node. The
reader of the log calls `offer` for each event, and the hook service calls `poll` for the retries. A
change whose value is no longer stored is *handed back*: it fails without running the hook.
"""

from collections import deque
from typing import Any, Final

import msgpack

from hooks.execution.events.partition import Item, KeyQueue, PartitionWork
from hooks.execution.events.states import ItemState, KeyState
from hooks.execution.work.handler_work import HandlerWork
from hooks.limits import KEY_OUTAGE_FAILURES, KEY_OUTAGE_RETRY_RATE
from hooks.ports import ClusterPort
from hooks.replicated import failing_keys, key_feeds, key_passes
from hooks.replicated.failing_keys import Offer
from hooks.replicated.key_feeds import RESET_KEY, Feed
from pubsub import history
from pubsub.log import read_one
from tremula.events.event import Event, expand_meta
from tremula.events.key_changes import KEY_CHANGED, RESET, KeyChange
from tremula.groups.assignment import partition_of
from tremula.runtime.api.delivery import Delivery
from tremula.runtime.calls.outcomes import Failed, FailureKind

HANDED_BACK: Final = Failed(failing_keys.NOT_RUN, kind=FailureKind.FILTER, final=True)
"""The outcome of a change whose value is gone. The cluster sends the current one instead."""
_OFFERS_LISTED_MAX: Final = 256
_OFFERS_POLL_MS: Final = 250  # while there are offers, but none can start
_ROUND_WAIT_MS: Final = 500  # the next round waits so long for a key that makes no progress


class KeyFeed:
    """The input of one hook on keys on one node."""

    def __init__(self, port: ClusterPort, work: HandlerWork) -> None:
        self.work = work
        self.stored = Feed(work.definition.group_of(port.node), 0, "")
        self.addressees = {self.stored.group: 0}  # see `key_feeds.addressees`
        self._port = port
        self._has_held = False  # whether the cluster holds any key of this hook
        self._revision_min = 0  # after a restore: the lowest revision that a change may show
        self._offers: deque[Any] = deque()  # (revision, partition) of the retries to take next
        self._list_ms: int | None = None  # when to look for offers; None if there are none
        self._retries: list[Item] = []  # those that occupy a slot, or wait for one
        self._failures = 0  # how many retries have failed in a row
        self._paused_until_ms = 0
        self._round_end = 0  # the last event of the latest round, if another one follows
        self._round_check_ms: int | None = None

    def reload(self) -> None:
        """Read the feed again. This must precede each slice of the log that has events for it."""
        connection = self._port.connection
        feed = self.stored = key_feeds.find(connection, self.stored.group) or self.stored
        self.addressees = key_feeds.addressees(connection, feed)
        self._has_held = key_feeds.has_held(connection, feed.group_id)
        # An outside system may have seen revisions that a restore has lost, and refuse older ones.
        restored_at = history.restored_at(connection) if feed.pass_number > 1 else 0
        self._revision_min = restored_at if restored_at <= feed.clean_revision else 0
        self._round_end = 0 if feed.next_key is None else feed.round_end

    def refresh(self) -> None:
        """Follow a change of the group, which may be a new offer."""
        self.reload()
        self._offers.clear()
        self._list_ms = 0

    # Events

    def offer(self, event: Event) -> None:
        """Offer a KEY_CHANGED event to the work, unless it is obsolete. Hot path."""
        work, feed, key, revision = self.work, self.stored, str(event.key), event.revision
        work.matched_to = max(work.matched_to, revision)
        partition = work.partitions.get(partition_of(key, work.partition_count))
        if partition is None or not work.is_in_pass:
            return
        connection, change = self._port.connection, KeyChange.of(event.data)
        resumed_at = key_feeds.resumed_at(connection, feed.group_id, key) if self._has_held else 0
        is_own = resumed_at <= revision <= self.addressees.get(change.group, 0)
        if not is_own or feed.drops(revision, change):
            return
        # Skip the event if an earlier one of its key has failed, because the retry replaces it. The
        # cluster does not know of such a failure until a checkpoint commits it.
        failed = partition.failed_keys.get(key)
        if failed is not None and failed.revision >= resumed_at:
            assert failed.dropped is not None
            if revision > failed.revision and len(failed.dropped) < work.buffer.waiting_max:
                failed.dropped.add(revision)  # at that limit, the partition no longer folds
            return
        if not key.startswith(feed.prefix) and not self._port.may_read_key(key):
            return  # its worker has lost the grant for a former prefix
        if feed.is_resetting:
            work.buffer.events_left = 0  # the work then stops reading before this event
        delivery, failure = self._to_delivery(event, change)
        if failure is None or feed.is_exact:
            work.offer(delivery, failure=failure)
        if resumed_at and (item := partition.open.get(revision)):
            item.resumed_at = resumed_at

    def _to_delivery(self, event: Event, stored: KeyChange) -> tuple[Delivery, Failed | None]:
        """Add a missing value from the store, or return the failure that hands the change back."""
        change, failure, size_bytes = stored, None, event.size_bytes
        if change.value is None and not change.is_removal:
            revision, value = key_feeds.current_value(self._port.connection, str(event.key))
            if change.is_current(revision):
                change = change._replace(value=value)
                size_bytes += len(value or b"")
            else:
                failure = HANDED_BACK
        if event.revision <= self.stored.clean_revision:
            change = change.without_old()
        if change.revision < self._revision_min:  # a removal precedes the key's new value
            change = change._replace(revision=self._revision_min - change.is_removal)
        if change is not stored:
            event = event._replace(data=tuple(change), size_bytes=size_bytes)
        return Delivery(event, KEY_CHANGED, triggered=False, fact=event.revision), failure

    # Retries

    def poll(self, now_ms: int) -> None:
        """Take the offered retries that may start, and check the current round."""
        self._find_overdue(now_ms)
        self._count_finished(now_ms)
        while self._has_slot and self._list_ms is not None and now_ms >= self._list_ms:
            if not self._offers:
                self._list_offers(now_ms)
            elif not self._take(*self._offers.popleft()):
                self._offers.clear()
                self._list_ms = now_ms + _OFFERS_POLL_MS

    def due_ms(self) -> int | None:
        """Return when `poll` has work next. The end of an attempt causes a poll too."""
        times = (self._list_ms if self._has_slot else None, self._round_check_ms)
        return min((each for each in times if each is not None), default=None)

    @property
    def _has_slot(self) -> bool:
        """Whether another retry may start. Retries get half of the slots, as all may time out."""
        return len(self._retries) < max(1, self.work.definition.concurrency // 2)

    def _count_finished(self, now_ms: int) -> None:
        """Count the retries that have ended. Pause if many fail in a row, as in an outage."""
        for item in self._retries:
            if item.state in (ItemState.FINISHED, ItemState.GONE):
                self._failures = self._failures + 1 if item.error else 0
        self._retries = list(filter(_needs_slot, self._retries))
        if self._failures >= KEY_OUTAGE_FAILURES:
            self._paused_until_ms = now_ms + 1000 * self._failures // KEY_OUTAGE_RETRY_RATE
            self._failures = 0
            self._offers.clear()

    def _list_offers(self, now_ms: int) -> None:
        work = self.work
        owned = {number: each for number, each in work.partitions.items() if not each.paused}
        limit = _OFFERS_LISTED_MAX + sum(len(each.open) for each in owned.values())
        offers = failing_keys.list_offers(
            self._port.connection, self.stored.group_id, owned, work.partition_count, limit
        )
        # A pause spares the priorities 0 (the key has changed) and 1 (its first retry).
        is_paused = now_ms < self._paused_until_ms
        for event, number, priority in offers:
            partition = owned[number]
            if not (partition.is_quiet or event in partition.open or (is_paused and priority > 1)):
                self._offers.append((event, partition))
        if not self._offers:
            self._list_ms = now_ms + _OFFERS_POLL_MS if offers else None

    def _take(self, revision: int, partition: PartitionWork) -> bool:
        """Add a retry to the work if it is still offered. Return False if it must wait."""
        work = self.work
        is_owned = work.partitions.get(partition.number) is partition and not partition.is_quiet
        if not is_owned or not work.buffer.has_room_for_retry():
            return False
        if self.stored.is_resetting and key_passes.is_restored(self._port.connection, self.stored):
            return False  # this may be a copy of the cluster in which the reset was requested
        offer = failing_keys.find_offer(self._port.connection, self.stored.group_id, revision)
        if offer is None:
            return True
        delivery, failure = self._to_retry(offer)
        if not work.accept(delivery, partition, failure=failure):
            return False
        item = partition.open[revision]
        item.attempt = item.retry = offer.held.failures + 1
        item.alone = True
        self._retries.append(item)
        return True

    def _to_retry(self, offer: Offer) -> tuple[Delivery, Failed | None]:
        """Like `_to_delivery`, for a retry, whose event is built from the row of its key."""
        held, feed = offer.held, self.stored
        change = held.to_change(feed.group, None)
        event = Event(
            offer.event,
            KEY_CHANGED,
            held.key,
            tuple(change),
            *expand_meta(msgpack.unpackb(held.meta)),
            wall_ms=self._port.wall_ms(),
            log_index=0,
            ordinal=0,
            size_bytes=len(held.key) + len(held.old_value or b""),
        )
        if held.key == RESET_KEY:
            event = event._replace(topic=RESET, key=None, data=(feed.group, feed.prefix))
            return Delivery(event, RESET, triggered=False, fact=event.revision), None
        delivery, failure = self._to_delivery(event, change)
        return delivery, failure if offer.next_event is None else HANDED_BACK

    def _find_overdue(self, now_ms: int) -> None:
        """Let the partitions fold in which only keys in trouble are left of the current round.

        The mark of the fold shows the leader that the next round may begin.
        """

        def is_in_trouble(key: KeyQueue) -> bool:
            is_late = key.state is not KeyState.READY and now_ms >= key.since_ms + _ROUND_WAIT_MS
            return key.is_repeating or is_late

        self.work.overdue = {}
        self._round_check_ms = None
        for each in self.work.partitions.values() if self._round_end else ():
            if not each.queues or max(each.floor, each.folded_to) >= self._round_end:
                continue
            self._round_check_ms = now_ms + _ROUND_WAIT_MS
            if all(map(is_in_trouble, reversed(each.queues.values()))):
                self.work.overdue[each] = self._round_end


def _needs_slot(item: Item) -> bool:
    return item.is_running or (item.queue.state is KeyState.READY and item.queue.events[0] is item)


def is_erased(port: ClusterPort, item: Item) -> bool:
    """Return whether a change still has a value that the cluster has erased since it was read."""
    assert item.delivery is not None
    change, key = KeyChange.of(item.delivery.event.data), item.delivery.order_key
    stored = change.without_values()
    if item.retry:
        feed = key_feeds.find(port.connection, change.group)
        if held := feed and key_feeds.find_held(port.connection, feed.group_id, key):
            stored = held.to_change(change.group, None)
    elif event := read_one(port.read_events, item.revision):
        stored = KeyChange.of(event.data)
    if change.old_value is not None and stored.old_value is None:
        return True
    is_current = stored.is_current(key_feeds.current_revision(port.connection, key))
    return change.value is not None and stored.value is None and not is_current
