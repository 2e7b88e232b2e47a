"""A partition that this node owns, and its in-flight events. `HandlerWork` drives both.

A handler's events are divided into partitions by their keys. An event is *in flight* from when it
is read until a *checkpoint* commits its outcome to the cluster. A partition's *floor* is the
revision up to which all of its events are committed. An in-flight event has one of these states:

    QUEUED    an earlier event of its key is unfinished      -> READY
    READY     first of its key, waiting for a free slot      -> RUNNING, HELD
    HELD      may not start yet (see `HoldReason`)           -> READY
    RUNNING   an attempt is running, or sent in a series     -> FINISHED, WAITING, READY, QUEUED
    WAITING   failed, to be retried after a backoff          -> READY
    FINISHED  completed or finally failed, no checkpoint     -> GONE, QUEUED (a conflict)
    GONE      checkpointed, lost with its partition, or left to the partition's next owner

A coalesced event goes from QUEUED, READY or HELD to FINISHED. The newer event of its key takes over
its position in the queue and all of its state (see `supersede`).

A key is *snoozed* while its first event is postponed or makes no progress. Its events then count
toward a separate limit (`work/buffer.py`). `work/folding.py` explains *folds*.
"""

from collections import deque
from collections.abc import Callable, Container, Iterable, Sequence
from enum import Enum, StrEnum
from typing import NamedTuple

from hooks.execution.events.guards import Guard
from hooks.replicated import attempt_log
from tremula.effects import Effect
from tremula.groups.cursor import OwnedPartition
from tremula.groups.failures import Failure, to_wire
from tremula.limits.events import INTEGER_MAX
from tremula.runtime.api.delivery import Delivery
from tremula.runtime.calls.outcomes import Failed
from tremula.values.encoding import keep_tail


class ItemState(Enum):
    QUEUED = "queued"
    READY = "ready"
    HELD = "held"
    RUNNING = "running"
    WAITING = "waiting"
    FINISHED = "finished"
    GONE = "gone"


class HoldReason(StrEnum):
    """The reason why the first event of a key cannot start."""

    DEBOUNCE = "debounce"
    THROTTLE = "throttle"
    KEY_RATE = "rate_limit_per_key"
    BATCH = "batch"  # waiting for more events
    AFTER = "after"  # another handler has not finished it
    COMMIT = "commit"  # the effects of an earlier event of its key are not committed yet
    STUCK = "stuck"  # other events that keep conflicting have their turn
    RATE = "rate_limit"  # this and BREAKER hold the whole handler
    BREAKER = "breaker"


class Item:
    """An in-flight event."""

    # Fields that every event needs are slots. The rest default to class attributes, so only an
    # event that sets one of them pays for an instance dictionary.
    __slots__ = (
        "__dict__",
        "attempt",
        "delivery",
        "effects",
        "effects_bytes",
        "included",
        "key",
        "partition",
        "revision",
        "size_bytes",
        "state",
        "stop",
    )

    guard: Guard | None = None  # set if the event is a call or a timer
    error: str | None = None  # set if the event failed permanently
    failures: tuple[Failure, ...] = ()  # failed attempts, if the cluster stores them
    first_failure_ms: int | None = None  # with `retry_for`: when its first attempt failed
    skipped = False  # failed permanently, without a dead letter
    replaced_by: int | None = None  # the revision that replaced this event
    failure: Failed | None = None  # set if its filter could not be evaluated
    held: HoldReason | None = None  # why it is held, or was last held
    due_ms = 0  # when WAITING or HELD ends
    timer_id = 0  # identifies its entry in the timer heap; 0 if it has none
    started = False  # with shaping: an attempt has started
    first_ms: int | None = None  # with shaping: when it, or the first event it replaced, arrived
    arrived_ms: int | None = None  # with shaping: when it arrived; None if not recorded yet
    coalesced = 0  # how many earlier events of its key it replaced
    alone = False  # must not be batched again
    is_suspect = False  # it may have killed its workers, so nothing runs beside it
    was_snoozed = False
    was_returned = False  # a slow or failed attempt ended its series
    others: tuple[int, ...] = ()  # on the newest event of a batch: the other revisions
    failed_probes = 0  # how often it failed as the probe of a breaker, which uses no attempt
    epoch = 0  # the breaker's epoch when its attempt started
    took_ms: int | None = None  # the duration of its successful attempt, if it is to be reported
    # The trace context of its successful attempt, if the cluster accepts that with effects.
    traceparent: str | None = None
    # For a hook on keys (see `work/key_hooks.py`):
    retry = 0  # its attempt when the cluster offered it; 0 if it is from the log
    resumed_at = 0  # the events of its key before this were obsolete when it was read
    key_flags = 0  # see `Succeeded.key_flags`
    is_filtered = False  # it is completed without an attempt
    # For a transaction (see `transactions/conflicts.py`):
    kept: Delivery | None = None  # the delivery of a finished event that may have to run again
    is_stale = False  # it is running, but an earlier event of its key must run again
    conflict: str | None = None  # why it last had to run again
    conflicts = 0  # how often its reads were changed
    run_ms = 0  # the duration of its last run as a transaction
    is_yielding = False  # its next run queues behind the ready events; see `should_yield`
    stuck_runs = 0  # see `Reruns`
    is_isolated = False  # it reads only committed values, and only the cluster validates them
    waits = 0  # how often a key that it writes was reserved
    conditions: dict[str, int] | None = None  # the expected revisions that failed last
    repeated_after = 0  # the newest revision at that time

    def __init__(
        self, delivery: Delivery, partition: "PartitionWork", key: str, guard: Guard | None = None
    ) -> None:
        self.delivery: Delivery | None = delivery  # cleared when finished, as it may be large
        self.revision = delivery.revision
        self.key = key  # the ordering key
        self.size_bytes = delivery.event.size_bytes
        self.partition = partition
        self.state = ItemState.QUEUED
        self.attempt = 1 if delivery.fact is None else 1 + delivery.failures  # running or next
        self.stop: Callable[[], None] | None = None  # stops the running attempt
        self.effects: tuple[Effect, ...] = ()
        self.effects_bytes = 0
        self.included = False  # part of the pending checkpoint
        if guard is not None:
            self.guard = guard
            self.alone = True

    @property
    def is_first(self) -> bool:
        """Whether all earlier events of its key are finished."""
        return self.partition.queues[self.key][0] is self

    @property
    def is_unstarted(self) -> bool:
        """Whether a newer event of its key may still replace it."""
        return (
            self.state in _UNSTARTED
            and not self.started
            and self.attempt == 1
            and self.failure is None
            and self.guard is None
        )

    @property
    def is_call(self) -> bool:
        return self.guard is not None and self.guard.is_call

    @property
    def deadline_ms(self) -> int:
        """The time after which another attempt would be useless."""
        return INTEGER_MAX if self.guard is None else self.guard.deadline_ms

    @property
    def is_obsolete(self) -> bool:
        """Whether it is a call that has ended, or a timer that was replaced or cancelled."""
        return self.guard is not None and not self.guard.is_current()

    def finish(self) -> None:
        self.state = ItemState.FINISHED
        self.delivery = None

    def execution_row(self) -> list[object]:
        """Return `[revision, attempt, duration in ms, size of its batch]` for a checkpoint."""
        return [self.revision, self.attempt, self.took_ms or 0, 1 + len(self.others)]

    def dead_letter(self, bytes_max: int, now_ms: int) -> list[object]:
        """Return `[revision, attempt, error]` for a checkpoint, followed by any stored failures."""
        dead_letter: list[object] = [
            self.revision,
            self.attempt,
            keep_tail(self.error or "", bytes_max),
        ]
        if self.failures and not self.skipped:
            dead_letter.append(to_wire(self.failures, now_ms))
        return dead_letter


_UNSTARTED = frozenset((ItemState.QUEUED, ItemState.READY, ItemState.HELD))


class PendingRecord(NamedTuple):
    """A webhook attempt that no confirmed checkpoint has stored yet."""

    revision: int  # that of its `Item`; for a resent event, `fields` has the original one
    size_bytes: int
    fields: list[object]


class PartitionWork(OwnedPartition):
    """A handler's partition that this node owns."""

    __slots__ = (
        "attempt_records",
        "batch_head",
        "bytes",
        "failed_keys",
        "folded_to",
        "is_folded",
        "is_reordering",
        "open",
        "paused",
        "queues",
        "reading",
        "scanned",
        "snoozed",
        "snoozed_keys",
        "unfinished",
        "unreached",
    )

    def __init__(self, number: int, token: int, floor: int, completed: Iterable[int]) -> None:
        super().__init__(number, token, floor, completed)
        self.scanned = floor  # every event up to this revision has been read
        self.reading = False
        self.paused = False  # an operator paused the whole group
        self.is_reordering = False  # `order_by` changed, and running attempts use the old order
        self.batch_head: Item | None = None  # held until its batch is full or times out
        self.open: dict[int, Item] = {}  # all in-flight events, by revision
        self.queues: dict[str, deque[Item]] = {}  # unfinished events by key, in order
        # For a hook on keys: the failed event of each key, until it is checkpointed.
        self.failed_keys: dict[str, Item] = {}
        self.unfinished = 0  # how many of `open` are unfinished
        self.snoozed_keys: set[str] = set()  # until their first event is finished
        self.snoozed = 0  # how many of the unfinished events have those keys
        self.is_folded = False  # no event was completed since its last fold
        self.folded_to = 0  # the mark of that fold
        # How many completions a former owner has left above that mark. They count toward no limit,
        # because they can be folded only after this node has read past them.
        self.unreached = 0
        self.attempt_records: dict[attempt_log.AttemptKey, PendingRecord] = {}  # oldest first
        self.bytes = 0  # the size of the unfinished events

    @property
    def is_quiet(self) -> bool:
        """Whether this node must not start new attempts for the partition."""
        return self.releasing or self.paused or self.is_reordering

    @property
    def unsettled(self) -> int:
        """The number of finished events above the floor, checkpointed or not. Hot path."""
        return len(self.completed_above) - self.unreached + len(self.open) - self.unfinished

    def add(self, item: Item) -> bool:
        """Add an in-flight event. Return True if it is the first of its key."""
        self.open[item.revision] = item
        self.unfinished += 1
        self.bytes += item.size_bytes
        queue = self.queues.get(item.key)
        if queue is None:
            queue = self.queues[item.key] = deque()
        queue.append(item)
        if item.key in self.snoozed_keys:
            self.snoozed += 1
        return len(queue) == 1

    def snooze(self, key: str) -> None:
        """Count a key's events as snoozed, also those that are added later."""
        if key not in self.snoozed_keys:
            self.snoozed_keys.add(key)
            self.snoozed += len(self.queues[key])

    def _end_snooze(self, key: str) -> None:
        """Call this before the key's queue changes in any other way than by `add`."""
        if key in self.snoozed_keys:
            self.snoozed_keys.remove(key)
            self.snoozed -= len(self.queues[key])

    def supersede(self, item: Item, delivery: Delivery) -> Item:
        """Replace an unstarted event with a newer one of its key. Return the older one, finished.

        Both stay in flight, so the floor cannot pass the newer one.
        """
        assert item.delivery is not None
        older = Item(item.delivery, self, item.key)
        older.finish()
        older.replaced_by = delivery.revision
        self.open[older.revision] = older
        size_bytes = delivery.event.size_bytes
        self.bytes += size_bytes - item.size_bytes
        item.delivery, item.revision, item.size_bytes = delivery, delivery.revision, size_bytes
        self.open[item.revision] = item
        item.coalesced += 1
        return older

    def add_filtered(self, delivery: Delivery) -> Item:
        """Add a key change that the filter has excluded, as a finished event.

        The cluster must see it completed. Otherwise retention would treat it as unhandled when it
        removes the event, and the key would be retried from this change.
        """
        item = self.open[delivery.revision] = Item(delivery, self, delivery.order_key)
        item.is_filtered = True
        item.finish()
        return item

    def finish(self, item: Item) -> Item | None:
        """Finish the first event of a key, and return the next one."""
        if self.snoozed:
            self._end_snooze(item.key)
        queue = self.queues[item.key]
        queue.popleft()
        self.unfinished -= 1
        self.bytes -= item.size_bytes
        item.finish()
        if queue:
            return queue[0]
        del self.queues[item.key]
        return None

    def reopen(self, item: Item) -> None:
        """Make a finished event the first of its key again, and forget its outcome."""
        item.delivery, item.kept = item.kept, None
        if item.delivery is not None and self.failed_keys.get(item.delivery.order_key) is item:
            # It may succeed this time, so the events that its failure dropped are read again.
            del self.failed_keys[item.delivery.order_key]
            self.scanned = item.revision if self.reading else min(self.scanned, item.revision)
            self.reading = False
        item.state = ItemState.QUEUED
        item.effects, item.effects_bytes = (), 0
        item.error = item.took_ms = item.traceparent = None
        item.skipped, item.others = False, ()
        self._end_snooze(item.key)
        self.queues.setdefault(item.key, deque()).appendleft(item)
        self.unfinished += 1
        self.bytes += item.size_bytes

    def empty_row(self) -> list[object]:
        """Return a checkpoint row that completes nothing. `work/progress.py` lists the fields."""
        return [self.number, self.token, self.floor, [], False, 0, []]

    def drop_unstarted(self) -> None:
        """Drop the events that are neither running nor finished. They will be read again."""
        for key, queue in list(self.queues.items()):
            # This key has a running event that must be repeated after the earlier ones. Keep those.
            if any(item.is_stale for item in queue):
                continue
            self._end_snooze(key)
            for item in list(queue):
                if item.state is not ItemState.RUNNING:
                    self._drop(item)
                    queue.remove(item)
            if not queue:
                del self.queues[key]

    def drop_all(self) -> list[Item]:
        """Drop all events. Return the running ones, which the caller must stop."""
        running = [item for item in self.open.values() if item.state is ItemState.RUNNING]
        for item in self.open.values():
            item.state = ItemState.GONE
        return running

    def forget_running(self, item: Item) -> None:
        """Drop an event whose attempt has ended and will not be retried on this node."""
        self._end_snooze(item.key)
        queue = self.queues[item.key]
        queue.remove(item)
        if not queue:
            del self.queues[item.key]
        self._drop(item)

    def settle(self, floor: int, included: Sequence[int]) -> None:
        """Forget the events of a confirmed checkpoint, which the cluster now tracks."""
        for revision in included:
            del self.open[revision]
        if floor > self.floor:
            self.unreached = 0
            self.is_folded = False
        # The retry of a failed key keeps its old revision, which is usually below the floor.
        self.record(floor, (each for each in included if each > self.floor))
        if included:
            self.is_folded = False
        if self.failed_keys:
            failed = self.failed_keys.items()
            self.failed_keys = {key: item for key, item in failed if item.revision in self.open}

    def forget_folded(self, sent_mark: int, mark: int, waiting: Container[int]) -> None:
        """Forget the completions that the group's inherited position now covers.

        Its `mark` is below `sent_mark` if the cluster has ignored the fold.
        """
        self.is_folded, self.folded_to = True, sent_mark
        self.completed_above = {r: None for r in self.completed_above if r > mark or r in waiting}
        self.unreached = len(self.completed_above) if mark >= sent_mark else 0

    def discard(self, item: Item) -> None:
        """Drop an event that waits behind another and is obsolete. It is not read again."""
        scanned = self.scanned
        self._end_snooze(item.key)
        self.queues[item.key].remove(item)
        self._drop(item)
        self.scanned = scanned

    def _drop(self, item: Item) -> None:
        item.state = ItemState.GONE
        del self.open[item.revision]
        self.unfinished -= 1
        self.bytes -= item.size_bytes
        if not item.retry:
            self.scanned = min(self.scanned, item.revision - 1)
