"""Run one attempt of a job, and record it in this node's history, metrics and log.

the handler                 the job
returns                     is completed with its effects and result
fails                       is retried as the queue specifies; the attempt counts
gives up                    is dead-lettered
postpones the job           is retried later; the attempt does not count
is stopped, or is missing   is returned to the queue; the attempt does not count
"""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Final

import trio

from hooks.attempts import spans
from hooks.attempts.attempt import Attempt
from hooks.attempts.history import History
from hooks.attempts.job_submission import delivery_of
from hooks.attempts.runner import Runner
from hooks.configuration.definition import HandlerDefinition, HandlerType
from hooks.limits import HookLimits
from hooks.ports import ClusterPort
from hooks.replicated import registrations
from pubsub.group_state import job_tables
from tremula.client.api.jobs.work.attempt import ClaimedAttempt, margin_s
from tremula.errors import Rejected, TremulaError
from tremula.events.topics import compiled
from tremula.runtime.calls.outcomes import Failed, Outcome, Postponed, Succeeded
from tremula.runtime.calls.tracebacks import error_text
from tremula.values.read_sets import RETRIED

NO_HANDLER_DELAY_MS: Final = 10_000
"""The redelivery delay for a job with no handler on this node. Another node may have one."""


@dataclass(eq=False, repr=False)
class JobAttempts:
    """Runs the jobs that one node has taken."""

    _port: ClusterPort
    _runners: Mapping[HandlerType, Runner]
    _limits: HookLimits
    _history: History

    async def run(
        self,
        claimed: ClaimedAttempt,
        handler: HandlerDefinition | None,
        free: Mapping[str, trio.CapacityLimiter],
        scope: trio.CancelScope,
    ) -> None:
        """Run an attempt once its handler has a slot in `free`. Cancelling `scope` stops it."""
        job = claimed.job
        outcome: Outcome | None = None
        if handler is None:
            outcome = Postponed(NO_HANDLER_DELAY_MS)
        else:
            with scope:
                async with free[handler.name]:
                    outcome = await self._execute(claimed, handler)
        timeout_s = self._limits.settle_ms_max / 1000
        if report := job.output.take_all():  # awaited, or the outcome could overtake it
            percent, text = report
            try:
                with trio.fail_after(timeout_s, shield=True):
                    await job.progress(percent, text.removesuffix("\n"))
            except (TremulaError, trio.TooSlowError) as error:
                self._port.log.warning("job log not recorded", job=job.id, reason=repr(error))
        try:
            # The outcome is sent immediately. The wait only shows whether it was accepted.
            with trio.move_on_after(timeout_s, shield=True):
                await claimed.commit(outcome)
                if handler is not None and isinstance(outcome, Succeeded):
                    self._history.metrics_of(handler.name).completed += 1
        except Rejected as error:
            assert handler is not None, "it returned effects"
            if error.code in RETRIED:
                self._history.metrics_of(handler.name).conflicts += 1
                self._history.record_conflict(handler.name, job.id, error.detail)
                return
            self._history.metrics_of(handler.name).effects_refused += 1
            self._history.record_refused(handler.name, job.id, error.message())
            self._port.log.warning(
                "effects refused", handler=handler.name, job=job.id, reason=error.message()
            )
        except TremulaError:
            self._port.log.warning("job lost to another worker", job=job.id, attempt=job.attempt)
            return
        if handler is not None and job_tables.is_dead(self._port.connection, job.id):
            self._history.metrics_of(handler.name).dead_letters += 1

    async def _execute(self, claimed: ClaimedAttempt, handler: HandlerDefinition) -> Outcome:
        job = claimed.job
        port, metrics = self._port, self._history.metrics_of(handler.name)
        try:
            delivery, coalesced = delivery_of(job.delivery.event)
        except ValueError as error:
            return Failed(str(error), final=True)
        is_from_pattern = handler.submits_jobs and not (delivery.is_job or delivery.replayed)
        if is_from_pattern and not handler.matches(delivery.topic):
            return self._refuse_topic(handler, delivery.topic)
        if job.timeout_ms is not None:
            handler = replace(handler, timeout_ms=job.timeout_ms)
        span = job.start_span()
        attempt = Attempt(
            handler=handler,
            deliveries=(delivery,),
            number=job.attempt,
            token=job.fencing_token,
            cluster_id=port.cluster_id,
            coalesced=coalesced,
            traceparent=None if span is None else span.traceparent,
            cancel_signal=job.cancelling,
            job_output=job.output.add,
            # The job's code must have ended shortly before its lease does. Normally the worker loop
            # has stopped it earlier.
            safe_until=lambda: job.until - margin_s(job) / 4,
        )
        metrics.attempts += 1
        metrics.retries += job.attempt > 1
        started_ms, wall_ms = port.monotonic_ms(), port.wall_ms()
        outcome: Outcome | None = None
        try:
            outcome = await self._runners[handler.type].execute(attempt)
        finally:
            took_ms = port.monotonic_ms() - started_ms
            self._history.record(attempt, outcome, wall_ms, took_ms)
            if span is not None:
                spans.end_attempt(span, outcome)
            if outcome is None:
                metrics.cancelled += 1
            else:
                metrics.record(outcome, took_ms)
        if isinstance(outcome, Failed):
            port.log.warning(
                "attempt failed",
                handler=handler.name,
                job=job.id,
                attempt=job.attempt,
                **outcome.log_fields(),
            )
            claimed.set_policy(self._runners[handler.type].job_policy(attempt))
            outcome = replace(outcome, error=error_text(outcome.error))  # shortens it
        return outcome

    def _refuse_topic(self, handler: HandlerDefinition, topic: str) -> Outcome:
        """Return the outcome of a job that another version of the handler has submitted."""
        active = registrations.load(self._port.connection, [handler.name]).get(handler.name)
        if active is not None and compiled(active.policy["pattern"]).matches(topic):
            return Postponed(self._limits.rejected_pause_ms)  # this node is about to go on standby
        error = f'the pattern is now "{handler.pattern.text}", which excludes this event'
        return Failed(f"{error}: restore the pattern and retry the job", final=True)
