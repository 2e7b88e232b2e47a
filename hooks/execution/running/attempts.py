"""Start, limit and stop the attempts that run on a node.

An *attempt* is one call of a handler, for one event or one batch. Each goes through these steps:

1. `start` takes the next events from the handler's *work*, which holds its unfinished events.
2. `_begin` occupies a slot, and passes the attempt to the runner for the handler's type. A quick
   handler gets a *series* instead: several attempts that share one slot and one round trip.
3. `_record` adds the outcome to the history and the metrics. It then returns the outcome to the
   work, which finishes or retries the events.

An operator may erase a value (`cluster erase`) while its event is in memory here. So an event up to
the revision `History.erased_to` is read again from the log, before and after its attempt.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Final

import trio

from hooks.attempts import spans
from hooks.attempts.attempt import Attempt
from hooks.attempts.history import History
from hooks.attempts.job_submission import submission
from hooks.attempts.runner import Runner, Tasks
from hooks.configuration.definition import HandlerType
from hooks.configuration.stored_webhook_settings import StoredWebhookSettings
from hooks.execution.events.partition import Item, PendingRecord
from hooks.execution.events.states import ItemState, KeyState
from hooks.execution.running.running_series import RunningSeries
from hooks.execution.running.slots import Slot, Slots
from hooks.execution.scheduling import suspects
from hooks.execution.scheduling.scheduler import Blocked
from hooks.execution.work import key_hooks
from hooks.execution.work.handler_work import HandlerWork
from hooks.limits import DELIVERIES_KEPT_MAX, HookLimits
from hooks.ports import ClusterPort
from hooks.replicated import attempt_log
from hooks.webhooks.failure_reports import FailureReporter
from pubsub.log import read_one
from tremula.events.event import ERASED_TEXT
from tremula.groups.failures import Failure, with_failure
from tremula.runtime.api.delivery import to_delivery, to_redelivery
from tremula.runtime.calls.outcomes import Failed, FailureKind, Outcome, Postponed, Succeeded
from tremula.runtime.tasks.tracing import Span
from tremula.values.encoding import keep_tail

_RECORD_OVERHEAD_BYTES: Final = 64  # the size allowed for a record's numeric fields
_ERROR_BYTES: Final = 512  # the limit on an error in a webhook's delivery history


@dataclass(eq=False, repr=False)
class Attempts:
    """Runs the attempts for all handlers of one hook service."""

    _port: ClusterPort
    _runners: Mapping[HandlerType, Runner]
    _limits: HookLimits
    _history: History
    _on_end: Callable[[str], None]  # gets the handler's name after an attempt: another may start

    def __post_init__(self) -> None:
        self.starts_new = True  # otherwise, only a worker's survivors become attempts
        self.failure_reporter = FailureReporter(self._port)
        self._slots = Slots(self._limits.attempts_in_flight_max)

    @property
    def in_flight(self) -> int:
        """The number of running attempts."""
        return len(self._slots.running)

    def start(
        self,
        works: Sequence[HandlerWork],
        blocked: Mapping[str, Blocked],
        nursery: trio.Nursery,
    ) -> None:
        """Start all attempts that may start, one per handler in each round.

        `blocked` maps a handler's name to a function that returns whether an event must wait for
        another handler.
        """
        now_ms, wall_ms = self._port.monotonic_ms(), self._port.wall_ms()
        tasks = Tasks(nursery)
        # A handler in a series could overtake one that has priority for the same event.
        has_series = len({work.definition.priority for work in works}) == 1
        started = True
        while started:
            started = False
            for work in works:
                if not self._slots.has_slot(work, now_ms):
                    continue
                items = work.take(now_ms, blocked.get(work.definition.name), self.starts_new)
                if items:
                    following = self._take_following(work, items[0]) if has_series else ()
                    if following:
                        self._begin_series(work, [*items, *following], tasks, now_ms, wall_ms)
                    else:
                        self._begin(work, items, tasks, now_ms, wall_ms)
                    started = True

    def stop(self, items: Iterable[Item | Slot]) -> None:
        """Stop the attempts for these events. This does not count as a failure."""
        for item in items:
            if item.stop is not None:
                item.stop()

    def stop_all(self) -> None:
        self.stop(list(self._slots.running))

    def _take_following(self, work: HandlerWork, head: Item) -> Sequence[Item]:
        """Return the events that run after `head` in the same series, if any."""
        if work.definition.keys is not None and (erased_to := self._history.erased_to):
            in_flight = (min(each.open) for each in work.partitions.values() if each.open)
            # A change with an erased value must not run, and only `_begin` checks for that.
            if min(in_flight) <= erased_to:
                return ()
        return work.take_following(head)

    def _begin(
        self, work: HandlerWork, items: Sequence[Item], tasks: Tasks, now_ms: int, wall_ms: int
    ) -> None:
        """Start an attempt. Hot path."""
        newest = items[-1]
        is_erased = items[0].revision <= self._history.erased_to and self._drop_erased_values(items)
        deliveries = tuple([item.delivery for item in items if item.delivery is not None])
        span = spans.start_attempt(work.definition, deliveries, newest.attempt)
        attempt = Attempt(
            handler=work.definition,
            deliveries=deliveries,
            number=newest.attempt,
            token=newest.partition.token,
            cluster_id=self._port.cluster_id,
            coalesced=newest.coalesced,
            traceparent=None if span is None else span.traceparent,
            earlier=work.transactions.uncommitted.earlier(items),
            is_suspect=newest.is_suspect,
        )
        slot = Slot()
        self._slots.add(slot, work, now_ms)
        on_end = partial(self._end, slot, work, items, attempt, span, now_ms, wall_ms)
        outcome: Outcome | None = newest.failure  # set if its filter has already failed
        if (survivor := newest.survivor) is not None:
            newest.survivor = None
            slot.stop = newest.stop = survivor.discard
            survivor.report_to(on_end)
            return
        if is_erased and attempt.delivery.is_change:
            outcome = key_hooks.HANDED_BACK
        if outcome is None and isinstance(attempt.handler.settings, StoredWebhookSettings):
            outcome = _outside_pattern(attempt)
        if outcome is None and attempt.handler.submits_jobs:
            outcome = Succeeded((submission(attempt),))
        if outcome is not None:
            on_end(outcome)
            return
        slot.stop = self._runners[attempt.handler.type].begin(attempt, tasks, on_end)
        for item in items:
            item.stop = slot.stop

    def _begin_series(
        self, work: HandlerWork, items: Sequence[Item], tasks: Tasks, now_ms: int, wall_ms: int
    ) -> None:
        """Start one attempt for each event, one after another. Hot path."""
        head, history, name = items[0], self._history, work.definition.name
        functions = work.definition.functions
        self._drop_erased_values([item for item in items if item.revision <= history.erased_to])

        def record(item: Item, attempt: Attempt, outcome: Outcome | None, offset_ms: int) -> None:
            offset_ms = min(offset_ms, self._port.monotonic_ms() - now_ms)
            self._record(work, [item], attempt, outcome, now_ms + offset_ms, wall_ms + offset_ms)

        def record_success(item: Item, outcome: Succeeded, offset_ms: int) -> None:
            took_ms = (outcome.took_us or 0) // 1000
            is_erased = item.revision <= history.erased_to and self._drop_erased_values([item])
            output = "" if is_erased else outcome.output
            function = functions.find(item.delivery.topic) if functions and item.delivery else None
            key = item.delivery.event.key if item.delivery else None
            history.record_success(
                name,
                item.revision,
                output,
                wall_ms + offset_ms,
                took_ms,
                function,
                key,
                item.is_call,
            )
            work.metrics.record(outcome, took_ms)
            work.end((item,), outcome, now_ms, 0.0, took_ms)

        def end(outcome: Outcome | None) -> None:
            self._slots.remove(slot, work, self._port.monotonic_ms() - now_ms)
            own_stop, slot.stop = slot.stop, None
            for item in items:
                # An event that the series has put back may already belong to another attempt.
                if item.stop is own_stop:
                    item.stop = None
            series.end(outcome)

        assert head.delivery is not None, "it is not finished"
        first = Attempt(
            handler=work.definition,
            deliveries=(head.delivery,),
            number=1,
            token=head.partition.token,
            cluster_id=self._port.cluster_id,
            earlier=work.transactions.uncommitted.earlier(items),
        )
        series = first.series = RunningSeries(
            work, first, items, record, record_success, on_cut=partial(self._on_end, name)
        )
        slot = Slot()
        self._slots.add(slot, work, now_ms)
        runner = self._runners[work.definition.type]
        slot.stop = runner.begin(first, tasks, end)
        for item in items:
            item.stop = slot.stop

    def _end(
        self,
        slot: Slot,
        work: HandlerWork,
        items: Sequence[Item],
        attempt: Attempt,
        span: Span | None,
        started_ms: int,
        wall_ms: int,
        outcome: Outcome | None,
    ) -> None:
        """Free an attempt's slot, and record its outcome. Hot path."""
        self._slots.remove(slot, work, self._port.monotonic_ms() - started_ms)
        slot.stop = None
        for item in items:
            item.stop = None
        self._record(work, items, attempt, outcome, started_ms, wall_ms, span)

    def _record(
        self,
        work: HandlerWork,
        items: Sequence[Item],
        attempt: Attempt,
        outcome: Outcome | None,
        started_ms: int,
        wall_ms: int,
        span: Span | None = None,
    ) -> None:
        """Record an attempt's outcome and pass it to the handler's work. Hot path."""
        port = self._port
        now_ms = port.monotonic_ms()
        took_ms = now_ms - started_ms
        if outcome is key_hooks.HANDED_BACK:  # nothing has run or failed
            work.end(items, key_hooks.HANDED_BACK, now_ms, port.random())
            self._on_end(attempt.handler.name)
            return
        if items[0].revision <= self._history.erased_to and self._drop_erased_values(items):
            outcome = _without_quotes(outcome)
        if span is not None:
            spans.end_attempt(span, outcome)
            if isinstance(outcome, Succeeded):
                items[-1].traceparent = span.traceparent
        # Submitting a job is not recorded as an attempt: the handler runs later, in the job.
        is_submission = attempt.handler.submits_jobs and isinstance(outcome, Succeeded)
        if not is_submission:
            self._history.record(attempt, outcome, wall_ms, took_ms)
        if outcome is None:
            work.cancel(items)
        else:
            if not is_submission:
                work.metrics.record(outcome, took_ms)
                self.failure_reporter.record(attempt.handler, outcome)
            if isinstance(outcome, Failed):
                self._record_failure(items, attempt, outcome, started_ms, now_ms)
            work.end(items, outcome, now_ms, port.random(), took_ms)
            key = items[0].queue
            is_retried = key.is_repeating and key.state in (KeyState.RETRY, KeyState.SNOOZE)
            is_retried = is_retried and not suspects.is_suspended(items[0])
            if is_retried and attempt.handler.hands_over_keys:
                runner = self._runners[attempt.handler.type]
                runner.report_wait(attempt, items[0].attempt, key.state.value, key.due_ms - now_ms)
            if attempt.handler.type is HandlerType.WEBHOOK:
                retry_ms = wall_ms + key.due_ms - started_ms if is_retried else None
                self._record_delivery(items[-1], attempt, outcome, wall_ms, took_ms, retry_ms)
        if isinstance(outcome, Failed) and attempt.delivery.logs_failure(attempt.number):
            port.log.warning(
                "attempt failed",
                handler=attempt.handler.name,
                revision=attempt.delivery.revision,
                attempt=attempt.number,
                **outcome.log_fields(),
            )
        self._on_end(attempt.handler.name)

    def _drop_erased_values(self, items: Sequence[Item]) -> bool:
        """Read events again, and return whether one was erased since it was read."""
        read_event = partial(read_one, self._port.read_events)
        is_any = False
        for item in items:
            if item.delivery is not None and item.delivery.is_change:
                is_any |= key_hooks.is_erased(self._port, item)
                continue
            event = read_event(item.revision)
            if item.delivery is None or event is None or item.delivery.is_reset:
                continue
            is_addressed = item.delivery.replayed or item.guard is not None
            fresh = to_redelivery(event, read_event) if is_addressed else to_delivery(event)
            # After a failed batch, its errors may quote the values of the batch's other events.
            may_quote = item.alone
            if fresh is not None and fresh.event.data != item.delivery.event.data:
                item.delivery, is_any, may_quote = fresh, True, True
            if may_quote:
                item.failures = tuple(f._replace(error=ERASED_TEXT, log="") for f in item.failures)
        return is_any

    def _record_failure(
        self,
        items: Sequence[Item],
        attempt: Attempt,
        outcome: Failed,
        started_ms: int,
        now_ms: int,
    ) -> None:
        """Save the failure in case the event becomes a dead letter."""
        bytes_max = self._limits.error_bytes_max
        error = keep_tail(outcome.error, bytes_max)
        left_bytes = bytes_max - len(error.encode()) - 1
        if outcome.traceback and left_bytes > len("..."):
            error += "\n" + keep_tail(outcome.traceback, left_bytes)
        if items[0].failures and items[0].failures[-1].error == error:
            error = items[0].failures[-1].error  # one copy: thousands of keys may be failing
        failure = Failure(
            attempt.number, started_ms, now_ms,
            error, keep_tail(outcome.output, bytes_max),
        )  # fmt: skip
        for item in items:
            item.failures = with_failure(item.failures, failure)

    def _record_delivery(
        self,
        item: Item,
        attempt: Attempt,
        outcome: Outcome,
        wall_ms: int,
        took_ms: int,
        retry_ms: int | None,
    ) -> None:
        """Queue a record of a webhook request, for a checkpoint to store in the cluster."""
        pending = item.partition.attempt_records
        # The last attempt at an event is always kept: `unsettled_events_max` bounds those.
        is_dropped = len(pending) >= DELIVERIES_KEPT_MAX and item.state is not ItemState.FINISHED
        if isinstance(outcome, Postponed) or is_dropped:
            return
        details, response_body = outcome.exchange or ({}, None)
        details = {**details, "topic": attempt.delivery.topic}
        if isinstance(outcome, Failed):
            details["error"] = keep_tail(outcome.error, _ERROR_BYTES)
        if retry_ms is not None:
            details[attempt_log.NEXT_RETRY] = retry_ms
        # A resend starts again with attempt 1, possibly in the same millisecond as the delivery
        # before it. The cluster would ignore its record as a repetition.
        connection, handler = self._port.connection, attempt.handler.name
        key = attempt_log.AttemptKey(attempt.delivery.event.revision, attempt.number, wall_ms)
        while key in pending or attempt_log.contains(connection, handler, key):
            key = key._replace(started_ms=key.started_ms + 1)
        size = _RECORD_OVERHEAD_BYTES + len(repr(details)) + len(response_body or b"")
        pending[key] = PendingRecord(item.revision, size, [*key, took_ms, details, response_body])


def _without_quotes(outcome: Outcome | None) -> Outcome | None:
    """Remove the texts of an outcome, which may quote a value that was erased meanwhile."""
    if isinstance(outcome, Failed):
        return replace(
            outcome, error=ERASED_TEXT, output="", quoted="", traceback="", exchange=None
        )
    if isinstance(outcome, Succeeded):
        return replace(outcome, output="", exchange=None)
    return None if outcome is None else replace(outcome, output="")


def _outside_pattern(attempt: Attempt) -> Failed | None:
    """Fail a replayed or redriven event that a webhook's pattern does not match. It may belong to
    an earlier pattern or an earlier webhook of this name, and the URL was authorized only for the
    current pattern."""
    handler = attempt.handler
    if all(handler.matches(each.topic) for each in attempt.deliveries if each.replayed):
        return None
    error = f'not sent: the event does not match the current pattern "{handler.pattern.text}"'
    return Failed(error, kind=FailureKind.FILTER, final=True, never_blocks=True)
