"""A partition that this member owns, its keys, and their in-flight events.

An event is *in flight* from when it is read until a *checkpoint* commits its outcome. A partition's
*floor* is the revision up to which all of its events are committed. Only this module changes the
state of an event. `scheduling/README.md` describes the states, and `work/folding.py` the *folds*.
"""

from collections import deque
from collections.abc import Callable, Container, Iterable, Sequence
from itertools import islice
from typing import Final, NamedTuple

from hooks.configuration.definition import HandlerDefinition
from hooks.execution.events.conflict import Conflict
from hooks.execution.events.guards import Guard, refusal
from hooks.execution.events.shelf import Shelf
from hooks.execution.events.states import (
    FINISHED,
    GONE,
    IDLE,
    QUEUED,
    RUNNING,
    TRANSITIONS,
    ItemState,
    KeyState,
)
from hooks.execution.events.survivors import Survivor
from hooks.limits import SNOOZED_EVENT_BYTES
from hooks.replicated import attempt_log
from pubsub.group_state.handovers import Handover, checksum_of
from tremula.effects import Effect
from tremula.groups.cursor import OwnedPartition
from tremula.groups.failures import Failure, size_of, to_wire
from tremula.limits.events import INTEGER_MAX
from tremula.runtime.api.delivery import Delivery
from tremula.runtime.calls.outcomes import Failed
from tremula.values.encoding import keep_tail

Reload = Callable[[int, Delivery | None], Delivery | None]
"""Reads an event again, given its revision and its delivery without the payload."""
_REMOVED: Final = refusal("retention has removed this event while it waited")


class Item:
    """An in-flight event."""

    # Fields that every event needs are slots. The rest default to class attributes, so only an
    # event that sets one of them pays for an instance dictionary.
    __slots__ = (
        "__dict__",
        "attempt",
        "buffered_bytes",
        "delivery",
        "effects",
        "effects_bytes",
        "included",
        "key",
        "partition",
        "queue",
        "revision",
        "size_bytes",
        "state",
        "stop",
    )

    # Set if its payload did not fit into the buffer. It is then in memory only during attempts.
    reload: Reload | None = None
    guard: Guard | None = None  # set if the event is a call or a timer
    error: str | None = None  # set if the event failed permanently
    failures: tuple[Failure, ...] = ()  # failed attempts, if the cluster stores them
    first_failure_ms: int | None = None  # with `retry_for`: when its first attempt failed
    skipped = False  # failed permanently, without a dead letter
    replaced_by: int | None = None  # the revision that replaced this event
    failure: Failed | None = None  # set if its filter could not be evaluated
    started = False  # with shaping: an attempt has started
    first_ms: int | None = None  # with shaping: when it, or the first event it replaced, arrived
    arrived_ms: int | None = None  # with shaping: when it arrived; None if not recorded yet
    coalesced = 0  # how many earlier events of its key it replaced
    alone = False  # must not be batched again
    is_suspect = False  # it may have killed its workers, so nothing runs beside it
    crashes = 0  # if it blocks its key: how many attempts in a row have killed their process
    others: tuple[int, ...] = ()  # on the newest event of a batch: the other revisions
    failed_probes = 0  # how often it failed as the probe of a breaker, which uses no attempt
    epoch = 0  # the breaker's epoch when its attempt started
    took_ms: int | None = None  # the duration of its successful attempt, if it is to be reported
    # The trace context of its successful attempt, if the cluster accepts that with effects.
    traceparent: str | None = None
    # For a handover (see `work/handover.py`):
    is_kept = False  # this member has started it before its partition moved
    has_debt = False  # what its key has used of `rate_per_key` elsewhere has been looked up
    survivor: Survivor | None = None  # it gets this instead of a new attempt
    # For a hook on keys (see `work/key_hooks.py`):
    retry = 0  # its attempt when the cluster offered it; 0 if it is from the log
    resumed_at = 0  # the events of its key before this were obsolete when it was read
    dropped: set[int] | None = None  # if it is in `failed_keys`: the later events of its key
    key_flags = 0  # see `Succeeded.key_flags`
    is_filtered = False  # it is completed without an attempt
    # For a transaction (see `transactions/conflicts.py`):
    kept: Delivery | None = None  # the delivery of a finished event that may have to run again
    run_ms = 0  # the duration of its last run
    conflict: Conflict | None = None

    def __init__(self, delivery: Delivery, queue: KeyQueue, guard: Guard | None = None) -> None:
        self.delivery: Delivery | None = delivery  # cleared when finished, as it may be large
        self.revision = delivery.revision
        self.queue = queue  # while it is unfinished
        self.key = queue.name  # the ordering key
        self.size_bytes = size = delivery.event.size_bytes
        self.buffered_bytes = size if size > SNOOZED_EVENT_BYTES else 0  # see `work/buffer.py`
        self.partition = queue.partition
        self.state = QUEUED
        self.attempt = 1 if delivery.fact is None else 1 + delivery.failures  # running or next
        self.stop: Callable[[], None] | None = None  # stops the running attempt
        self.effects: tuple[Effect, ...] = ()
        self.effects_bytes = 0
        self.included = False  # part of the pending checkpoint
        if guard is not None:
            self.guard = guard
            self.alone = True

    @property
    def is_running(self) -> bool:
        return self.state in (ItemState.RUNNING, ItemState.STALE)

    @property
    def rank(self) -> int:
        """Its place in a conflict queue."""
        return self.revision if self.conflict is None else self.conflict.rank

    @property
    def defers(self) -> bool:
        """See `Conflict.defers`."""
        return self.conflict is not None and self.conflict.defers

    @property
    def may_lose(self) -> bool:
        """Whether it is a transaction that no reservation protects."""
        return self.conflict is not None and (self.conflict.is_slow or self.conflict.is_hopeless)

    @property
    def is_unstarted(self) -> bool:
        """Whether a newer event of its key may still replace it."""
        return (
            self.state is ItemState.QUEUED
            and not self.started
            and self.attempt == 1
            and self.failure is None
            and self.guard is None
        )

    @property
    def held_bytes(self) -> int:
        return self.effects_bytes + len(self.error or "") + size_of(self.failures)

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

    @property
    def keeps_failing(self) -> bool:
        """Whether more than its first attempt has failed, or the cluster tends to return it."""
        return self.attempt > 2 or bool(self.failed_probes) or self.may_lose

    def function_in(self, definition: HandlerDefinition) -> str | None:
        """Return the function of a `HookGroup` that handles it, or None for another handler."""
        assert self.delivery is not None, "it is not finished"
        return definition.function_of(self.delivery.topic)

    def read(self) -> Delivery | None:
        """Return its delivery with the payload, unless retention has removed that."""
        if self.reload is None or (self.delivery and self.delivery.event.data):
            return self.delivery
        return self.reload(self.revision, self.delivery)

    def load(self) -> bool:
        """Keep the payload until `unload`. If it is gone, return False and let the event fail."""
        if (delivery := self.read()) is None:
            self.failure = _REMOVED
            return False
        self.delivery = delivery
        return True

    def unload(self) -> None:
        if self.reload is not None and self.delivery is not None:
            self.delivery = self.delivery._replace(event=self.delivery.event._replace(data=()))

    def move_to(self, state: ItemState) -> None:
        assert state in TRANSITIONS[self.state], f"an event cannot go from {self.state} to {state}"
        self.state = state

    def finish(self) -> None:
        self.move_to(FINISHED)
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


class KeyQueue:
    """The unfinished events of one key, in order. Its state is its one reason to wait."""

    # Only rarely used fields default to class attributes, which are slower to read.
    due_ms = INTEGER_MAX  # when its wait ends
    has_snoozed = False  # it is repeating because of a snooze
    is_overloaded = False  # a call has expired in this queue

    def __init__(self, partition: PartitionWork, name: str) -> None:
        self.partition = partition
        self.name = name
        self.events: deque[Item] = deque()
        self.state = IDLE
        self.version = 0  # counts its transitions (see `KeyHeap`)
        self.running = 0  # how many of its events are running or stale
        self.since_ms = 0  # when its wait or attempt began; if it is repeating, its first attempt
        self.turn_began_ms = 0
        self.turn_ms = 0  # the duration of its last turn
        self.is_repeating = False  # its first event has failed, was snoozed, or keeps conflicting
        self.was_passed_over = False  # by a series or a batch, so it must lead its next turn
        self.held_for: KeyState | None = None  # while earlier outcomes are in `work/held.py`

    def move_to(self, state: KeyState) -> None:
        """Only the `Scheduler` calls this."""
        assert state in TRANSITIONS[self.state], f"a key cannot go from {self.state} to {state}"
        self.state = state
        self.version += 1

    def start(self, item: Item) -> None:
        item.move_to(RUNNING)
        self.running += 1

    def put_back(self, item: Item) -> None:
        """End an event's attempt without an outcome."""
        item.move_to(ItemState.QUEUED)
        item.unload()
        self.running -= 1

    def invalidate_running(self) -> None:
        """Let the running events not count, because an earlier one must run again."""
        for item in islice((each for each in self.events if each.is_running), self.running):
            if item.state is ItemState.RUNNING:
                item.move_to(ItemState.STALE)


class PendingRecord(NamedTuple):
    """A webhook attempt that no confirmed checkpoint has stored yet."""

    revision: int  # that of its `Item`; for a resent event, `fields` has the original one
    size_bytes: int
    fields: list[object]


class PartitionWork(OwnedPartition):
    """A handler's partition that this node owns."""

    __slots__ = (
        "attempt_records",
        "bytes",
        "drops",
        "failed_keys",
        "first_token",
        "folded_to",
        "held_bytes",
        "is_folded",
        "is_former",
        "is_reordering",
        "missing_from",
        "open",
        "others",
        "passed_calls",
        "paused",
        "queues",
        "reading",
        "scanned",
        "shelf",
        "skipped_after",
        "unfinished",
        "unreached",
    )

    def __init__(self, number: int, token: int, floor: int, completed: Iterable[int]) -> None:
        super().__init__(number, token, floor, completed)
        self.scanned = floor  # every event up to this revision has been read
        self.reading = False
        self.first_token = token  # this member has held its keys ever since it got this one
        self.is_former = False  # it has moved, and this member only finishes what it has started
        self.skipped_after = INTEGER_MAX  # from there, it has read only the events of survivors
        self.missing_from = INTEGER_MAX  # from there, retention may have removed its events
        self.others: tuple[Handover, ...] = ()  # what its former owners hold
        self.paused = False  # an operator paused the whole group
        self.is_reordering = False  # `order_by` changed, and running attempts use the old order
        self.open: dict[int, Item] = {}  # all in-flight events, by revision
        self.queues: dict[str, KeyQueue] = {}  # of the keys with unfinished events
        self.shelf = Shelf()  # the failing keys that have no queue
        # For a hook on keys: the failed event of each key, until it is checkpointed.
        self.failed_keys: dict[str, Item] = {}
        self.unfinished = 0  # how many of `open` are unfinished
        self.is_folded = False  # no event was completed since its last fold
        self.folded_to = 0  # the mark of that fold
        # How many completions a former owner has left above that mark. They count toward no limit,
        # because they can be folded only after this node has read past them.
        self.unreached = 0
        self.attempt_records: dict[attempt_log.AttemptKey, PendingRecord] = {}  # oldest first
        self.bytes = 0  # of the unfinished events in the buffer, and of the held outcomes
        self.held_bytes = 0
        # For `reading/lookahead.py`:
        self.drops = 0  # counts the events that were dropped, to be read again
        self.passed_calls = 0  # since their completions were last forgotten

    @property
    def is_quiet(self) -> bool:
        """Whether this node must not start new attempts for the partition."""
        return self.releasing or self.paused or self.is_reordering

    @property
    def unsettled(self) -> int:
        """The number of finished events above the floor, checkpointed or not. Hot path."""
        return len(self.completed_above) - self.unreached + len(self.open) - self.unfinished

    def is_held(self, item: Item) -> bool:
        """Return whether a former owner may be running an event."""
        return not item.is_kept and self.may_run_elsewhere(item.key, item.revision)

    def may_run_elsewhere(self, key: str, revision: int) -> bool:
        """An event that has left the log cannot hold its key, so the later ones wait instead."""
        oldest = min(revision, self.missing_from)
        return any(oldest <= each.revision and each.holds(checksum_of(key)) for each in self.others)

    def add(self, delivery: Delivery, name: str, guard: Guard | None = None) -> Item:
        """Add an event to the queue of the key `name`. Hot path."""
        key = self.queue_of(name)
        item = Item(delivery, key, guard)
        key.events.append(item)
        self.open[item.revision] = item
        self.unfinished += 1
        self.bytes += item.buffered_bytes
        return item

    def unload(self, item: Item, reload: Reload) -> None:
        """Take an event's payload out of the buffer."""
        self.bytes -= item.buffered_bytes
        item.buffered_bytes, item.reload = 0, reload
        item.unload()

    def queue_of(self, name: str) -> KeyQueue:
        key = self.queues.get(name)
        if key is None:
            key = self.queues[name] = KeyQueue(self, name)
        return key

    def supersede(self, item: Item, delivery: Delivery) -> Item:
        """Replace an unstarted event with a newer one of its key. Return the older one, finished.

        Both stay in flight, so the floor cannot pass the newer one.
        """
        assert item.delivery is not None
        older = Item(item.delivery, item.queue)
        older.finish()
        older.replaced_by = delivery.revision
        self.open[older.revision] = older
        newer = Item(delivery, item.queue)
        self.bytes += newer.buffered_bytes - item.buffered_bytes
        item.delivery, item.revision, item.reload = delivery, newer.revision, None
        item.size_bytes, item.buffered_bytes = newer.size_bytes, newer.buffered_bytes
        self.open[item.revision] = item
        item.coalesced += 1
        return older

    def add_filtered(self, delivery: Delivery) -> Item:
        """Add a key change that the filter has excluded, as a finished event.

        The cluster must see it completed. Otherwise retention would treat it as unhandled when it
        removes the event, and the key would be retried from this change.
        """
        item = self.open[delivery.revision] = Item(delivery, KeyQueue(self, delivery.order_key))
        item.is_filtered = True
        item.finish()
        return item

    def finish(self, item: Item) -> None:
        """Finish the first event of a key. Hot path."""
        key = item.queue
        first = key.events.popleft()
        assert first is item, "events finish out of order"
        key.running -= item.state is RUNNING
        self.unfinished -= 1
        self.bytes -= item.buffered_bytes
        item.finish()

    def reopen(self, item: Item) -> None:
        """Make a finished event the first of its key again, and forget its outcome."""
        item.delivery, item.kept = item.kept, None
        if item.delivery is not None and self.failed_keys.get(item.delivery.order_key) is item:
            # It may succeed this time, so the events that its failure dropped are read again.
            del self.failed_keys[item.delivery.order_key]
            self.scanned = item.revision if self.reading else min(self.scanned, item.revision)
            self.reading = False
        item.move_to(ItemState.QUEUED)
        item.effects, item.effects_bytes = (), 0
        item.error = item.took_ms = item.traceparent = None
        item.skipped, item.others = False, ()
        item.queue = self.queue_of(item.key)
        item.queue.events.appendleft(item)
        item.unload()
        self.unfinished += 1
        self.bytes += item.buffered_bytes

    def hold(self, item: Item) -> None:
        """Count a finished event as unfinished, with the size of its outcome."""
        item.move_to(ItemState.HELD)
        item.queue = self.queue_of(item.key)
        self.unfinished += 1
        self.bytes += item.held_bytes
        self.held_bytes += item.held_bytes

    def end_hold(self, item: Item, state: ItemState) -> None:
        """Make a held event finished again, or drop it to be read again."""
        item.move_to(state)
        self.unfinished -= 1
        self.bytes -= item.held_bytes
        self.held_bytes -= item.held_bytes
        if state is ItemState.GONE:
            self.drops += 1
            del self.open[item.revision]
            self.failed_keys = {k: each for k, each in self.failed_keys.items() if each is not item}
            if not item.retry:
                self.scanned = min(self.scanned, item.revision - 1)

    def empty_row(self) -> list[object]:
        """Return a checkpoint row that completes nothing. `work/progress.py` lists the fields."""
        return [self.number, self.token, self.floor, [], False, 0, []]

    def drop_after(self, key: KeyQueue, revision: int) -> None:
        """Drop a key's last queued events, down to a revision. They will be read again."""
        events = key.events
        while events and events[-1].revision > revision and not events[-1].is_running:
            item = events.pop()
            self._drop(item)
            if not item.retry:
                self.scanned = min(self.scanned, item.revision - 1)

    def drop_shelf(self) -> None:
        """Drop the events of the shelf. They will be read again."""
        if self.shelf.keys:
            self.scanned = min(self.scanned, self.shelf.oldest() - 1)
            self.shelf = Shelf()
            self.drops += 1

    def drop_all(self) -> list[Item]:
        """Drop all events. Return the running ones, which the caller must stop."""
        running = [item for item in self.open.values() if item.is_running]
        for item in self.open.values():
            item.move_to(ItemState.GONE)
        for key in self.queues.values():
            key.events.clear()
            key.running = 0
        self.open.clear()
        return running

    def settle(self, floor: int, included: Sequence[int]) -> None:
        """Forget the events of a confirmed checkpoint, which the cluster now tracks."""
        for revision in included:
            self.open.pop(revision).move_to(GONE)
        if floor > self.floor:
            self.unreached = 0
            self.is_folded = False
        # The retry of a failed key keeps its old revision, which is usually below the floor.
        self.record(floor, [each for each in included if each > self.floor])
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

    def forget_calls(self, revisions: Iterable[int]) -> None:
        """Forget completions that the cluster no longer stores (`replicated/passed_calls.py`)."""
        for revision in revisions:
            self.completed_above.pop(revision, None)
        self.unreached = min(self.unreached, len(self.completed_above))

    def discard(self, item: Item) -> None:
        """Drop an event that is obsolete or shelved. The reader does not offer it again."""
        item.queue.events.remove(item)
        item.queue.running -= item.is_running
        self._drop(item)

    def _drop(self, item: Item) -> None:
        item.move_to(ItemState.GONE)
        del self.open[item.revision]
        self.unfinished -= 1
        self.bytes -= item.buffered_bytes
        self.drops += 1
