"""Decide what becomes of the events of an attempt that has ended. This module does no I/O.

They are finished, or run again after a retry, a snooze or a conflict. Finished events wait in
`finished` for a *checkpoint*, the write that commits them.
"""

from collections import deque
from collections.abc import Container, Sequence
from dataclasses import replace
from typing import Final

from hooks.execution.events import guards
from hooks.execution.events.key_changes import KeyChanges
from hooks.execution.events.partition import Item
from hooks.execution.events.states import FINISHED, GONE, ItemState, KeyState
from hooks.execution.scheduling import retry, series, suspects
from hooks.execution.scheduling.scheduler import Scheduler
from hooks.execution.transactions.conflicts import Transactions
from hooks.execution.work.held import HeldOutcomes, Hold
from hooks.limits import HookLimits
from tremula.effects import Effect
from tremula.jobs.backoff import STUCK_FAILURES
from tremula.limits.events import INTEGER_MAX
from tremula.runtime.calls.outcomes import Failed, Outcome, Postponed
from tremula.values.read_sets import CHECK

_EMPTY_COMMIT: Final = (Effect(CHECK, ([], 0)),)


class Outcomes:
    """The uncommitted outcomes of one handler on one member."""

    def __init__(
        self,
        scheduler: Scheduler,
        transactions: Transactions,
        finished: deque[Item],
        pace: series.Pace,
        limits: HookLimits,
    ) -> None:
        self.key_changes = KeyChanges()
        self.held = HeldOutcomes(scheduler, transactions.uncommitted, finished)
        self.retry_times = retry.RetryTimes()
        self.given_up: Container[int] = ()  # the events whose next failure is their last
        self.finished_since_ms: int | None = None
        self.effects_bytes = 0  # the size of the finished events' effects
        self._scheduler = scheduler
        self._transactions = transactions
        self._finished = finished
        self._pace = pace
        self._limits = limits

    def apply(
        self, items: Sequence[Item], outcome: Outcome, now_ms: int, random: float, took_ms: int
    ) -> None:
        """Implement `HandlerWork.end`. Hot path."""
        newest = items[-1]
        if newest.is_suspect:
            newest.is_suspect = suspects.is_crash(outcome)
        self._scheduler.now_ms = now_ms
        if self._scheduler.conflicts.by_key and any(i.state is ItemState.STALE for i in items):
            self.discard(items)
            return
        if isinstance(outcome, Postponed):
            self._snooze(items, outcome, now_ms)
            return
        shaped, is_probe = self._scheduler.shaping, False
        if shaped is not None and newest.failure is None:
            is_probe = shaped.is_probe(newest)
            hold_handler_ms = outcome.hold_handler_ms if isinstance(outcome, Failed) else None
            failed = isinstance(outcome, Failed)
            self._scheduler.metrics.breaker_opened += shaped.end(
                newest, failed, now_ms, hold_handler_ms
            )
        if newest.state is GONE:
            return
        if not isinstance(outcome, Failed):
            if outcome.key_flags != newest.key_flags:
                newest.key_flags = outcome.key_flags
            if outcome.took_us is not None:
                self._pace.record(outcome.took_us)
            effects = outcome.effects and (
                guards.check_timers(self._scheduler.definition, outcome.effects)
                or self._transactions.prepare(outcome, took_ms)
            )
            if not isinstance(effects, Failed):
                self._succeed(items, effects, now_ms, took_ms)
                return
            outcome = effects
        self._fail(items, outcome, random, took_ms, is_probe=is_probe)

    def _fail(
        self, items: Sequence[Item], outcome: Failed, random: float, took_ms: int, *, is_probe: bool
    ) -> None:
        """Retry or give up. A probe of the circuit breaker does not use up an attempt."""
        newest, now_ms = items[-1], self._scheduler.now_ms
        is_probe = is_probe and not retry.blames_event(outcome)
        definition = self._scheduler.definition
        if len(items) == 1 and newest.revision in self.given_up:
            outcome = replace(outcome, final=True, never_blocks=True)
        blocks = retry.blocks(newest, outcome, definition)
        retries = retry.policy_of(
            definition, self._limits, is_held=blocks and definition.holds_keys
        )
        times = None if self._scheduler.outage.is_probe(newest.queue) else self.retry_times
        is_exhausted = not is_probe and retry.gives_up(
            newest, outcome, definition, retries, times, now_ms
        )
        if blocks and len(items) == 1:
            suspects.count_crash(newest, outcome)
            if suspects.is_suspended(newest):
                newest.attempt = max(newest.attempt, STUCK_FAILURES)
                self._retry(items, INTEGER_MAX, is_probe=False)
                return
        if len(items) > 1 or blocks or not (outcome.final or is_exhausted):
            planned_ms = retries.backoff.random_delay_ms(newest.attempt, random)
            if outcome.retry_in_ms is not None:
                planned_ms = outcome.retry_in_ms
            shaped = self._scheduler.shaping
            is_outdated = shaped is not None and shaped.precedes_reset(newest)
            due_ms = now_ms + max(planned_ms, 0 if is_outdated else outcome.retry_after_ms or 0)
            if due_ms < newest.deadline_ms:
                self._retry(items, due_ms, is_probe)
                return
        if outcome.reads and self._transactions.repeats_failure(items, outcome, took_ms):
            return
        retry.record_failure(newest, definition, outcome.error)
        self.finish(items, now_ms)

    def _succeed(
        self, items: Sequence[Item], effects: tuple[Effect, ...], now_ms: int, took_ms: int
    ) -> None:
        newest = items[-1]
        self._scheduler.outage.failures = 0
        if newest.guard is not None:
            effects = newest.guard.protect(effects)
        if not effects and newest.key_flags and len(items) > 1:
            effects = _EMPTY_COMMIT  # an obsolete change may have cancelled those of other keys
        if effects:
            if self._transactions.repeats_success(items, effects, took_ms):
                return
            newest.effects = effects
            newest.effects_bytes = sum([effect.size_bytes for effect in effects])
        if self._scheduler.definition.report_executions:
            newest.took_ms = took_ms
        if self._scheduler.overload.is_measuring and newest.is_call:
            self._scheduler.overload.record_success(newest, took_ms)
        self.key_changes.record(items)
        self.finish(items, now_ms)

    def discard(self, items: Sequence[Item]) -> None:
        """End an attempt that does not count."""
        if self._scheduler.shaping is not None:
            self._scheduler.shaping.cancel(items[-1])
        self.put_back(items)

    def put_back(self, items: Sequence[Item]) -> None:
        """Let events that have not had their attempt go first."""
        for item in reversed(items):
            if item.state is not ItemState.GONE:
                item.queue.put_back(item)
                self._scheduler.update(item.queue, first=True)

    def _snooze(self, items: Sequence[Item], outcome: Postponed, now_ms: int) -> None:
        """Repeat the same attempt later. For the breaker it is neither a success nor a failure."""
        if self._scheduler.shaping is not None:
            self._scheduler.shaping.cancel(items[-1])
        if items[-1].state is not ItemState.GONE:
            if outcome.splits_batch or self._scheduler.definition.keys is not None:
                for item in items:
                    item.alone = True  # or one key would hold its batch
            is_split = outcome.splits_batch and len(items) > 1
            delay_ms = 1 if is_split else outcome.delay_ms or self._limits.backoff_first_ms
            self._scheduler.repeat(items, KeyState.SNOOZE, now_ms + delay_ms)

    def _retry(self, items: Sequence[Item], due_ms: int, is_probe: bool) -> None:
        """Retry after a delay. Split a batch into single events."""
        is_batch = len(items) > 1
        self._scheduler.metrics.batches_split += is_batch
        for item in items:
            if item.attempt == 1 and not is_probe:
                self._scheduler.outage.record_failure(item.queue)
            if is_batch:
                item.alone = True  # the failed batch does not count as one of its attempts
            elif is_probe:
                item.failed_probes += 1
            else:
                item.attempt += 1
        self._scheduler.repeat(items, KeyState.RETRY, due_ms)

    def finish(self, items: Sequence[Item], now_ms: int) -> None:
        """Hand events over to the next checkpoint. Hot path."""
        newest = items[-1]
        # The newest event of a batch carries all of its effects and goes first, so a checkpoint
        # without space for them omits the whole batch.
        ordered = items
        if len(items) > 1:
            ordered = (newest, *items[:-1])
            newest.others = tuple(item.revision for item in items[:-1])
        if self.held.by_key and (hold := self.held.hold_of(newest)):
            self._finish_behind(hold, items)
            return
        if newest.effects or self._transactions.uncommitted.chains:
            self._transactions.add_finished(ordered)
        self._finished.extend(ordered)
        self.effects_bytes += newest.effects_bytes
        if self.finished_since_ms is None:
            self.finished_since_ms = now_ms
        if self._scheduler.conflicts.by_key:
            self._transactions.end_turn(items)
        for item in items:
            self._scheduler.finish(item)

    def _finish_behind(self, hold: Hold, items: Sequence[Item]) -> None:
        """Keep the outcome of an attempt that was running when an earlier one was returned."""
        for item in items:
            item.kept = item.delivery
            item.effects_bytes += item.size_bytes
            self._scheduler.finish(item)
        for item in (items[-1], *items[:-1]):
            hold.add(item)

    def forget_settled(self) -> None:
        """Drop the finished events that are committed, returned, or lost with their partition."""
        unsettled = [item for item in self._finished if item.state is FINISHED]
        self._finished.clear()
        self._finished.extend(unsettled)
        self._transactions.on_settled()
        self.key_changes.forget_settled()
        self.effects_bytes = sum(item.effects_bytes for item in self._finished)
        if not self._finished:
            self.finished_since_ms = None
