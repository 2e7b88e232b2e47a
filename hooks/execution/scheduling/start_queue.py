"""Decide when each event of a handler may start on this node, and in which order.

This is the time-dependent half of `HandlerWork`, and it does no I/O. The first unfinished event of
each key waits in one of these collections:

    ready          for a free slot; `take` then checks the shaping (rates, debounce, breaker)
    _timers        for the end of a backoff, a snooze or a delay of the shaping
    _blocked       for another handler, which this one names in `after`
    _uncommitted   for the checkpoint of an earlier event of its key
    _filling       for more events of its batch to be read

`wake` and `release_committed` move events back to `ready`. An event that is dropped or rescheduled
leaves a stale entry behind. So every reader checks the event's state, and `sweep` removes them.
"""

from collections import deque
from collections.abc import Callable, Sequence
from heapq import heapify, heappop, heappush
from typing import Final

from hooks.attempts.metrics import HandlerMetrics
from hooks.configuration.definition import HandlerDefinition
from hooks.execution.events.partition import HoldReason, Item, ItemState, PartitionWork
from hooks.execution.scheduling import batches
from hooks.execution.scheduling.shaping import Shaping, shaping
from hooks.limits import HookLimits

Blocked = Callable[[Item], bool]
_CANCEL_POLL_MS: Final = 2_000  # for a timer whose function is snoozed, or waits for a retry


class StartQueue:
    """The events of one handler that may start now or later."""

    def __init__(self, definition: HandlerDefinition, limits: HookLimits) -> None:
        """The partition count is that of the group and never changes."""
        self.definition = definition
        self.metrics = HandlerMetrics()
        self.shaping: Shaping | None = shaping(definition, limits, definition.partitions)
        self.ready: deque[Item] = deque()
        self.is_full = False  # reading has stopped until an event finishes
        self.backlog_to = 0  # reading continues at once, up to this revision; 0 if it does not
        self.awaits_commit: Blocked | None = None  # see `Transactions.hold_keys`
        self.has_snoozed = False  # whether `snooze` was ever called
        self.recheck_ms = 0  # when the handler stops waiting for events that conflict (`Reruns`)
        self._uncommitted: list[Item] = []  # waiting for the next checkpoint
        self._filling: dict[PartitionWork, list[Item]] = {}  # the ready events of each batch
        self._limits = limits
        self._partitions = definition.partitions
        self._timers: list[tuple[int, int, Item]] = []  # heap of (due time, timer id, event)
        self._last_timer_id = 0
        self._timers_kept = 0  # the size of the heap after the last `sweep`
        self._blocked: deque[Item] = deque()  # waiting for another handler
        self._arrived: list[Item] = []  # their arrival time is not recorded yet
        self._rate_counted_ms: int | None = None  # the last rate-limit wait counted in the metrics

    def update(self, definition: HandlerDefinition, owned: int) -> None:
        """Switch to a new policy. `owned` is the number of partitions that this node owns."""
        self.definition = definition
        self.shaping = shaping(definition, self._limits, self._partitions, self.shaping)
        self.set_owned(owned)
        for _, _, item in sorted(self._timers, key=lambda entry: entry[:2]):
            if item.state is ItemState.HELD:  # the new policy may not hold it
                item.timer_id = 0
                self.make_ready(item)
        self.sweep()

    def set_owned(self, partitions: int) -> None:
        """Set the number of partitions that this node owns."""
        if self.shaping is not None:
            self.shaping.set_owned(partitions)

    def note_arrival(self, item: Item) -> None:
        """Note a new event, or one that replaced another. `wake` records its arrival time."""
        self._arrived.append(item)
        if item.partition.unfinished >= self.definition.batch_max:  # full, unless some are running
            self.recheck_batch(item.partition)

    def recheck_batch(self, partition: PartitionWork) -> None:
        """Recheck a partition's waiting batch, because it may be full or cannot grow any more."""
        head = partition.batch_head
        if head is not None and batches.is_waiting_for_batch(head):
            head.timer_id = 0
            self.make_ready(head)

    def make_ready(self, item: Item, first: bool = False) -> None:
        """Queue an event to start as soon as a slot is free. Hot path."""
        item.state = ItemState.READY
        if first:
            self.ready.appendleft(item)
        else:
            self.ready.append(item)

    def hold(self, item: Item, reason: HoldReason) -> None:
        """Take an event out of the ready queue, until the caller makes it ready again."""
        item.state, item.held, item.due_ms, item.timer_id = ItemState.HELD, reason, 0, 0
        while item in self.ready:
            self.ready.remove(item)

    def snooze(self, item: Item) -> None:
        """Count an event's key toward the limit of snoozed events only (docs/adr/0084)."""
        self.has_snoozed = True
        item.partition.snooze(item.key)

    def release_committed(self) -> None:
        """Check the events again that wait for a commit."""
        held, self._uncommitted = self._uncommitted, []
        for item in reversed(held):
            if item.state is ItemState.HELD and item.held is HoldReason.COMMIT:
                self.make_ready(item, first=True)

    def delay(self, item: Item, state: ItemState, due_ms: int) -> None:
        """Delay an event until `due_ms`."""
        self._last_timer_id += 1
        item.state, item.due_ms, item.timer_id = state, due_ms, self._last_timer_id
        # The event of a hook's timer may be cancelled while it waits, so `wake` polls it.
        is_cancellable = item.guard is not None and not item.is_call
        heappush(self._timers, (0 if is_cancellable else due_ms, self._last_timer_id, item))
        if len(self._timers) > 2 * max(self._limits.handler_events_max, self._timers_kept):
            self.sweep()

    def retry(self, items: Sequence[Item], due_ms: int, is_probe: bool) -> None:
        """Retry after a delay, here or on the next owner. Split a batch into single events."""
        is_batch = len(items) > 1
        self.metrics.batches_split += is_batch
        for item in items:
            if is_batch:
                item.alone = True  # the failed batch does not count as one of its attempts
            elif is_probe:
                item.failed_probes += 1
            else:
                item.attempt += 1
                # A hook on keys retries forever, so the key must not use up the buffer.
                if self.definition.keys is not None:
                    self.snooze(item)
        self.wait(items, due_ms)

    def wait(self, items: Sequence[Item], due_ms: int) -> None:
        """Let the events of an attempt that has ended start again at `due_ms`."""
        for item in items:
            if item.partition.is_quiet:
                item.partition.forget_running(item)
            elif item.is_first:
                self.delay(item, ItemState.WAITING, due_ms)
            else:
                item.state = ItemState.QUEUED

    def wake(self, now_ms: int) -> list[Item]:
        """Make due events ready. Return those whose filter must be evaluated again."""
        self._note_arrivals(now_ms)
        for partition, items in list(self._filling.items()):
            may_be_full = partition.unfinished >= self.definition.batch_max
            if may_be_full or not self._may_fill(items[0], now_ms):
                self.ready.extend(self._filling.pop(partition))
        woken: list[Item] = []
        while self._timers and self._timers[0][0] <= now_ms:
            entry = heappop(self._timers)
            if not _is_live_timer(entry):
                continue
            _, timer_id, item = entry
            if item.guard is None or item.due_ms <= now_ms or item.is_obsolete:
                woken.append(item)
            else:
                heappush(self._timers, (min(item.due_ms, now_ms + _CANCEL_POLL_MS), timer_id, item))
        for _ in range(min(len(self._blocked), self._limits.after_checks_max)):
            item = self._blocked.popleft()
            if item.state is ItemState.HELD:
                woken.append(item)
        # Probes take turns, or one bad event would keep the breaker open for all others.
        is_first = self.shaping is None or not self.shaping.is_tripped
        for item in reversed(woken) if is_first else woken:
            if item.failure is None and not item.was_snoozed:
                self.make_ready(item, first=is_first and not item.is_yielding)
        # Snoozed events go last, because there may be so many that no other would get a turn.
        for item in woken:
            if item.failure is None and item.was_snoozed:
                self.make_ready(item)
        return [item for item in woken if item.failure is not None]

    def due_ms(self, now_ms: int) -> int | None:
        """Return when the next timer expires that may let an event start, or None."""
        while self._timers and not _is_live_timer(self._timers[0]):
            heappop(self._timers)
        due_ms = self._timers[0][0] if self._timers else None
        if self.shaping is not None and self.ready:
            _, held_until_ms = self.shaping.handler_hold(now_ms) or (None, None)
            if held_until_ms is not None:
                due_ms = held_until_ms if due_ms is None else min(due_ms, held_until_ms)
        if self.recheck_ms > now_ms:
            due_ms = self.recheck_ms if due_ms is None else min(due_ms, self.recheck_ms)
        # One turn reads only one slice, and checks only some of the blocked events.
        if self._filling or len(self._blocked) > self._limits.after_checks_max:
            turn_ms = now_ms + self._limits.after_turn_ms
            due_ms = turn_ms if due_ms is None else min(due_ms, turn_ms)
        return due_ms

    def handler_hold(self, now_ms: int) -> HoldReason | None:
        """Return why the whole handler is held on this node, or None."""
        hold = None if self.shaping is None else self.shaping.handler_hold(now_ms)
        return None if hold is None else hold[0]

    def take(self, now_ms: int, blocked: Blocked | None) -> Sequence[Item]:
        """Return the events for the next attempt, marked as running. Hot path."""
        if self.shaping is not None or blocked is not None or self.awaits_commit is not None:
            return self._take_shaped(now_ms, blocked)
        ready = self.ready
        while ready:
            item = ready.popleft()
            if item.state is ItemState.READY:
                return self._start([item])
        return ()

    def sweep(self) -> None:
        """Remove stale entries now, because their timers may be far in the future."""
        self._timers = [entry for entry in self._timers if _is_live_timer(entry)]
        heapify(self._timers)
        self._timers_kept = len(self._timers)
        while self._filling:
            self.ready.extend(self._filling.popitem()[1])
        for queue, state in ((self.ready, ItemState.READY), (self._blocked, ItemState.HELD)):
            left = [item for item in queue if item.state is state]
            queue.clear()
            queue.extend(left)
        self._arrived = [item for item in self._arrived if item.state is not ItemState.GONE]

    def _note_arrivals(self, now_ms: int) -> None:
        for item in self._arrived:
            item.arrived_ms = now_ms
            if item.first_ms is None:
                item.first_ms = now_ms
        self._arrived.clear()

    def _take_shaped(self, now_ms: int, blocked: Blocked | None) -> Sequence[Item]:
        """Like `take`, but set aside each ready event that something still delays."""
        shaped, ready = self.shaping, self.ready
        self._note_arrivals(now_ms)
        while ready:
            item = ready[0]
            if item.state is not ItemState.READY:
                ready.popleft()
                continue
            if item.failure is not None:  # the handler will not run, so shaping does not apply
                ready.popleft()
                return self._start([item])
            if shaped is not None and (hold := shaped.handler_hold(now_ms)) is not None:
                self._count_wait(*hold)
                return ()
            ready.popleft()
            if self._is_held(item, now_ms, blocked):
                continue
            if shaped is None:
                return self._start([item])
            items = [item]
            if shaped.batch_max > 1 and batches.is_batchable(item):
                items = self._gather(item, now_ms, blocked)
                if not items:
                    continue
            shaped.start(items, now_ms)
            return self._start(items)
        return ()

    def _is_held(self, item: Item, now_ms: int, blocked: Blocked | None) -> bool:
        if blocked is not None and blocked(item):
            self.metrics.held_by_after += item.held is not HoldReason.AFTER
            item.state, item.held, item.due_ms, item.timer_id = (
                ItemState.HELD,
                HoldReason.AFTER,
                0,
                0,
            )
            self._blocked.append(item)
            return True
        if self.awaits_commit is not None and self.awaits_commit(item):
            item.state, item.held, item.due_ms, item.timer_id = (
                ItemState.HELD,
                HoldReason.COMMIT,
                0,
                0,
            )
            self._uncommitted.append(item)
            return True
        hold = None if self.shaping is None else self.shaping.event_hold(item, now_ms)
        if hold is None:
            return False
        held, due_ms = hold
        self.metrics.throttled += held is HoldReason.THROTTLE
        self.metrics.rate_limited += held is HoldReason.KEY_RATE
        item.held = held
        self.delay(item, ItemState.HELD, due_ms)
        return True

    def _gather(self, head: Item, now_ms: int, blocked: Blocked | None) -> list[Item]:
        """Return the next batch of `head`'s partition, or [] while it waits for more events."""
        shaped, partition = self.shaping, head.partition
        assert shaped is not None
        if partition in self._filling:
            self._filling[partition].append(head)
            return []

        def may_start(item: Item) -> bool:
            return shaped.event_hold(item, now_ms) is None and not (blocked and blocked(item))

        found = batches.gather(partition, may_start)
        batch, rest = found[: shaped.batch_max], found[shaped.batch_max :]
        partition.batch_head = next(filter(batches.is_waiting_for_batch, rest), None)
        if len(batch) < shaped.batch_max and partition.reading and not self.is_full:
            if self._may_fill(head, now_ms):
                self._filling[partition] = [head]
                return []
            due_ms = batches.due_ms(batch, self.definition.batch_wait_ms)
            if due_ms is not None and due_ms > now_ms:
                head.held = HoldReason.BATCH
                self.delay(head, ItemState.HELD, due_ms)
                partition.batch_head = head
                return []
        if head not in batch:  # older events filled the batch
            self.ready.append(head)
        self.metrics.batches += 1
        self.metrics.batched += len(batch)
        return batch

    def _may_fill(self, item: Item, now_ms: int) -> bool:
        """Return whether an event may wait for the backlog to fill its batch."""
        partition = item.partition
        has_backlog = partition.reading and partition.scanned < self.backlog_to
        if not has_backlog or item.first_ms is None:
            return False
        return now_ms < item.first_ms + batches.FILL_MS

    def _start(self, items: list[Item]) -> list[Item]:
        metrics = self.metrics
        for item in items:
            item.state = ItemState.RUNNING
        metrics.attempts += 1
        metrics.retries += items[-1].attempt > 1
        return items

    def _count_wait(self, held: HoldReason, due_ms: int | None) -> None:
        if held is HoldReason.RATE and due_ms != self._rate_counted_ms:
            self._rate_counted_ms = due_ms
            self.metrics.rate_limited += 1


def _is_live_timer(entry: tuple[int, int, Item]) -> bool:
    """Return whether a heap entry is still valid. Its event may have started or been dropped."""
    _, timer_id, item = entry
    return item.timer_id == timer_id and item.state in (ItemState.WAITING, ItemState.HELD)
