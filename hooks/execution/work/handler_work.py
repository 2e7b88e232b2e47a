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
from hooks.execution.events.partition import Item, PartitionWork
from hooks.execution.events.selection import DecideFilter, Selection
from hooks.execution.events.skipping import skip_completed
from hooks.execution.events.states import IDLE, HandlerHold, KeyState
from hooks.execution.scheduling import series, suspects
from hooks.execution.scheduling.scheduler import Blocked, Scheduler
from hooks.execution.transactions.conflicts import Transactions
from hooks.execution.work import handover
from hooks.execution.work.buffer import Buffer
from hooks.execution.work.outcomes import Outcomes
from hooks.execution.work.shelving import Shelving
from hooks.limits import HookLimits
from hooks.ports import Keys
from pubsub.group_reads import Assignment
from pubsub.group_state import inheritance
from tremula.groups.assignment import partition_of
from tremula.limits.events import COMPLETIONS_MAX, INTEGER_MAX
from tremula.runtime.api.delivery import Delivery
from tremula.runtime.calls.outcomes import Failed, Outcome

FILTER_POLL_MS: Final = 20  # how often a blocked event polls for its filter's decision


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
        self.overdue: dict[PartitionWork, int] = {}  # they must fold up to there (`key_hooks`)
        self.moves_marks = False  # the cluster accepts folds without a list
        self.running = 0
        self.started_ms = 0  # when its last attempt started
        self.pace = series.Pace()
        self.finished: deque[Item] = deque()  # in order of completion
        self.is_accepting = False  # it is in a pass, and has refused none of its events
        self.is_awaited = False  # other handlers run `after` it
        self._limits = limits
        self.scheduler = Scheduler(definition, limits)
        self.transactions = Transactions(self.scheduler, self.finished, keys)
        self.outcomes = Outcomes(
            self.scheduler, self.transactions, self.finished, self.pace, limits
        )
        self.buffer = Buffer(self.partitions, self.scheduler, self.transactions, limits, bytes_max)
        self.shelving = Shelving(self.partitions, self.scheduler, self.buffer)
        self.partition_count = definition.partitions
        self._by_handler = definition.order_by is OrderBy.HANDLER
        self._followed: SharedPosition | None = None
        self._surviving: list[str] = []  # the keys whose survivors this turn has yet to check
        self._must_check_after = False
        self._is_full_of_ready_keys = False  # at the last `wake`
        self._last_revision = 0  # of the log, when the pass began
        self._stopped_at: int | None = None  # the first event that this pass could not accept

    @property
    def metrics(self) -> HandlerMetrics:
        """The handler's counters, which may be inherited from an earlier `HandlerWork`."""
        return self.scheduler.metrics

    @metrics.setter
    def metrics(self, metrics: HandlerMetrics) -> None:
        self.scheduler.metrics = metrics

    def update(self, definition: HandlerDefinition) -> None:
        """Switch to a new policy. A few events that the old policy selected are kept."""
        self.unfollow()
        self.matched_to = max(self.matched_to, self.position)
        before = self.definition
        selects_others = definition.pattern != before.pattern or definition.filter != before.filter
        if selects_others or (before.may_block and not definition.may_block):
            for partition in self.partitions.values():
                self._trim(partition)
        self.definition = definition
        by_handler = definition.order_by is OrderBy.HANDLER
        if by_handler is not self._by_handler:
            self._by_handler = by_handler
            for partition in self.partitions.values():
                was_quiet, partition.is_reordering = partition.is_quiet, True
                if not was_quiet:
                    self._drop_after(partition, 0)
        self.scheduler.set_policy(definition, len(self.partitions))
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
            if assignment is None or _first_token(assignment) != partition.first_token:
                stopped += self._lose(partition)
        for assignment in mine.values():
            held = self.partitions.get(assignment.partition)
            if held is None:
                number = assignment.partition
                if not assignment.is_former or handover.has_survivors(number, self.scheduler):
                    self._take_over(assignment, completed(number))
                continue
            has_moved = (held.token, held.is_former) != (assignment.token, assignment.is_former)
            if has_moved:
                self._stop_reading(held)
                handover.keep_started(held, self.scheduler)
                held.token = assignment.token
                held.is_former = assignment.is_former
            if has_moved or held.others != assignment.others:
                done = completed(held.number)
                handover.follow_others(
                    held, self.scheduler, assignment, done, self.inherited, self.suspects
                )
            was_quiet = held.is_quiet
            held.releasing, held.paused = assignment.releasing, assignment.paused
            if held.is_quiet and not was_quiet:
                self._drop_after(held, 0)
            elif was_quiet and not (held.is_quiet or held.is_former):
                self._resume_reading(held)  # it was resumed, or its next owner has left
        handover.prune_survivors(self.partitions, self.position, self.scheduler)
        shares = sum(each.has_rate for each in mine.values())
        self.scheduler.set_owned(shares or min(1, len(mine)))
        return stopped

    def trim_former(self, *, keeps_waiting: bool) -> None:
        """Leave the events of former partitions that do not run to their owners."""
        for partition in self.partitions.values():
            if partition.is_former and keeps_waiting:
                handover.keep_started(partition, self.scheduler)
            elif partition.is_former:
                self._drop_after(partition, 0)

    def lose_all(self) -> list[Item]:
        """Drop all partitions when the session ends. Return the events that must be stopped."""
        stopped: list[Item] = []
        for partition in list(self.partitions.values()):
            stopped += self._lose(partition)
        self.scheduler.set_owned(0)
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
        self.is_accepting = False
        self._last_revision = last_revision
        self.scheduler.batches.backlog_to = 0
        if self.position >= last_revision or is_waiting:
            return False
        reading = [partition for partition in self.partitions.values() if partition.reading]
        has_capacity = (
            self.buffer.measure(reading, max(self.definition.batch_max, self._series_length()))
            and len(self.finished) < 2 * self._limits.unsettled_events_max  # some never run
        )
        if not has_capacity and self.scheduler.batches.can_grow:
            for partition in reading:
                self.scheduler.recheck_batch(partition)
        self.scheduler.batches.can_grow = has_capacity
        self.is_accepting = bool(reading) and has_capacity
        return self.is_accepting

    def offer(
        self, delivery: Delivery, guard: guards.Guard | None = None, failure: Failed | None = None
    ) -> None:
        """Offer an event that matches the handler's pattern, in log order. Hot path."""
        if (revision := delivery.revision) > self.matched_to:
            self.matched_to = revision
        if revision <= self.position or not self.is_accepting:
            return
        key = delivery.order_key
        partition = self.partitions.get(partition_of(key, self.partition_count))
        if partition is None or not partition.reading or self.has_seen(partition, key, revision):
            return
        if partition.is_former and revision > handover.surviving_to(key, self.scheduler):
            partition.skipped_after = min(partition.skipped_after, revision - 1)
        elif self.buffer.must_park(partition) and not partition.is_former:
            partition.scanned = revision - 1
            partition.reading = False
            self.metrics.partitions_parked += 1
            self.scheduler.recheck_batch(partition)
        elif (
            self.buffer.events_left <= 0
            or self.buffer.bytes_left <= 0
            or not self.accept(delivery, partition, guard, failure)
        ):
            self._stopped_at = revision
            self.is_accepting = False

    def has_seen(self, partition: PartitionWork, key: str, revision: int) -> bool:
        """Return whether an event after `position` is read or completed. Hot path."""
        return (
            revision <= partition.scanned
            or revision in partition.completed_above
            or revision in partition.open
            or revision in partition.shelf.slots
            or (revision <= self.inherited.last_revision and self.inherited.covers(key, revision))
        )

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
                elif partition.others and delivery.event.is_erased:
                    handover.hold_erased(delivery, partition, self.scheduler)
                return True
        shaped, key = self.scheduler.shaping, "" if self._by_handler else delivery.order_key
        if key in partition.shelf.keys:
            self.shelving.restore(partition, key)
        if delivery.redrives and failure is None:
            failure = self.outcomes.key_changes.check_redrive(delivery, partition.queues.get(key))
        losses = self.suspects.get(delivery.revision) if self.suspects else None
        if shaped is not None and shaped.coalesces and failure is None and losses is None:
            queue = partition.queues.get(key)
            if queue and queue.events and queue.events[-1].is_unstarted and guard is None:
                self._coalesce(queue.events[-1], delivery)
                return True
        item = partition.add(delivery, key, guard)
        self.buffer.events_left -= 1
        if item.buffered_bytes:
            self.buffer.add_large(item)
        if self.scheduler.survivors:
            item.is_kept = item.revision <= handover.surviving_to(key, self.scheduler)
        if losses is not None:
            suspects.isolate(item, losses)
        if failure is not None:
            item.failure = failure
        if item.queue.state is IDLE:
            self.scheduler.update(item.queue)
        if shaped is not None:
            self.scheduler.note_arrival(item)
        return True

    def advance(self, revision: int) -> None:
        """End a pass that offered events up to `revision`, or up to the first one not accepted."""
        self.is_accepting = False
        if self._stopped_at is not None:
            revision = self._stopped_at - 1
            self._stopped_at = None
        self.position = max(self.position, revision)
        if self.position < self._last_revision:
            partitions, count = self.partitions.values(), self.partition_count
            if (
                target := skip_completed(partitions, count, self.inherited, self.position)
            ) is not None:
                self.position, self.matched_to = target, max(self.matched_to, target)
            self.scheduler.batches.backlog_to = self._last_revision

    def position_of(self, partition: PartitionWork) -> int:
        """Return the revision up to which a partition's events have been read."""
        if partition.is_former:
            return min(partition.scanned, partition.skipped_after)
        if partition.reading:
            shared = 0 if self._followed is None else self._followed.revision
            return max(partition.scanned, self.position, shared)
        return partition.scanned

    # Attempts

    def wake(self, now_ms: int) -> None:
        """End the waits that are over."""
        self.scheduler.wake(now_ms)
        if self.definition.may_block:
            self.shelving.update(now_ms)
        if self.scheduler.survivors:
            self._surviving = [*self.scheduler.survivors]
            handover.prune_survivors(self.partitions, self.position, self.scheduler)
        self._must_check_after = True
        is_full = not self.scheduler.batches.can_grow
        self._is_full_of_ready_keys = is_full and bool(self.scheduler.turns.events.keys)
        if self.finished and self.outcomes.finished_since_ms is None:
            self.outcomes.finished_since_ms = now_ms

    def due_ms(self, now_ms: int) -> int | None:
        """Return when the next timer expires that may let an event start, or None."""
        if self._is_full_of_ready_keys and not self.scheduler.turns.events.keys:
            return now_ms  # they may all be waiting now, so nothing else would resume the reading
        times = (self.scheduler.due_ms(now_ms), self.shelving.due_ms)
        return min((each for each in times if each is not None), default=None)

    def handler_hold(self, now_ms: int) -> HandlerHold | None:
        """Return whether the breaker or the rate limit holds the whole handler, or None."""
        return self.scheduler.handler_hold(now_ms)

    def take(
        self, now_ms: int, blocked: Blocked | None = None, starts_new: bool = True
    ) -> Sequence[Item]:
        """Return the events for the next attempt, if one may start now. Hot path.

        Several events form a batch from one partition, in log order. `blocked` returns whether an
        event must wait for another handler. Without `starts_new`, only survivors are taken.
        """
        scheduler = self.scheduler
        scheduler.now_ms = now_ms
        if blocked is not None and self._must_check_after:
            self._must_check_after = False
            scheduler.release_unblocked(blocked)
        while self._surviving and not self.awaits_checkpoint:
            item = handover.start_survivor(self._surviving[-1], self.partitions, scheduler)
            if item is not None and item.survivor is not None:
                self.running += not item.survivor.has_slot
                item.survivor.has_slot = False
                return [item]
            self._surviving.pop()
        while starts_new and self.running < self.definition.concurrency:
            key = scheduler.turns.next_key(now_ms)
            if key is None or self.awaits_checkpoint:
                break
            item = key.events[0]
            if item.guard is not None and scheduler.is_useless(item):
                self.outcomes.finish([item], now_ms)
                scheduler.begin_conflict_turns(now_ms)  # a newer call would take the slot and lose
                continue
            if key.is_repeating and not self._may_repeat(item, now_ms):
                continue
            items = scheduler.start(key, blocked)
            if items is None:
                break
            if items:
                self.running += 1
                self.started_ms = now_ms
                return items
        return ()

    def take_following(self, head: Item) -> Sequence[Item]:
        """Return the events that may follow an attempt from `take` in a series. Hot path."""
        turns = self.scheduler.turns
        free = self._limits.unsettled_events_max - len(self.finished) - turns.following
        count_max = min(self._series_length() - 1, free)
        if count_max <= 0 or self.definition.submits_jobs or head.queue.is_repeating:
            return ()
        if head.survivor is not None:
            return ()
        following = series.gather(head, self.scheduler, count_max)
        turns.following += len(following)
        turns.count_started(len(following), self.scheduler.now_ms)
        return following

    def begin_following(self, count: int) -> None:
        """Record that attempts of a series have started. Each needs its `end` or `cancel`."""
        self.scheduler.turns.following -= count
        self.running += count
        self.metrics.attempts += count

    def return_following(self, items: Sequence[Item], *, were_held: bool) -> None:
        """Put back the events that a series has not started, perhaps for a slow or failed one."""
        self.scheduler.turns.following -= len(items)
        for item in items:
            item.stop = None
            item.queue.was_passed_over |= were_held
        self.outcomes.put_back(items)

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
        self.outcomes.apply(items, outcome, now_ms, random, took_ms)

    def cancel(self, items: Sequence[Item]) -> None:
        """Put back the events of a stopped attempt, which does not count as a failure."""
        self.running -= 1
        self.metrics.cancelled += 1
        self.outcomes.discard(items)

    def forget_settled(self) -> None:
        """Drop the finished events that are checkpointed or were lost with their partition."""
        self.outcomes.forget_settled()
        # If folds fail, the queued events must not add more completions than the cluster stores.
        if self.buffer.count_completions() >= COMPLETIONS_MAX // 2:
            for partition in self.partitions.values():
                if len(partition.completed_above) >= COMPLETIONS_MAX // 2:
                    self._trim(partition)

    def unpark(self) -> None:
        """Resume reading for parked partitions that are below half of their limits."""
        for partition in self.partitions.values():
            if partition.is_reordering and not self.buffer.waits(partition):
                partition.is_reordering = False  # no event has the old order
            stopped = not partition.reading and not partition.is_quiet
            if partition.is_former and not handover.has_survivors(partition.number, self.scheduler):
                self._stop_reading(partition)
            elif stopped and (partition.is_former or self.buffer.can_resume(partition)):
                self._resume_reading(partition)

    # Queries

    @property
    def is_in_pass(self) -> bool:
        """Whether `can_read` has admitted it to a pass that `advance` has not ended."""
        return self.is_accepting or self._stopped_at is not None

    @property
    def awaits_checkpoint(self) -> bool:
        """Whether nothing starts, because too many outcomes are uncommitted. Hot path."""
        return (
            len(self.finished) + self.scheduler.turns.following >= self._limits.unsettled_events_max
            or self.outcomes.effects_bytes >= 2 * self._limits.checkpoint_bytes_max
        )

    @property
    def has_ready(self) -> bool:
        """Whether an event is waiting for a free slot."""
        return bool(self.scheduler.turns)

    @property
    def has_events(self) -> bool:
        """Whether any event is in flight."""
        partitions = self.partitions.values()
        return bool(self.running) or any(each.open or each.shelf.keys for each in partitions)

    # Private

    def _may_repeat(self, item: Item, now_ms: int) -> bool:
        """Return whether an event that has run before gets an attempt now.

        If it is blocked because a filter has failed on it, the current filter decides.
        """
        if item.failure is not None and item.failure.never_blocks:
            return True
        if suspects.is_suspended(item):
            self.scheduler.delay(item.queue, KeyState.RETRY)
            return False
        if item.failure is None or item.defers or (delivery := item.read()) is None:
            return True
        verdict = self.selection.apply_filter(self.definition, delivery, self.metrics)
        if verdict is None:
            self.scheduler.delay(item.queue, KeyState.RETRY, now_ms + FILTER_POLL_MS)
            return False
        is_wanted, item.failure = verdict
        if not is_wanted:
            self.outcomes.finish([item], now_ms)
        return is_wanted

    def _series_length(self) -> int:
        """Return how many events one turn may run without a decision about each start."""
        scheduler = self.scheduler
        if scheduler.shaping or scheduler.awaits_commit or self.definition.after:
            return 1
        if scheduler.outage.is_on:
            return 1
        return series.SERIES_EVENTS_MAX if self.definition.submits_jobs else self.pace.series_length

    def _coalesce(self, item: Item, delivery: Delivery) -> None:
        self.buffer.bytes_left += item.buffered_bytes
        self.finished.append(item.partition.supersede(item, delivery))
        if item.buffered_bytes:
            self.buffer.add_large(item)
        self.metrics.coalesced += 1
        if item.arrived_ms is not None:
            item.arrived_ms = None
            self.scheduler.note_arrival(item)

    def _take_over(self, assignment: Assignment, completed: Sequence[int]) -> None:
        number, token, floor = assignment.partition, assignment.token, assignment.floor
        partition = PartitionWork(number, token, floor, completed)
        partition.releasing, partition.paused = assignment.releasing, assignment.paused
        partition.first_token = _first_token(assignment)
        partition.others = assignment.others
        partition.is_former = assignment.is_former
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

    def _stop_reading(self, partition: PartitionWork) -> None:
        partition.scanned = self.position_of(partition)
        partition.skipped_after = INTEGER_MAX
        partition.reading = False

    def _drop_after(self, partition: PartitionWork, revision: int) -> None:
        """Stop reading a partition, and leave its queued events after a revision in the log."""
        self._stop_reading(partition)
        partition.drop_shelf()
        for key in list(partition.queues.values()):
            partition.drop_after(key, revision)
            if not key.events:
                self.scheduler.update(key)
        self.scheduler.recheck_batch(partition)

    def _trim(self, partition: PartitionWork) -> None:
        """Keep only the oldest `partition_events_max` of a partition's unfinished events."""
        if partition.unfinished > self._limits.partition_events_max or partition.shelf.keys:
            events = sorted(i.revision for key in partition.queues.values() for i in key.events)
            self._drop_after(partition, max(events[: self._limits.partition_events_max], default=0))

    def _lose(self, partition: PartitionWork) -> list[Item]:
        del self.partitions[partition.number]
        stopped = partition.drop_all()
        self.outcomes.held.forget(partition)
        self._drop_after(partition, 0)
        self.forget_settled()
        return stopped


def _first_token(assignment: Assignment) -> int:
    return assignment.first_token or assignment.token
