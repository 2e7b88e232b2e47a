"""Move the keys of one handler between their states. README.md describes the design.

Only this module changes a key's state. A ready key is in `turns`, and a waiting key in `waiting`,
with a timer if its wait has an end. `HandlerWork` changes a key's events, and then calls `update`.
This module does no I/O.
"""

from collections import OrderedDict, defaultdict
from collections.abc import Callable, Iterable, Sequence
from itertools import islice
from typing import Final

from hooks.attempts.metrics import HandlerMetrics
from hooks.configuration.definition import HandlerDefinition
from hooks.configuration.webhook_settings import WebhookSettings
from hooks.execution.events.partition import Item, KeyQueue, PartitionWork
from hooks.execution.events.states import ACTIVE, IDLE, POLICY_WAITS, READY, HandlerHold, KeyState
from hooks.execution.events.survivors import Survivor
from hooks.execution.scheduling import batches
from hooks.execution.scheduling.conflict_queues import ConflictQueues
from hooks.execution.scheduling.key_heap import KeyHeap
from hooks.execution.scheduling.outage import Outage
from hooks.execution.scheduling.overload import Overload
from hooks.execution.scheduling.shaping import Shaping, shaping
from hooks.execution.scheduling.turns import Turns
from hooks.limits import HookLimits
from tremula.limits.events import INTEGER_MAX

Blocked = Callable[[Item], bool]
_CANCEL_POLL_MS: Final = 2_000  # for a call or timer, which may be cancelled while its event waits
_TIMERS_PER_TURN: Final = 2_048  # the event loop runs before the rest
_MAY_JOIN_BATCH: Final = frozenset((KeyState.READY, KeyState.BATCH, KeyState.CONFLICT))


class Scheduler:
    """The keys of one handler on one member."""

    def __init__(self, definition: HandlerDefinition, limits: HookLimits) -> None:
        """The partition count is that of the group and never changes."""
        self.definition = definition
        self.metrics = HandlerMetrics()
        self.now_ms = 0  # as of the last call of `HandlerWork` that had the time
        self.turns = Turns(definition)
        self.waiting: defaultdict[KeyState, OrderedDict[KeyQueue, None]] = defaultdict(OrderedDict)
        self.shaping: Shaping | None = shaping(definition, limits, definition.partitions)
        self.conflicts = ConflictQueues()
        self.outage = Outage(max(1, limits.handler_events_max // 2))
        self.overload = Overload(self.turns)
        self.batches = batches.Batches()
        self.batch_bytes_max = INTEGER_MAX  # set by the buffer
        self.survivors: dict[str, list[Survivor]] = {}  # by key
        self.stored_debt_ms: Callable[[str], int] = lambda key: 0  # see `key_rates`
        self.awaits_commit: Blocked | None = None  # see `Transactions.hold_keys`
        self._limits = limits
        self._partitions = definition.partitions
        self._timers = KeyHeap()
        self._unchecked: list[KeyQueue] = []  # the rest of the current round of `release_unblocked`
        self._arrived: list[Item] = []  # their arrival time is not recorded yet
        self._rate_counted_ms: int | None = None  # the last rate-limit wait counted in the metrics

    def set_policy(self, definition: HandlerDefinition, owned: int) -> None:
        """Switch to a new policy. `owned` is the number of partitions that this member owns."""
        has_new_receiver = _url_of(definition) != _url_of(self.definition)
        self.definition = definition
        self.turns.definition = definition
        self.shaping = shaping(definition, self._limits, self._partitions, self.shaping)
        self.set_owned(owned)
        for reason in POLICY_WAITS:
            self.release(reason)
        if has_new_receiver:
            self.end_pause()

    def end_pause(self) -> None:
        """Close the breaker, and retry the failed events, which may wait for `Retry-After` too."""
        if self.shaping is not None and self.shaping.breaker is not None:
            self.shaping.breaker.reset()
        self.outage.failures = 0
        self.release(KeyState.RETRY)

    def set_owned(self, partitions: int) -> None:
        """Set the number of partitions that this member owns."""
        if self.shaping is not None:
            self.shaping.set_owned(partitions)
        rate = self.shaping and self.shaping.rate
        self.turns.interval_ms = rate.interval_ms if rate else 0

    # Transitions

    def update(self, key: KeyQueue, first: bool = False) -> None:
        """End a key's turn or wait, unless one of its events is still running. Hot path.

        With `first`, it goes before the other ready keys.
        """
        if key.running:
            return
        if key.events and key.partition.is_quiet:
            key.partition.drop_after(key, 0)
        if key.held_for is not None:
            self._hold(key, key.held_for)
        elif not key.events:
            self._remove(key)
        elif key.name in self.survivors or (
            key.partition.others and key.partition.is_held(key.events[0])
        ):
            self._hold(key, KeyState.HANDOVER)
        elif key in self.conflicts.by_key:
            self.delay(key, KeyState.CONFLICT)
            self.conflicts.enqueue(key)
        else:
            self._move(key, READY)
            self.turns.add(key, self.now_ms, first=first)

    def _hold(self, key: KeyQueue, reason: KeyState) -> None:
        """Let a key wait even beyond the deadline of a call."""
        self.conflicts.leave(key)
        self.outage.retrying.discard(key)
        self._move(key, reason)
        self.waiting[reason][key] = None
        key.due_ms = INTEGER_MAX

    def delay(self, key: KeyQueue, reason: KeyState, due_ms: int = INTEGER_MAX) -> None:
        """Let a key wait until `due_ms`, or until `update` is called."""
        self._move(key, reason)
        self.waiting[reason][key] = None
        self.conflicts.end_turn(key)
        if not key.is_repeating:
            key.since_ms = self.now_ms
        self._set_timer(key, due_ms)

    def repeat(self, items: Sequence[Item], reason: KeyState, due_ms: int) -> None:
        """Let the events of an attempt run again at `due_ms`, here or on their next owner."""
        for item in items:
            item.queue.put_back(item)
        for key in dict.fromkeys(item.queue for item in items):
            self.conflicts.leave(key)
            key.is_repeating = True
            key.has_snoozed = reason is KeyState.SNOOZE
            if key.has_snoozed:  # it uses up no attempts, so another key may try
                self.outage.retrying.discard(key)
            if key.partition.is_quiet or key.running:
                self.update(key)
            else:
                self.delay(key, reason, due_ms)

    def finish(self, item: Item) -> None:
        """Finish the first event of a key. Its trouble ends with it. Hot path."""
        key = item.queue
        item.partition.finish(item)
        if self.outage.retrying:
            self.outage.retrying.discard(key)
        if key.is_repeating:
            key.is_repeating = key.has_snoozed = False
        if not key.running:
            key.was_passed_over = False
            self.update(key)

    def release(self, reason: KeyState) -> None:
        """End all waits for one reason."""
        if waiting := self.waiting.get(reason):
            self._resume(list(waiting))

    def _resume(self, keys: Sequence[KeyQueue]) -> None:
        """Give back the turns that these keys could not use."""
        for key in reversed(keys):
            self.update(key, first=not key.is_repeating)

    def _move(self, key: KeyQueue, state: KeyState) -> None:
        """Take a key out of the collection of its old state. Hot path."""
        if key.state in self.waiting:
            del self.waiting[key.state][key]
        elif key.state is READY:
            self.turns.others.pop(key, self.turns.events).keys.pop(key, None)
        elif key.state is ACTIVE:
            if key in self.turns.running:
                self.turns.end(key, self.now_ms, state)
            key.turn_ms = self.now_ms - key.turn_began_ms
        key.move_to(state)

    def _remove(self, key: KeyQueue) -> None:
        self._move(key, IDLE)
        del key.partition.queues[key.name]
        self.outage.retrying.discard(key)
        if key in self.conflicts.by_key:
            self.conflicts.leave(key)

    # The ends of waits

    def wake(self, now_ms: int) -> None:
        """End the waits that are over."""
        self.now_ms = now_ms
        if self.shaping is not None:
            self._note_arrivals()
            for partition in self.batches.end_filling():
                self.recheck_batch(partition)
        if not self.waiting:
            return
        self._fire_timers(now_ms)
        if self.conflicts.by_key:
            self.begin_conflict_turns(now_ms)
        if held := self.waiting.get(KeyState.OUTAGE):
            for key in self.outage.released(held):
                key.is_repeating, key.since_ms = True, now_ms
                self.update(key)
            if probe := self.outage.choose_probe(held, now_ms):
                probe.is_repeating = False
                self.update(probe, first=True)

    def due_ms(self, now_ms: int) -> int | None:
        """Return when `wake` or `start` may succeed next without any other change, or None."""
        if not self.waiting and self.shaping is None:
            return None
        times = [self._timers.first_rank(), self.turns.due_ms(now_ms)]
        if self.shaping is not None and self.turns:
            _, held_until_ms = self.shaping.handler_hold(now_ms) or (None, None)
            times.append(held_until_ms)
        if self.waiting.get(KeyState.OUTAGE):
            times.append(self.outage.probe_ms)
        if len(self.waiting.get(KeyState.AFTER, ())) > self._limits.after_checks_max:
            times.append(now_ms + self._limits.after_turn_ms)
        if self.conflicts.by_key and self.conflicts.is_due:
            times.append(now_ms)
        return min((each for each in times if each is not None), default=None)

    def release_unblocked(self, blocked: Blocked) -> None:
        """Check some keys that wait for another handler: the newest, and the others in rounds."""
        waiting, count = self.waiting[KeyState.AFTER], self._limits.after_checks_max
        checked: Iterable[KeyQueue] = waiting
        if len(waiting) > count:
            self._unchecked = self._unchecked or [*reversed(waiting)]
            newest = [*islice(reversed(waiting), count // 4)]
            oldest = self._unchecked[len(newest) - count :]
            del self._unchecked[len(newest) - count :]
            checked = dict.fromkeys(reversed(newest + oldest))
        self._resume([key for key in checked if key in waiting and not blocked(key.events[0])])

    def note_arrival(self, item: Item) -> None:
        """Note a new event, or one that replaced another. `wake` records its arrival time."""
        self._arrived.append(item)
        if item.partition.unfinished >= self.definition.batch_max:  # full, unless some are running
            self.recheck_batch(item.partition)

    def recheck_batch(self, partition: PartitionWork) -> None:
        """Recheck a partition's waiting batch, because it may be full or cannot grow any more."""
        for key in self.batches.release(partition):
            self.update(key)

    def _note_arrivals(self) -> None:
        for item in self._arrived:
            item.arrived_ms = self.now_ms
            if item.first_ms is None:
                item.first_ms = self.now_ms
        self._arrived.clear()

    def _set_timer(self, key: KeyQueue, due_ms: int) -> None:
        key.due_ms = due_ms
        if (guard := key.events[0].guard) is not None:
            due_ms = min(due_ms, guard.deadline_ms, self.now_ms + _CANCEL_POLL_MS)
        if due_ms != INTEGER_MAX:
            self._timers.push(due_ms, key)

    def _fire_timers(self, now_ms: int) -> None:
        due: dict[KeyQueue, None] = {}
        while (timer_ms := self._timers.first_rank()) is not None and timer_ms <= now_ms:
            due[self._timers.pop()] = None
            if len(due) >= _TIMERS_PER_TURN:
                break
        delayed = []
        for key in due:
            if key.events[0].is_obsolete:  # it needs no slot
                self.conflicts.leave(key)
                key.is_repeating = False
                delayed.append(key)
            elif key.due_ms > now_ms:
                self._set_timer(key, key.due_ms)
            elif key.state is KeyState.CONFLICT:
                self._give_conflict_turn(key)
            elif key.is_repeating:
                self.update(key)
            else:
                delayed.append(key)
        self._resume(delayed)

    def begin_conflict_turns(self, now_ms: int) -> None:
        """Pass on the turns of conflict queues that have ended."""
        for key in reversed(self.conflicts.begin_turns(reads_committed=bool(self.awaits_commit))):
            conflict = key.events[0].conflict
            if conflict is not None and conflict.backoff_ms:
                self._set_timer(key, now_ms + conflict.backoff_ms)
            else:
                self._give_conflict_turn(key)

    def _give_conflict_turn(self, key: KeyQueue) -> None:
        """Let a key go first, because others wait for it and its reservation is running out."""
        item = key.events[0]
        self._move(key, KeyState.READY)
        key.is_repeating, key.has_snoozed = item.defers, False
        self.turns.add(key, self.now_ms, first=not (item.conflict and item.conflict.is_hopeless))

    # Starting

    def is_useless(self, item: Item) -> bool:
        """Return whether a call or a timer could not commit if it started now. Hot path."""
        if item.is_obsolete:
            if item.is_call and item.attempt == 1:
                self.overload.record_expiry(item)
            return True
        if not self.overload.is_measuring or not item.is_call:
            return False
        queue = self.conflicts.by_key.get(item.queue)
        ready = self.turns.queue_for(item).keys
        has_others = len(ready) > (item.queue in ready) or (queue is not None and queue.size > 1)
        if not has_others and not self.waiting.get(KeyState.CONFLICT):
            self.overload.record_empty(item, self.now_ms)
        return self.overload.is_too_late(item, self.now_ms, has_other_keys=has_others)

    def handler_hold(self, now_ms: int) -> HandlerHold | None:
        """Return why the whole handler is held on this member, or None."""
        hold = None if self.shaping is None else self.shaping.handler_hold(now_ms)
        return None if hold is None else hold[0]

    def start(self, key: KeyQueue, blocked: Blocked | None) -> Sequence[Item] | None:
        """Start the turn of a ready key, and return the events of its attempt. Hot path.

        There are none if the key has to wait. None means that the whole handler does.
        """
        item, shaped, now_ms = key.events[0], self.shaping, self.now_ms
        items = [item]
        if item.failure is None:  # otherwise the handler will not run, so no policy applies
            if shaped is not None and self._is_handler_held(shaped):
                return None
            if shaped is not None:
                self.inherit_debt(item)
            if self._must_wait(key, blocked):
                return ()
            if shaped is not None:
                if shaped.batch_max > 1 and batches.is_batchable(item):
                    items = self._gather(key, shaped, blocked)
                if not items or not all(each.load() for each in items if each.reload):
                    return ()
                shaped.start(items, now_ms)
        queue = self.turns.others.get(key, self.turns.events)
        for each in items:
            self.run(each)
        self.turns.begin(key if key.running else items[0].queue, queue, now_ms)
        if len(items) > 1:
            self.recheck_batch(key.partition)
        self.metrics.attempts += 1
        self.metrics.retries += items[-1].attempt > 1
        return items

    def inherit_debt(self, item: Item) -> None:
        """Continue the `rate_per_key` of the member that has committed the key's last event."""
        if self.shaping and self.shaping.key_rate and not item.has_debt:
            item.has_debt = True
            self.shaping.key_rate.inherit(item.key, self.stored_debt_ms(item.key), self.now_ms)

    def run(self, item: Item) -> None:
        """Add an event to the turn that is starting. Hot path."""
        key = item.queue
        if item.reload is not None:
            item.load()
        if not key.running:
            self._move(key, ACTIVE)
            key.turn_began_ms = self.now_ms
            if not key.is_repeating:
                key.since_ms = self.now_ms
            if key in self.conflicts.by_key:
                self.conflicts.by_key[key].in_turn.add(key)
        key.start(item)

    def next_in_series(self, head: KeyQueue) -> KeyQueue | None:
        """Return a key that may join the turn of `head`. Hot path."""
        if head in self.conflicts.by_key:
            return self.conflicts.by_key[head].waiting.first()
        key = next(iter(self.turns.running[head][0].keys), None)
        return None if key is None or key.was_passed_over or key in self.conflicts.by_key else key

    def _is_handler_held(self, shaped: Shaping) -> bool:
        self._note_arrivals()
        held, due_ms = shaped.handler_hold(self.now_ms) or (None, None)
        if held is HandlerHold.RATE and due_ms != self._rate_counted_ms:
            self._rate_counted_ms = due_ms
            self.metrics.rate_limited += 1
        return held is not None

    def _must_wait(self, key: KeyQueue, blocked: Blocked | None) -> bool:
        """Delay a ready key if it has a reason to wait. Hot path."""
        item = key.events[0]
        if blocked is not None and blocked(item):
            self.metrics.held_by_after += 1
            self.delay(key, KeyState.AFTER)
        elif self.awaits_commit is not None and self.awaits_commit(item):
            self.delay(key, KeyState.COMMIT)
        elif self.shaping is not None and (hold := self.shaping.event_hold(item, self.now_ms)):
            reason, due_ms = hold
            self.metrics.throttled += reason is KeyState.THROTTLE
            self.metrics.rate_limited += reason is KeyState.KEY_RATE
            self.delay(key, reason, due_ms)
        elif (self.outage.failures or self.outage.unstored) and not self.outage.may_start(
            key, self.definition
        ):
            self.delay(key, KeyState.OUTAGE)
            if item.attempt > 1:  # an untried key is a better probe
                self.waiting[KeyState.OUTAGE].move_to_end(key, last=False)
        else:
            return False
        return True

    def _gather(self, head: KeyQueue, shaped: Shaping, blocked: Blocked | None) -> list[Item]:
        """Return the next batch of `head`'s partition, or [] while it waits for more events."""
        now_ms, queues = self.now_ms, self.conflicts.by_key

        def may_join(key: KeyQueue) -> bool:
            return key.state is not KeyState.CONFLICT or queues[key] is queues.get(head)

        def may_start(item: Item) -> bool:
            return shaped.event_hold(item, now_ms) is None and not (blocked and blocked(item))

        if head not in queues and (due_ms := self.batches.fill(head, now_ms)) is not None:
            self.delay(head, KeyState.BATCH, due_ms)
            return []
        # Thousands of waits may end together. Compare only the keys that came first.
        keys_max = 0 if self.outage.is_on else self._limits.handler_events_max + shaped.batch_max
        others = (key for key in head.partition.queues.values() if key.state in _MAY_JOIN_BATCH)
        keys = dict.fromkeys([*islice(filter(may_join, others), keys_max), head])
        batch = batches.gather(head, keys, may_start, shaped.batch_max)
        fitting = batches.count_fitting(batch, self.batch_bytes_max)
        if fitting < len(batch):
            del batch[fitting:]
        elif len(batch) < shaped.batch_max and head not in queues and not self.outage.is_on:
            due_ms = self.batches.hold(batch, self.definition.batch_wait_ms, now_ms)
            if due_ms is not None:
                for item in batch:
                    if item.queue.state is KeyState.READY and item.queue not in queues:
                        self.delay(item.queue, KeyState.BATCH, due_ms)
                return []
        self.metrics.batches += 1
        self.metrics.batched += len(batch)
        return batch


def _url_of(definition: HandlerDefinition) -> str | None:
    settings = definition.settings
    return settings.url if isinstance(settings, WebhookSettings) else None
