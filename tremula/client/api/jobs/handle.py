"""A job leased to a worker, and the ways to settle it.

    async for job in client.jobs("mail"):
        async with job:  # completes on exit; an exception fails only this attempt
            await send(job.content())

Settle each job once, with `complete`, `fail`, `snooze` or `give_up`. They return once the cluster
has committed the outcome.

On the wire these are "ack", "nack", "later" and "dead", and a `Verdict` carries the effects.
Workers use `settle_nowait` instead, with the outcome of a function.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from types import TracebackType
from typing import Any, Final, Protocol

from tremula.client.api.groups.delivery import Delivery, Effect, Waiter, verdict_of
from tremula.client.api.jobs.progress_buffer import ProgressBuffer, Report
from tremula.client.api.requesting import delay_in_ms, raises_malformed
from tremula.errors import Fenced, LimitExceeded, Malformed
from tremula.events.ancestry import event_id
from tremula.events.event import Event
from tremula.groups.cursor import Verdict
from tremula.jobs.options import JSON, as_json
from tremula.jobs.states import RESTART_NOTE, SUSPECT_HEADER
from tremula.jobs.validation import JOB_OPTIONS
from tremula.lazy_imports import trio
from tremula.limits.events import LARGE_RESULT_BYTES, REDELIVERY_DELAY_MS_MAX, RESULT_BYTES_MAX
from tremula.runtime.api.context import Log
from tremula.runtime.api.exceptions import GiveUp, Snooze, retry_delay_ms
from tremula.runtime.calls.hazard_reporter import HazardReporter
from tremula.runtime.calls.logs import WorkerLog
from tremula.runtime.calls.logs import log as log
from tremula.runtime.calls.outcomes import (
    DONE,
    POLICY_PREFIX,
    Failed,
    Outcome,
    Postponed,
    Succeeded,
)
from tremula.runtime.calls.results import without_result
from tremula.runtime.calls.tracebacks import error_text as error_text
from tremula.runtime.tasks.cancel_signal import CancelSignal
from tremula.runtime.tasks.span_relay import Relay, start_span
from tremula.runtime.tasks.tracing import Span
from tremula.values import zoned_json
from tremula.values.hazards import refusal_behind
from tremula.values.traceparent import normalized
from tremula.values.units import Duration

ATTEMPT_HEADER: Final = POLICY_PREFIX + "timeout_ms"
UNSETTLED_ERROR: Final = "the worker moved on without settling the job"


class JobHolder(Protocol):
    """The worker that holds a job."""

    queue: str
    cluster_id: str

    def hazard_reporter(self) -> HazardReporter:
        """Return the reporter for the hazards of its jobs. Call this on the client's loop."""

    def settle_job(
        self,
        job: TrioJob,
        verdict_name: str,
        argument: object,
        verdict: Verdict | None,
        waiter: Waiter | None,
    ) -> None:
        """Settle a job. Raises Fenced."""

    def check_result(self, result: str | bytes, verdict: Verdict) -> None:
        """Raise LimitExceeded unless the cluster takes this large result and its effects."""

    def expedite(self) -> None:
        """Send the pending outcomes now."""

    def report_nowait(self, job: TrioJob, progress: int | None, text: str) -> None:
        """Report progress, and ignore the response."""

    def lease_deadline(self, job: TrioJob) -> float:
        """Return the time, on the client's clock, until which the lease is certainly valid."""

    async def report_progress(self, job: TrioJob, progress: int | None, text: str) -> bool:
        """Report progress. Return False if the job was cancelled."""

    async def request(self, name: str, args: list[Any]) -> Any:
        """Send a request through the worker's client."""


class TrioJob:
    """A job leased to this worker."""

    __slots__ = (
        "_delivery", "_holder", "_origin", "_payload", "_unstored", "cancelling", "key", "output",
        "queue", "started_at", "traceparent", "verdict_name",
    )  # fmt: skip

    def __init__(
        self, delivery: Delivery, holder: JobHolder, cancelling: CancelSignal, origin: object = None
    ) -> None:
        """`origin` is kept alive as long as this job is referenced."""
        self.queue = holder.queue
        self.key = delivery.event.key  # its ordering key
        self.cancelling = cancelling  # set when the job is cancelled
        self.output = ProgressBuffer()  # sent at the latest before the outcome
        self._origin = origin
        self.started_at = trio.current_time()
        self._delivery = delivery
        self._holder = holder
        self._payload = delivery.event.payload
        self._unstored: tuple[Exception, Sequence[Any]] | None = None  # of a refused `complete`
        # The W3C trace context for the work that this attempt causes.
        self.traceparent = normalized(delivery.event.traceparent)
        self.verdict_name: str | None = None  # how it was settled, as in `group.settle`

    def __repr__(self) -> str:
        return f"Job({self.queue!r}, {self.id}, {self.name!r}, attempt={self.attempt})"

    @property
    def id(self) -> int:
        """The job ID, for `client.job(queue, id)`."""
        return self._delivery.revision

    @property
    def name(self) -> str:
        """The job name."""
        return self._delivery.event.topic

    @property
    def attempt(self) -> int:
        """The attempt number, starting at 1."""
        return self._delivery.attempt

    @property
    def fencing_token(self) -> int:
        """A number that is higher than that of any earlier attempt in this queue."""
        return self._delivery.token

    @property
    def cluster_id(self) -> str:
        """The ID of the job's cluster."""
        return self._holder.cluster_id

    @property
    def idempotency_key(self) -> str:
        """A string that is the same for all attempts, for deduplication in other systems."""
        return event_id(self.cluster_id, self.id)

    @property
    def log(self) -> Log:
        """Writes to the worker's log."""
        return WorkerLog(self.id, None)

    @property
    def is_suspect(self) -> bool:
        """Whether the job has lost a worker, and is dead if it loses another."""
        return SUSPECT_HEADER in self._delivery.event.headers

    @property
    def headers(self) -> dict[str, str]:
        """The headers given at submission."""
        given = self._delivery.event.headers or {}
        return {n: value for n, value in given.items() if not n.startswith(POLICY_PREFIX)}

    @property
    def content_type(self) -> str | None:
        """The content type of the payload."""
        return self._delivery.event.content_type

    @property
    def timeout_ms(self) -> int | None:
        """The time limit for this attempt."""
        given = (self._delivery.event.headers or {}).get(ATTEMPT_HEADER, "")
        # A submitter can set this header directly, without the checks of the option.
        is_valid = given.isdecimal() and JOB_OPTIONS["timeout_ms"].is_valid(int(given))
        return int(given) if is_valid else None

    @property
    def data(self) -> bytes:
        """The payload as it was sent, but with typed times as plain ISO 8601."""
        data = bytes(self._payload)
        return zoned_json.without_suffixes(data) if self.content_type == JSON else data

    @property
    def delivery(self) -> Delivery:
        """The underlying delivery."""
        return self._delivery

    @property
    def is_settled(self) -> bool:
        """Whether the job has an outcome."""
        return self._delivery.is_settled

    @property
    def cancelled(self) -> bool:
        """Whether to stop: the job was cancelled, or another worker may have it by now."""
        return self.cancelling.is_set() or not self._delivery.is_valid

    @property
    def until(self) -> float:
        """The time, on trio's clock, until which the lease is certainly valid."""
        return self._holder.lease_deadline(self)

    def content(self) -> Any:
        """Return the submitted data, decoded as by `HookContext.content`."""
        from tremula.events import publisher  # slow to load

        return publisher.job_content(bytes(self._payload), self.content_type)

    async def complete(self, result: object = None, effects: Iterable[Effect] = ()) -> None:
        """Complete the job, and apply `effects` (writes, events, jobs) atomically, exactly once.

        `result` is a JSON value or bytes, for clients that wait for the job. Raises Fenced if
        another worker has the job. Raises Rejected if the effects were rejected: none is applied,
        and the job is dead with the reason. Raises LimitExceeded or Malformed if the result cannot
        be stored. If that ends the job's `with` block, it completes without a result.
        """
        kept, verdict = self._encode(result, effects)
        if kept and verdict and verdict.size_bytes > LARGE_RESULT_BYTES:
            try:
                self._holder.check_result(kept, verdict)
            except LimitExceeded as error:
                self._unstored = error, verdict.operations or []
                raise
        await self._settle("ack", kept, verdict)

    def complete_nowait(self, result: object = None, effects: Iterable[Effect] = ()) -> None:
        """Complete the job without waiting. A rejection shows up in its dead letter."""
        self._holder.settle_job(self, "ack", *self._encode(result, effects), None)

    def _encode(
        self, result: object, effects: Iterable[Effect]
    ) -> tuple[str | bytes | None, Verdict | None]:
        verdict = verdict_of(effects)
        try:
            return _encode_completion(_result(result), verdict)
        except (LimitExceeded, Malformed) as error:
            self._unstored = error, (verdict or Verdict()).operations or []
            raise

    def _without_result(self, reason: object, effects: Sequence[Any] = ()) -> Succeeded | Failed:
        """Log that the result cannot be stored, and return the outcome in its place."""
        self.report_nowait(self.output.take_all())  # ends an incomplete line
        return without_result(
            self._delivery.event.headers, WorkerLog(self.id, _Output(self)), reason, effects
        )

    def settle_nowait(self, outcome: Outcome) -> None:
        """Settle the job without waiting. Raises only for effects that cannot be sent."""
        # If the block has failed only because `complete` refused its result, the work is done.
        if self._unstored and isinstance(outcome, Failed) and outcome.cause is self._unstored[0]:
            outcome = self._without_result(*self._unstored)
        try:
            self._send_outcome(outcome)
        except Fenced:
            log.warning("%r was lost: its lease has ended", self, extra={"job_id": self.id})
        if not isinstance(outcome, Succeeded):
            self._holder.expedite()  # further work waits for this outcome

    def _send_outcome(self, outcome: Outcome, waiter: Waiter | None = None) -> None:
        """Raises Fenced, and the error of effects that cannot be sent. Hot path."""
        settle = self._holder.settle_job
        if outcome is DONE:
            settle(self, "ack", None, None, waiter)
        elif isinstance(outcome, Succeeded):
            result, verdict = _encode_completion(outcome.result, verdict_of(outcome.effects))
            settle(self, "ack", result, verdict, waiter)
        elif isinstance(outcome, Postponed):
            settle(self, "later", outcome.delay_ms, None, waiter)
        elif outcome.final:
            settle(self, "dead", outcome.error, Verdict(error=outcome.error), waiter)
        else:
            settle(self, "nack", [outcome.retry_in_ms, outcome.error], None, waiter)

    def report_nowait(self, report: Report | None) -> None:
        """Send what was taken from `output`, without waiting."""
        if report is None:
            return
        percent, text = report
        if not self.is_settled:
            self._holder.report_nowait(self, percent, text)
        elif text:
            log.warning("%r has ended, so its log lacks: %s", self, text.rstrip())

    async def fail(
        self,
        error: str | BaseException,
        retry_in: Duration | None = None,
    ) -> None:
        """Fail this attempt, and retry after `retry_in` or the queue's backoff.

        After the last attempt, the job is dead.
        """
        delay_ms = _delay_ms("retry_in", retry_in)
        await self._settle("nack", [delay_ms, error_text(error)])

    async def snooze(self, delay: Duration | None = None) -> None:
        """Run the job again after a delay such as "10m". This attempt does not count."""
        await self._settle("later", _delay_ms("delay", delay) or 0)

    async def give_up(self, error: str | BaseException) -> None:
        """Fail the job permanently, without further attempts."""
        text = error_text(error)
        await self._settle("dead", text, Verdict(error=text))

    async def progress(self, percent: int | None = None, text: str = "") -> bool:
        """Report progress and add a line to the job's log. Return False if it was cancelled."""
        if percent is not None and not (isinstance(percent, int) and 0 <= percent <= 100):
            raise Malformed(f"percent: an integer from 0 to 100, got {percent!r}")
        self.report_nowait(self.output.take_all())
        is_active = await self._holder.report_progress(self, percent, f"{text}\n" if text else "")
        if not is_active:
            self.cancelling.set()
        return is_active

    async def request(self, name: str, args: list[Any]) -> Any:
        """Send any request of docs/reference/protocol.md through the worker's client."""
        return await self._holder.request(name, args)

    async def __aenter__(self) -> TrioJob:
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> bool:
        is_own = self.end_nowait(error)
        if is_own and not isinstance(error, Snooze):
            log.error("%r failed", self, exc_info=error)
        return is_own

    def end_nowait(self, error: BaseException | None = None, *, is_done: bool = True) -> bool:
        """Settle the job according to how its work ended, unless it is already settled.

        Return whether the error is handled, so that the worker continues. An error that stops the
        worker itself releases the job, and the attempt does not count.
        """
        is_own = isinstance(error, Exception)
        if not self.is_settled:
            if error is None and is_done:
                self.settle_nowait(DONE)
            elif error is None:
                self.settle_nowait(Failed(UNSETTLED_ERROR))
            elif isinstance(error, Snooze) and not refusal_behind(error):
                self.settle_nowait(Postponed(error.delay_ms))
            elif is_own:
                is_final = isinstance(error, GiveUp) or refusal_behind(error) is not None
                self.settle_nowait(
                    Failed(
                        error_text(error),
                        final=is_final,
                        retry_in_ms=retry_delay_ms(error),
                        cause=error,
                    )
                )
            else:
                self.output.add(f"{RESTART_NOTE}: its worker stops\n")
                self.settle_nowait(Postponed())
        return is_own

    def start_span(self) -> Span | None:
        """Start the span of this attempt, if the job has a traceparent. The caller ends it."""
        span = start_attempt_span(self.queue, self._delivery.event, self.attempt)
        if span is not None:
            self.traceparent = span.traceparent
        return span

    async def _settle(
        self, verdict_name: str, argument: object, verdict: Verdict | None = None
    ) -> None:
        waiter = Waiter()
        self._holder.settle_job(self, verdict_name, argument, verdict, waiter)
        await waiter.wait()


class _Output:
    """The log of a job outside its function. Implements `JobChannel`."""

    is_cancelled: Final = False

    def __init__(self, job: TrioJob) -> None:
        self._job = job

    def report(self, text: str, percent: int | None) -> None:
        self._job.output.add(text, percent)


def start_attempt_span(
    queue: str, job: Event, attempt: int, relay: Relay | None = None
) -> Span | None:
    """Start the span of an attempt, if its job has a traceparent."""
    traceparent = normalized(job.traceparent)
    if traceparent is None:
        return None
    attributes: dict[str, str | int] = {
        "messaging.system": "tremula",
        "messaging.destination.name": queue,
        "tremula.job.id": job.revision,
        "tremula.attempt": attempt,
    }
    return start_span(f"job {job.topic}", "CONSUMER", traceparent, attributes, relay)


def _encode_completion(
    kept: str | bytes | None, verdict: Verdict | None
) -> tuple[str | bytes | None, Verdict | None]:
    """Check the size of an encoded result, and add it to the verdict with the effects."""
    size = 0 if kept is None else len(kept.encode() if isinstance(kept, str) else kept)
    if size > RESULT_BYTES_MAX:
        raise LimitExceeded("result_bytes_max", size, RESULT_BYTES_MAX)
    if size:
        verdict = verdict or Verdict()
        verdict = verdict._replace(size_bytes=verdict.size_bytes + size)
    return kept, verdict


def _result(value: object) -> str | bytes | None:
    """Encode a result: bytes unchanged, and other values as a JSON string."""
    if value is None or isinstance(value, bytes):
        return value
    if isinstance(value, bytearray | memoryview):
        return bytes(value)
    return raises_malformed(as_json)(value)


def _delay_ms(name: str, delay: Duration | None) -> int | None:
    found = delay_in_ms(name, delay)
    if found is not None and not (isinstance(found, int) and 0 <= found <= REDELIVERY_DELAY_MS_MAX):
        raise Malformed(f"{name}: up to {REDELIVERY_DELAY_MS_MAX} ms, got {found!r}")
    return found
