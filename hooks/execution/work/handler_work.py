"""Decide what one handler on one node reads, starts and checkpoints.

`offer` queues an event behind the earlier ones of its key, `take` returns the events for the next
attempt, and `end` retries or finishes them. They then wait in `finished` for a *checkpoint*, the
write that commits them. At a limit, reading stops and nothing is dropped. The hook service calls
these methods and does all I/O. A partition's *floor* is the revision up to which all is committed.

One pass over the log serves all partitions of all handlers. `position` is how far this handler has
read: every partition that is reading has been offered all events up to it. A partition stops
reading when it is released, or parked because it has too many unfinished events. It then keeps its
own position in `scanned`. When it resumes, the handler rewinds to that position, and the other
partitions skip the events that they already have. A handler that has read everything *follows* a
`SharedPosition`, so that events that do not match it cost it nothing.

Debounce and throttle coalesce events: a newer event replaces an unstarted one of the same key,
which is marked finished. The newer event is then in flight in the same partition, and the floor
never passes an in-flight event. So after a crash, a pause or a handover, either both are read again
or only the newer one. The newest event is never lost, and an older one is never handled after it.
"""

from collections import deque
from collections.abc import Callable, Iterable, Sequence
from typing import Final

from hooks import routing
from hooks.attempts.metrics import HandlerMetrics
from hooks.configuration.definition import HandlerDefinition
from hooks.configuration.terms import OrderBy
from hooks.execution.events import guards
from hooks.execution.events.key_changes import KeyChanges
from hooks.execution.events.partition import HoldReason, Item, ItemState, PartitionWork
from hooks.execution.events.selection import DecideFilter, Selection
from hooks.execution.scheduling import retry, series, suspects
from hooks.execution.scheduling.start_queue import Blocked, StartQueue
from hooks.execution.transactions.conflicts import Transactions
from hooks.execution.work.buffer import Buffer
from hooks.limits import HookLimits
from hooks.ports import Keys
from pubsub.group_state import inheritance
from pubsub.groups import Assignment
from tremula.effects import Effect
from tremula.groups.assignment import partition_of
from tremula.runtime.api.delivery import Delivery
from tremula.runtime.calls.outcomes import Failed, Outcome, Postponed
from tremula.values.read_sets import CHECK

FILTER_POLL_MS: Final = 20  # how often a blocked event polls for its filter's decision
_EMPTY_COMMIT: Final = (Effect(CHECK, ([], 0)),)


class SharedPosition:
    """The revision up to which no event has matched any of the handlers that follow it."""

    def __init__(self) -> None:
        self.revision = 0
        self.followers: dict[HandlerWork, None] = {}


class HandlerWork:
    """The partitions and in-flight events of one handler on one node."""

    def __init__(
        self,
        definition: HandlerDefinition,
        limits: HookLimits,
        bytes_max: int,
        decide_filter: DecideFilter = routing.decide_filter,
        keys: Keys | None = None,
    ) -> None:
        """`bytes_max` is this handler's share of the node's buffer for unfinished events.

        The partition count is that of the group and never changes.
        """
        self.definition = definition
        self.partitions: dict[int, PartitionWork] = {}
        self.inherited = inheritance.NOTHING  # what was completed before a deploy or a fold
        self.selection = Selection(decide_filter, limits)
        self.suspects: dict[int, int] = {}  # by revision: the workers lost (see `suspects`)
        self.position = 0
        self.matched_to = 0  # no event after it, up to `position`, matches the pattern
        self.round_end = 0  # the last event of the latest round of keys (see `key_hooks`)
        self.running = 0
        self.pace = series.Pace()
        self.key_changes = KeyChanges()
        self.retry_times = retry.RetryTimes()
        self.finished: deque[Item] = deque()  # in order of completion
        self.finished_since_ms: int | None = None
        self.effects_bytes = 0  # the size of the finished events' effects
        self.is_awaited = False  # other handlers run `after` it
        self._limits = limits
        self._starts = StartQueue(definition, limits)
        self.transactions = Transactions(self._starts, self.finished, keys)
        self.buffer = Buffer(self.partitions, self.transactions, limits, bytes_max)
        self.partition_count = definition.partitions
        self._by_handler = definition.order_by is OrderBy.HANDLER
        self._followed: SharedPosition | None = None
        self._following = 0  # events that wait for their turn in a series
        self._in_pass = False
        self._last_revision = 0  # of the log, when the pass began
        self._stopped_at: int | None = None  # the first event that this pass could not accept

    @property
    def metrics(self) -> HandlerMetrics:
        """The handler's counters, which may be inherited from an earlier `HandlerWork`."""
        return self._starts.metrics

    @metrics.setter
    def metrics(self, metrics: HandlerMetrics) -> None:
        self._starts.metrics = metrics

    def update(self, definition: HandlerDefinition) -> None:
        """Switch to a new policy. In-flight events that the old policy selected are kept."""
        self.unfollow()
        self.matched_to = max(self.matched_to, self.position)
        self.definition = definition
        by_handler = definition.order_by is OrderBy.HANDLER
        if by_handler is not self._by_handler:
            self._by_handler = by_handler
            for partition in self.partitions.values():
                was_quiet, partition.is_reordering = partition.is_quiet, True
                if not was_quiet:
                    self._quiesce(partition)
        self._starts.update(definition, len(self.partitions))
        self.transactions.update()

    # Ownership

    def assign(
        self, owned: Iterable[Assignment], completed: Callable[[int], Sequence[int]]
    ) -> list[Item]:
        """Apply the assignments. Return the events whose attempts must be stopped.

        `completed` returns the completions above the floor of a newly assigned partition.
        """
        self.unfollow()
        mine = {assignment.partition: assignment for assignment in owned}
        stopped: list[Item] = []
        for partition in list(self.partitions.values()):
            assignment = mine.get(partition.number)
            if assignment is None or assignment.token != partition.token:
                stopped += self._lose(partition)
        for assignment in mine.values():
            held = self.partitions.get(assignment.partition)
            if held is None:
                self._take_over(assignment, completed(assignment.partition))
                continue
            was_quiet = held.is_quiet
            held.releasing, held.paused = assignment.releasing, assignment.paused
            if held.is_quiet and not was_quiet:
                self._quiesce(held)
            elif was_quiet and not held.is_quiet:  # resumed, or its next owner has left
                self._resume_reading(held)
        self._starts.set_owned(len(self.partitions))
        return stopped

    def lose_all(self) -> list[Item]:
        """Drop all partitions when the session ends. Return the events that must be stopped."""
        stopped: list[Item] = []
        for partition in list(self.partitions.values()):
            stopped += self._lose(partition)
        self._starts.set_owned(0)
        return stopped

    # Reading

    def follow(self, shared: SharedPosition, last_revision: int) -> None:
        """Advance with `shared` from now on, if this handler is reading and has read everything."""
        if self.position < last_revision or not any(p.reading for p in self.partitions.values()):
            return
        if not shared.followers:
            shared.revision = last_revision
        shared.followers[self] = None
        self._followed = shared

    def unfollow(self) -> None:
        """Continue with a position of its own. This must precede any change of what it reads."""
        if (shared := self._followed) is not None:
            self.position = max(self.position, shared.revision)
            del shared.followers[self]
            self._followed = None

    def can_read(self, last_revision: int, is_waiting: bool = False) -> bool:
        """Return whether this handler can read more. Call this before every pass.

        `is_waiting` means that its filter is still being evaluated.
        """
        self._in_pass = False
        self._last_revision = last_revision
        self._starts.backlog_to = 0
        if self.position >= last_revision or is_waiting:
            return False
        reading = [partition for partition in self.partitions.values() if partition.reading]
        has_capacity = (
            self.buffer.measure(reading, self.definition.batch_max)
            and len(self.finished) < 2 * self._limits.unsettled_events_max  # some never run
        )
        if not has_capacity and not self._starts.is_full:
            for partition in reading:
                self._starts.recheck_batch(partition)
        self._starts.is_full = not has_capacity
        self._in_pass = bool(reading) and has_capacity
        return self._in_pass

    def offer(
        self, delivery: Delivery, guard: guards.Guard | None = None, failure: Failed | None = None
    ) -> None:
        """Offer an event that matches the handler's pattern, in log order. Hot path."""
        if (revision := delivery.revision) > self.matched_to:
            self.matched_to = revision
        if revision <= self.position or not self._in_pass:
            return
        key = delivery.order_key
        partition = self.partitions.get(partition_of(key, self.partition_count))
        if (
            partition is None
            or not partition.reading
            or revision <= partition.scanned
            or revision in partition.completed_above
            or revision in partition.open
            or (revision <= self.inherited.last_revision and self.inherited.covers(key, revision))
        ):
            return
        if self.buffer.must_park(partition):
            partition.scanned = revision - 1
            partition.reading = False
            self.metrics.partitions_parked += 1
            self._starts.recheck_batch(partition)
        elif (
            self.buffer.events_left <= 0
            or self.buffer.bytes_left <= 0
            or not self.accept(delivery, partition, guard, failure)
        ):
            self._stopped_at = revision
            self._in_pass = False

    def accept(
        self,
        delivery: Delivery,
        partition: PartitionWork,
        guard: guards.Guard | None = None,
        failure: Failed | None = None,
    ) -> bool:
        """Add or skip an event, whatever the limits. Return False if its filter is undecided."""
        if failure is None:
            verdict = self.selection.select(self.definition, delivery, guard, self.metrics)
            if verdict is None:
                return False
            is_wanted, failure = verdict
            if not is_wanted:
                if delivery.is_change:
                    self.finished.append(partition.add_filtered(delivery))
                return True
        shaped, key = self._starts.shaping, "" if self._by_handler else delivery.order_key
        if delivery.redrives and failure is None:
            failure = self.key_changes.check_redrive(delivery, partition)
        losses = self.suspects.get(delivery.revision) if self.suspects else None
        if shaped is not None and shaped.coalesces and failure is None and losses is None:
            queue = partition.queues.get(key)
            if queue and queue[-1].is_unstarted and guard is None:
                self._coalesce(queue[-1], delivery)
                return True
        item = Item(delivery, partition, key, guard)
        self.buffer.events_left -= 1
        self.buffer.bytes_left -= item.size_bytes
        if losses is not None:
            suspects.isolate(item, losses)
        if failure is not None:
            item.failure = failure
        if partition.add(item):
            self._starts.make_ready(item)
        if shaped is not None:
            self._starts.note_arrival(item)
        return True

    def advance(self, revision: int) -> None:
        """End a pass that offered events up to `revision`, or up to the first one not accepted."""
        self._in_pass = False
        if self._stopped_at is not None:
            revision = self._stopped_at - 1
            self._stopped_at = None
        self.position = max(self.position, revision)
        if self.position < self._last_revision:
            self._starts.backlog_to = self._last_revision

    def position_of(self, partition: PartitionWork) -> int:
        """Return the revision up to which a partition's events have been read."""
        if partition.reading:
            shared = 0 if self._followed is None else self._followed.revision
            return max(partition.scanned, self.position, shared)
        return partition.scanned

    # Attempts

    def wake(self, now_ms: int) -> int | None:
        """Make ready the events that waited for a timer or another handler. Return `due_ms`."""
        for item in reversed(self._starts.wake(now_ms)):
            self._refilter(item, now_ms)
        if self.finished and self.finished_since_ms is None:
            self.finished_since_ms = now_ms
        return self.due_ms(now_ms)

    def due_ms(self, now_ms: int) -> int | None:
        """Return when the next timer expires that may let an event start, or None."""
        return self._starts.due_ms(now_ms)

    def handler_hold(self, now_ms: int) -> HoldReason | None:
        """Return whether the breaker or the rate limit holds the whole handler, or None."""
        return self._starts.handler_hold(now_ms)

    def take(self, now_ms: int, blocked: Blocked | None = None) -> Sequence[Item]:
        """Return the events for the next attempt, if one may start now. Hot path.

        Several events form a batch from one partition, in log order. `blocked` returns whether an
        event must wait for another handler.
        """
        if (
            self.running >= self.definition.concurrency
            or len(self.finished) + self._following >= self._limits.unsettled_events_max
            or self.effects_bytes >= 2 * self._limits.checkpoint_bytes_max
            or (self.transactions.losers and not self.transactions.may_start(self.running, now_ms))
        ):
            return ()
        ready = self._starts.ready
        while ready and (ready[0].state is not ItemState.READY or ready[0].is_obsolete):
            if (item := ready.popleft()).state is ItemState.READY:
                self._finish([item], now_ms)
        items = self._starts.take(now_ms, blocked)
        if items:
            self.running += 1
        return items

    def take_following(self, head: Item, *, with_traces: bool = True) -> Sequence[Item]:
        """Return the events that may follow an attempt from `take` in a series. Hot path."""
        count_max = self.pace.series_length - 1
        if count_max <= 0 or self.definition.submits_jobs or self._starts.awaits_commit:
            return ()
        if self._starts.shaping is not None or self.definition.after:  # each start is a decision
            return ()
        free = self._limits.unsettled_events_max - len(self.finished) - self._following
        count_max = min(count_max, free)
        following = series.gather(head, self._starts.ready, count_max, with_traces=with_traces)
        self._following += len(following)
        return following

    def begin_following(self, count: int) -> None:
        """Record that attempts of a series have started. Each needs its `end` or `cancel`."""
        self._following -= count
        self.running += count
        self.metrics.attempts += count

    def return_following(self, items: Sequence[Item], *, were_held: bool) -> None:
        """Put back the events that a series has not started, perhaps for a slow or failed one."""
        self._following -= len(items)
        for item in items:
            item.stop = None
            item.was_returned |= were_held
        self._put_back(items)

    def end(
        self,
        items: Sequence[Item],
        outcome: Outcome,
        now_ms: int,
        random: float,
        took_ms: int = 0,
    ) -> None:
        """Apply an attempt's outcome. `random`, in [0, 1), is the jitter for the retry delay."""
        self.running -= 1
        newest = items[-1]
        if newest.is_suspect:
            newest.is_suspect = suspects.is_crash(outcome)
        if self.transactions.losers and any(item.is_stale for item in items):
            self._discard(items)
            return
        if isinstance(outcome, Postponed):
            self._snooze(items, now_ms + (outcome.delay_ms or self._limits.backoff_first_ms))
            return
        shaped, is_probe = self._starts.shaping, False
        if shaped is not None and newest.failure is None:
            is_probe = shaped.is_probe(newest)
            hold_handler_ms = outcome.hold_handler_ms if isinstance(outcome, Failed) else None
            failed = isinstance(outcome, Failed)
            self.metrics.breaker_opened += shaped.end(newest, failed, now_ms, hold_handler_ms)
        if newest.state is ItemState.GONE:
            return
        if not isinstance(outcome, Failed):
            if outcome.key_flags != newest.key_flags:
                newest.key_flags = outcome.key_flags
            if outcome.took_us is not None:
                self.pace.record(outcome.took_us)
            effects = outcome.effects and (
                guards.check_timers(self.definition, outcome.effects)
                or self.transactions.prepare(outcome, took_ms)
            )
            if not isinstance(effects, Failed):
                self._succeed(items, effects, now_ms, took_ms)
                return
            outcome = effects
        # The attempt has failed. A probe of the circuit breaker does not use up an attempt.
        is_probe = is_probe and not retry.blames_event(outcome)
        retries = retry.policy_of(self.definition, self._limits)
        is_exhausted = not is_probe and retry.gives_up(
            newest, outcome, self.definition, retries, self.retry_times, now_ms
        )
        blocks = retry.blocks(self.definition) and not (outcome.never_blocks or newest.is_call)
        if len(items) > 1 or blocks or not (outcome.final or is_exhausted):
            planned_ms = retries.backoff.random_delay_ms(newest.attempt, random)
            if outcome.retry_in_ms is not None:
                planned_ms = outcome.retry_in_ms
            due_ms = now_ms + max(planned_ms, outcome.retry_after_ms or 0)
            if due_ms < newest.deadline_ms:
                self._starts.retry(items, due_ms, is_probe)
                return
        if outcome.reads and self.transactions.repeats_failure(items, outcome, now_ms, took_ms):
            return
        retry.record_failure(newest, self.definition, outcome.error)
        self._finish(items, now_ms)

    def _succeed(
        self, items: Sequence[Item], effects: tuple[Effect, ...], now_ms: int, took_ms: int
    ) -> None:
        newest = items[-1]
        if newest.guard is not None:
            effects = newest.guard.protect(effects)
        if not effects and newest.key_flags and len(items) > 1:
            effects = _EMPTY_COMMIT  # an obsolete change may have cancelled those of other keys
        if effects:
            if self.transactions.repeats_success(items, effects, now_ms, took_ms):
                return
            newest.effects = effects
            newest.effects_bytes = sum([effect.size_bytes for effect in effects])
        if self.definition.report_executions:
            newest.took_ms = took_ms
        self.key_changes.record(items)
        self._finish(items, now_ms)

    def cancel(self, items: Sequence[Item]) -> None:
        """Put back the events of a stopped attempt, which does not count as a failure."""
        self.running -= 1
        self.metrics.cancelled += 1
        self._discard(items)

    def _discard(self, items: Sequence[Item]) -> None:
        if self._starts.shaping is not None:
            self._starts.shaping.cancel(items[-1])
        self._put_back(items)

    def _put_back(self, items: Sequence[Item]) -> None:
        for item in reversed(items):
            if item.state is ItemState.GONE:
                continue
            if item.is_stale:
                self.transactions.put_back_stale(item)
            elif item.partition.is_quiet:
                item.partition.forget_running(item)
            elif item.is_first:
                self._starts.make_ready(item, first=True)
            else:
                item.state = ItemState.QUEUED

    def snooze_key(self, item: Item) -> None:
        """Count the events of a waiting key toward a separate limit, so that reading goes on."""
        self._starts.snooze(item)

    def forget_settled(self) -> None:
        """Drop the finished events that are checkpointed or were lost with their partition."""
        unsettled = [item for item in self.finished if item.state is ItemState.FINISHED]
        self.finished.clear()
        self.finished.extend(unsettled)
        self.transactions.on_settled()
        self.key_changes.forget_settled()
        self.effects_bytes = sum(item.effects_bytes for item in self.finished)
        if not self.finished:
            self.finished_since_ms = None

    def unpark(self) -> None:
        """Resume reading for parked partitions that are below half of their limits."""
        for partition in self.partitions.values():
            if partition.is_reordering and not self.buffer.waits(partition):
                partition.is_reordering = False  # no event has the old order
            stopped = not partition.reading and not partition.is_quiet
            if stopped and self.buffer.can_resume(partition):
                self._resume_reading(partition)

    # Queries

    @property
    def is_in_pass(self) -> bool:
        """Whether `can_read` has admitted it to a pass that `advance` has not ended."""
        return self._in_pass or self._stopped_at is not None

    @property
    def is_full(self) -> bool:
        """Whether all reading has stopped until an event finishes."""
        return self._starts.is_full

    @property
    def has_snoozed(self) -> bool:
        """Whether a key was snoozed or stuck at any time."""
        return self._starts.has_snoozed

    @property
    def has_ready(self) -> bool:
        """Whether an event is waiting for a free slot."""
        return bool(self._starts.ready)

    @property
    def has_events(self) -> bool:
        """Whether any event is in flight."""
        return bool(self.running) or any(each.open for each in self.partitions.values())

    # Private

    def _refilter(self, item: Item, now_ms: int) -> None:
        """Evaluate the current filter again for an event that blocks its key.

        The event is blocked because this filter or an earlier one failed on it.
        """
        assert item.delivery is not None
        verdict = self.selection.apply_filter(self.definition, item.delivery, self.metrics)
        if verdict is None:
            self._starts.delay(item, ItemState.WAITING, now_ms + FILTER_POLL_MS)
            return
        is_wanted, item.failure = verdict
        if is_wanted:
            self._starts.make_ready(item, first=True)
        else:
            self._finish([item], now_ms)

    def _coalesce(self, item: Item, delivery: Delivery) -> None:
        size_bytes = item.size_bytes
        self.finished.append(item.partition.supersede(item, delivery))
        self.buffer.bytes_left -= item.size_bytes - size_bytes
        self.metrics.coalesced += 1
        if item.arrived_ms is not None:
            item.arrived_ms = None
            self._starts.note_arrival(item)

    def _take_over(self, assignment: Assignment, completed: Sequence[int]) -> None:
        number, token, floor = assignment.partition, assignment.token, assignment.floor
        partition = PartitionWork(number, token, floor, completed)
        partition.releasing, partition.paused = assignment.releasing, assignment.paused
        self.partitions[number] = partition
        if not partition.is_quiet:
            self._resume_reading(partition)

    def _resume_reading(self, partition: PartitionWork) -> None:
        readers = [other for other in self.partitions.values() if other.reading]
        if not readers:
            self.position = partition.scanned
            self.matched_to = max(self.matched_to, self.position)
        elif partition.scanned < self.position:
            for other in readers:
                other.scanned = max(other.scanned, self.position)
            self.position = partition.scanned
        partition.reading = True

    def _quiesce(self, partition: PartitionWork) -> None:
        partition.scanned = self.position_of(partition)
        partition.reading = False
        partition.drop_unstarted()
        self._starts.sweep()

    def _lose(self, partition: PartitionWork) -> list[Item]:
        del self.partitions[partition.number]
        stopped = partition.drop_all()
        self.forget_settled()
        self._starts.sweep()
        return stopped

    def _snooze(self, items: Sequence[Item], due_ms: int) -> None:
        """Repeat the same attempt later. For the breaker it is neither a success nor a failure."""
        items[0].was_snoozed = True
        if self._starts.shaping is not None:
            self._starts.shaping.cancel(items[-1])
        if items[-1].state is not ItemState.GONE:
            for item in items:
                item.alone |= self.definition.keys is not None  # or one key would hold its batch
                self._starts.snooze(item)
            self._starts.wait(items, min(due_ms, items[0].deadline_ms))

    def _finish(self, items: Sequence[Item], now_ms: int) -> None:
        newest = items[-1]
        # The newest event of a batch carries all of its effects and goes first, so a checkpoint
        # without space for them omits the whole batch.
        ordered = (newest, *items[:-1]) if len(items) > 1 else items
        if newest.effects or self.transactions.uncommitted.chains:
            self.transactions.add_finished(ordered)
        self.finished.extend(ordered)
        if len(items) > 1:
            newest.others = tuple(item.revision for item in items[:-1])
        self.effects_bytes += newest.effects_bytes
        if self.finished_since_ms is None:
            self.finished_since_ms = now_ms
        for item in items:
            next_item = item.partition.finish(item)
            if next_item is not None and next_item.state is ItemState.QUEUED:
                self._starts.make_ready(next_item)
