"""Run a step, and record each of its attempts.

`Execution` calls `StepCall.start` until the step's entry in the run's journal has an outcome. Each
call runs the function once, and records either its result and effects, or its error and the delay
until the retry.

If `start` returns without recording anything, the attempt does not count, and runs again. That
happens when the step's transaction has conflicted or is postponed, or when the process is
*tainted*: sync code was interrupted in it, and may have left shared connections broken.

A sync step first waits for its turn at the processor (runtimes/turns.py). It has not started then.
"""

from collections.abc import Callable, Sequence
from concurrent.futures import Future
from datetime import UTC, datetime, timedelta
from functools import partial
from math import inf
from typing import Any, Final, NamedTuple

from tremula.effects import Effect
from tremula.jobs.backoff import Backoff, Retries
from tremula.jobs.definition import definition_of
from tremula.jobs.options import parse_job_options
from tremula.limits.events import ERROR_BYTES_MAX, LARGE_RESULT_BYTES
from tremula.runtime.api import postponement
from tremula.runtime.api.context import HookContext
from tremula.runtime.api.exceptions import GiveUp, Retry, Stopped, retry_delay_ms
from tremula.runtime.calls import results
from tremula.runtime.calls.current_step import CURRENT_STEP
from tremula.runtime.calls.outcomes import POLICY_PREFIX
from tremula.runtime.tasks import causes
from tremula.runtime.tasks.callables import NotRun, is_async
from tremula.runtime.tasks.span_relay import start_span
from tremula.runtime.tasks.wrong_loop import WrongLoop
from tremula.values import read_sets, zoned_json
from tremula.values.encoding import shorten
from tremula.values.hazards import HazardError, refusal_behind
from tremula.workflows import declared_errors, fingerprints
from tremula.workflows.attempt import REFUSALS, log
from tremula.workflows.calls import JournaledCall
from tremula.workflows.declared_errors import DeclaredErrors
from tremula.workflows.entries import COMPLETED, FAILED, WAITING, ReplayEntry
from tremula.workflows.journal import Journal
from tremula.workflows.runtimes.base import RunningStep, StepStopped
from tremula.workflows.step_output import StepOutput
from tremula.workflows.step_store import StepTransaction
from tremula.workflows.types import Step, StepFailed, StepOptions

_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
# The delays after conflicts, of which the last repeats. They are shorter than the time for which
# the cluster reserves the contested keys.
_CONFLICT_DELAYS_S: Final = (0, 0.01, 0.03, 0.1, 0.3)
_RETRY_OPTIONS: Final = ("max_attempts", "backoff", "timeout")
_STALE_FAILURES_MAX: Final = 16  # so that a step that always fails ends, however busy its keys are
_TURN_CHECK_S: Final = 0.25  # how often a step that waits for its turn checks for a cancellation


class RetryPolicy(NamedTuple):
    """The parsed options of a step."""

    max_attempts: int = 3
    backoff_ms: Sequence[int] = (1_000, 10_000, 60_000)
    timeout_ms: int | None = None

    def retry_delay_ms(self, attempt: int) -> int | None:
        """Return the delay after a failed attempt, or None if it was the last."""
        retries = Retries(self.max_attempts, Backoff(self.backoff_ms))
        return None if retries.is_last(attempt) else retries.backoff.planned_ms(attempt)


def parse_options(options: StepOptions) -> RetryPolicy:
    """Raises TypeError or ValueError."""
    if not options:
        return RetryPolicy()
    unknown = options.keys() - StepOptions.__optional_keys__
    if unknown:
        raise TypeError(
            f'a step has no option "{min(unknown)}", only max_attempts, backoff, timeout,'
            " cancellable, harmless and raises: pass keyword arguments with functools.partial"
        )
    retries = {name: value for name, value in options.items() if name in _RETRY_OPTIONS}
    return RetryPolicy(**parse_job_options(retries, "", b"") or {})


class StepCall(JournaledCall):
    """A call of `run.step`."""

    has_side_effects = True

    def __init__(
        self,
        journal: Journal,
        context: HookContext,
        name: str,
        function: Callable[..., Any],
        arguments: Sequence[Any],
        options: StepOptions,
        check_cancellation: Callable[[JournaledCall], None],
    ) -> None:
        super().__init__(journal, name, "step", fingerprints.of_step(function, arguments))
        self._function = partial(function, *arguments)
        self._result_type = results.result_type(function)
        self._policy = parse_options(options)
        self.is_cleanup |= not options.get("cancellable", True)
        self.is_harmless = options.get("harmless", False)
        self._declared = DeclaredErrors(options["raises"]) if "raises" in options else None
        self._check_cancellation = check_cancellation
        self._context = context
        self._conflicts = 0
        self._stale_failures = 0
        self._must_leave = False  # it has missed its turn, or is postponed

    @property
    def needs_other_process(self) -> bool:
        """Whether the step must not start here: it is postponed, or the process is tainted or busy.

        An async step with retries may still start, unless its own run has caused the taint.
        """
        if self._must_leave:
            return True
        if not self.attempt.is_process_tainted:
            return False
        may_stay = is_async(self._function) and self._policy.max_attempts > 1
        return self.attempt.was_interrupted or not may_stay

    async def start(self) -> None:
        running = RunningStep(self._function, self._policy.timeout_ms)
        try:
            if not (self.attempt.runtime.is_simulated or is_async(self._function)):
                running.turn.request(self._function)
            granted = running.turn.granted
            if granted is None or await self._wait_for_turn(running, granted):
                await self._start_in_turn(running)
        finally:
            running.turn.end()

    async def _wait_for_turn(self, running: RunningStep, granted: Future[None]) -> bool:
        """Return whether the step may still start. If not, the scheduler decides again."""
        attempt = self.attempt
        runtime = attempt.runtime
        # Waiting must not use up the attempt's own timeout. The next attempt gets a new one.
        leave_at = attempt.started_at + _attempt_timeout_s(self._context) / 4
        leave_at = max(leave_at, runtime.now() + _TURN_CHECK_S)

        def time_left_s() -> float:
            self._check_cancellation(self)
            if running.should_stop or not running.turn.is_queued:
                return 0
            return min(leave_at - runtime.now(), _TURN_CHECK_S)

        unrecorded = self.running
        self.running = running  # so that the scheduler can stop it
        try:
            await runtime.wait_for(granted, time_left_s)
        finally:
            self.running = unrecorded
        attempt.check()
        if running.should_stop:
            running.turn.end()
            await self.record_cancellation()
            return False
        self._must_leave = running.turn.is_queued
        return not (self._must_leave or attempt.left_steps.are_running)

    async def _start_in_turn(self, running: RunningStep) -> None:
        if self._policy.max_attempts == 1:
            # Ask not to be killed before checking for a taint. A supervisor taints a process before
            # it kills it, so either it sees this report or we see the taint.
            self.attempt.report_once()
        # The process may have become tainted since the scheduler's check, which now runs again.
        if self.needs_other_process:
            return
        entry = self.entry
        if entry is None and self.journal.is_full:
            # Let the cluster refuse the entry before the function has any side effects.
            await self._record(error="not started", retry_ms=0)
            return
        number = 1 if entry is None else entry.attempts + 1
        if self.attempt.traceparent is None:
            await self._run_attempt(running, number, None)
            return
        attributes = {"tremula.job.id": self.attempt.job_id, "tremula.attempt": number}
        label = f"step {self.name.partition('#')[0]}"
        span = start_span(
            label, "CONSUMER", self.attempt.traceparent, attributes, self.attempt.relay
        )
        try:
            with span.as_current():
                await self._run_attempt(running, number, span.traceparent)
        finally:
            entry = self.entry
            span.end(None if entry is not None and entry.state == COMPLETED else "error")

    async def _run_attempt(
        self, running: RunningStep, number: int, traceparent: str | None
    ) -> None:
        """Call the function once, and record the outcome unless this attempt does not count."""
        retry_ms = self._policy.retry_delay_ms(number)
        transaction = StepTransaction(
            self._context, self.attempt.runtime, running, is_interruptible=self._is_interruptible()
        )
        output = StepOutput(self.attempt, self._context, self.name, running)
        effects: list[Effect] = []
        token = causes.CURRENT.set(transaction.hook)
        has_returned = False
        try:
            returned = await self._call_function(number, running, transaction, output)
            has_returned = True
            result, effects = results.split(returned, self._result_type)
            transaction.prepare(effects)
            start = await output.flush()
        except BaseException as error:
            if postponement.is_stop(error):
                raise
            transaction.close([])
            if postponed := transaction.postponement:
                # The scheduler releases the run once its other branches have nothing to do.
                self._must_leave = True
                delay_ms = postponement.report(postponed, self.attempt.runtime.now())
                self.attempt.release_delay_ms = max(self.attempt.release_delay_ms, delay_ms)
                return
            refusal = error if isinstance(error, WrongLoop) else refusal_behind(error)
            if refusal is not None:
                if not await self._were_stale(transaction.reads):
                    await self._end_run(refusal)
                return
            declared = None if has_returned or running.should_stop else self._class_of(error)
            if isinstance(error, GiveUp | NotRun):
                retry_ms = None
            elif not running.should_stop and self._may_be_victim():
                log.warning('step "%s" runs again in another process', self.name, exc_info=error)
                return
            is_final = retry_ms is None and not running.should_stop
            if (is_final or declared) and await self._were_stale(transaction.reads):
                return
            if declared is not None:
                await self._record_declared(error, declared)
                return
            if not isinstance(error, StepStopped):
                job_id = self.attempt.job_id
                log.warning('step "%s" of run %d failed', self.name, job_id, exc_info=error)
            if retry_ms is not None and retry_delay_ms(error) is not None:
                retry_ms = retry_delay_ms(error)
            if retry_ms is None:
                self.attempt.step_errors[self.name] = error
            await self._record(error=_describe(error), retry_ms=retry_ms)
            return
        finally:
            effects = transaction.close(effects)
            output.close()
            causes.CURRENT.reset(token)
        try:
            units = self.attempt.units(effects, traceparent)
            await self._record(result=result, units=units, start=start)
        except REFUSALS as error:
            if error.code in read_sets.RETRIED:
                await self._back_off(error.message())
                return
            is_large = len((result or "").encode()) > LARGE_RESULT_BYTES
            if is_large and error.code in ("malformed", "limit_exceeded"):
                await self._record(error=f"GiveUp: the result cannot be stored: {error.message()}")
                return
            await self._record(error=f"effects refused: {error.message()}", retry_ms=retry_ms)

    async def _end_run(self, refusal: HazardError | WrongLoop) -> None:
        """Make the run dead, and leave the step ready for a retry with corrected code.

        `StepFailed` would let the function compensate for a step whose work may have succeeded.
        """
        log.warning('step "%s" of run %d failed', self.name, self.attempt.job_id, exc_info=refusal)
        error = _describe(refusal)
        await self._record(error=error, retry_ms=0)
        if not self.journal.entries[self.name].has_ended:  # or else the run was cancelled
            raise self.attempt.give_up(f'"{self.name}" was refused: {error}', refusal)

    def _class_of(self, error: BaseException) -> type[Exception] | None:
        """Return the declared class of an exception from the step's function, if it has one."""
        if self._declared is None or isinstance(error, Retry | NotRun):
            return None
        return self._declared.class_of(error)

    async def _record_declared(self, error: BaseException, kind: type[Exception]) -> None:
        """Record a final failure, whose result is the exception."""
        self.attempt.step_errors[self.name] = error
        try:
            stored = declared_errors.encode(error, kind)
        except Exception as problem:  # properties and validators may raise anything
            reason = f"GiveUp: the exception cannot be stored: {problem}. It was {_describe(error)}"
            await self._record(error=reason)
            return
        await self._record(result=stored, error=_describe(error))

    def _decode_error(self, entry: ReplayEntry) -> Exception | None:
        if self._declared is None or entry.result is None:
            return None
        try:
            return self._declared.decode(entry.result)
        except Exception as mismatch:
            reason = f'the exception of "{self.name}" does not fit its class: {mismatch}'
            raise self.attempt.give_up(reason) from None

    def _is_interruptible(self) -> bool:
        """Check whether a cancellation, another branch or a timeout can end the step early."""
        if not self.is_cleanup or self.is_in_branch:
            return True
        return self._policy.timeout_ms is not None or self.attempt.runtime.has_timeout()

    def _may_be_victim(self) -> bool:
        """Check whether a failure does not count, because an interruption may have caused it."""
        may_repeat = self._policy.max_attempts > 1
        return may_repeat and self.attempt.is_process_tainted and not is_async(self._function)

    async def _were_stale(self, reads: list[read_sets.Read]) -> bool:
        """Return whether a failed attempt has read keys that have changed since.

        Several reads may then have shown a state that never existed, so the failure does not count.
        """
        if len(reads) < 2 or self._stale_failures >= _STALE_FAILURES_MAX:
            return False
        try:
            await self.attempt.read(read_sets.CHECK, reads)
        except REFUSALS as error:
            if error.code == read_sets.CONFLICT:
                self._stale_failures += 1
                await self._back_off(error.message())
                return True
        return False

    async def _back_off(self, conflict: str) -> None:
        """Wait before the same attempt runs again. That follows because nothing was recorded."""
        log.info('step "%s" of run %d runs again: %s', self.name, self.attempt.job_id, conflict)
        delay_s = _CONFLICT_DELAYS_S[min(self._conflicts, len(_CONFLICT_DELAYS_S) - 1)]
        self._conflicts += 1
        await self.attempt.runtime.sleep(delay_s)

    async def _call_function(
        self, number: int, running: RunningStep, transaction: StepTransaction, output: StepOutput
    ) -> Any:
        is_repeated = self.running is not None or self.entry is not self.unstarted_entry
        may_have_run = is_repeated or not self.journal.begun.has_all_steps
        self.running = running
        self.started_at = self.attempt.runtime.now()

        def should_stop() -> bool:
            running.is_cooperative = True
            if not running.should_stop:
                self._check_cancellation(self)
            return running.should_stop

        begun = self.journal.begun
        key = f"{begun.submitted_ms}-{self.attempt.job_id}-{begun.restarts}-{self.name}"
        step = Step(
            self.name, number, key, should_stop, transaction.open, may_have_run, output.open
        )
        token = CURRENT_STEP.set(step)
        try:
            return await self.attempt.runtime.run_step(running)
        except TimeoutError, StepStopped:
            if running.thread is not None and not running.is_cooperative:
                running.thread.stop()
            self.attempt.left_steps.add(self.name, running)
            await self.attempt.left_steps.wait_for_grace()
            raise
        except Stopped:
            self.attempt.left_steps.add(self.name, running)
            raise
        finally:
            if running.thread is not None and self.attempt.runtime.is_worker_stopping():
                running.thread.stop()
                self.attempt.left_steps.add(self.name, running)
            CURRENT_STEP.reset(token)

    async def record_cancellation(self) -> None:
        await self._record(error="not started", retry_ms=0)

    async def _record(
        self,
        *,
        result: str | None = None,
        units: Sequence[Any] = (),
        error: str | None = None,
        retry_ms: int | None = None,
        start: tuple[int, ...] = (),
    ) -> None:
        """Write an attempt to the journal. `units` has its effects, and `start` names its output.

        An error without `retry_ms` is final.
        """
        took_ms = 0 if self.started_at is None else self.attempt.ms_since(self.started_at)
        if error is not None:
            error = shorten(error, ERROR_BYTES_MAX)
        earlier = self.entry
        entry = await self.record(
            "workflow.step",
            list(units),
            self.name,
            self.is_cleanup,
            took_ms,
            result,
            error,
            retry_ms,
            last=start,
        )
        entry.attempts = 0 if earlier is None else earlier.attempts
        # Without an error, WAITING is a wait after a conflict, which uses no attempt.
        if error is not None or entry.state != WAITING:
            entry.attempts += 1
        entry.result = result
        entry.error = error
        self.running = None
        self.started_at = None

    async def result(self, entry: ReplayEntry) -> Any:
        if entry.state == FAILED:
            declared = self.declared_error = self._decode_error(entry)
            raise StepFailed(self.name, entry.error or "") if declared is None else declared
        if entry.result is None:
            return None
        data = zoned_json.loads(entry.result)
        return self.decode(f'the result of "{self.name}"', data, self._result_type)


def _attempt_timeout_s(context: HookContext) -> float:
    """Return the time limit of the run's job: its own, or else that of its function."""
    given = (context.delivery.event.headers or {}).get(f"{POLICY_PREFIX}timeout_ms", "")
    if given.isdecimal():
        return int(given) / 1000
    definition = definition_of(context.usage.function)
    timeout_ms = None if definition is None else definition.policy.timeout_ms
    return inf if timeout_ms is None else timeout_ms / 1000


def _describe(error: BaseException) -> str:
    try:
        return f"{type(error).__name__}: {error}"
    except Exception:
        return f"{type(error).__name__}: (its __str__ method failed)"


class ClockCall(JournaledCall):
    """A call of `run.now`: an empty step, whose result is the time at which it was recorded."""

    def __init__(self, journal: Journal, name: str) -> None:
        super().__init__(journal, name, "step")

    async def start(self) -> None:
        await self.record_instant_step(result=None)
        await self.journal.reload(self.name)

    async def result(self, entry: ReplayEntry) -> datetime:
        return _EPOCH + timedelta(milliseconds=entry.ended_ms or 0)
