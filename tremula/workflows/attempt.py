"""One attempt of a run's job: its requests to the cluster, and the reason for which it ends.

A run of a workflow is a job, and its journal records the outcomes of its steps and waits. Each
attempt calls the function from the start, and replays those outcomes.

Only what the journal records may reach the function as an ordinary exception. Anything else, such
as a lost lease, unwinds it with `Suspended`: a replay would not take the same `except` branch.

An attempt runs until its function ends, or until the first of these sets its `outcome`:

    suspend    only waits are left                   the run continues when one of them ends
    postpone   a request has failed temporarily      the run continues after a delay
    give_up    the run cannot go on with this code   the run is dead
    stop       the lease is lost, the worker stops   another attempt continues the run

After that, each request raises `Suspended`.
"""

import logging
from collections.abc import Awaitable, Callable
from functools import partial
from itertools import count
from typing import Any, Final

from tremula import errors
from tremula.effects import Effect
from tremula.jobs.validation import QUEUE_PREFIX
from tremula.limits.events import REDELIVERY_DELAY_MS_MAX
from tremula.requests import REQUESTS
from tremula.runtime.api.context import Usage
from tremula.runtime.api.exceptions import Refused, Snooze
from tremula.runtime.calls.logs import CURRENT
from tremula.runtime.tasks.span_relay import Relay
from tremula.values.units import as_duration
from tremula.workflows.left_steps import LeftSteps
from tremula.workflows.runtimes.base import Runtime
from tremula.workflows.types import Suspended

log: Final = logging.getLogger("tremula.jobs")

REFUSALS: Final = (
    errors.Forbidden,
    errors.LimitExceeded,
    errors.Malformed,
    errors.QuotaExceeded,
    errors.Rejected,
    errors.Vetoed,
)
"""Errors about the content of a request, unless they are temporary."""
_TEMPORARY_REASONS: Final = (
    "unknown_operation",
    "session_expired",
    "request_too_old",
    "result_forgotten",
)
POSTPONE_MS: Final = 2_000
POSTPONE_FOR_SPACE_MS: Final = 300_000  # after a step, which then has to run again
KEEP_RESULT_S: Final = 30.0  # how long a worker tries to record a step before it frees its slot
RESEND_S: Final = 1.0


class RunAttempt:
    """A worker's lease of a run."""

    def __init__(
        self, runtime: Runtime, queue: str, job_id: int, token: int, traceparent: str | None
    ) -> None:
        self.runtime = runtime
        self.queue = queue
        self.job_id = job_id
        self.token = token
        self.starts = count(1)  # numbers the starts of steps, for their output
        self.traceparent = traceparent
        self.started_at = runtime.now()
        self.outcome: Exception | None = None  # for the worker, once the function has unwound
        self.has_restarted = False
        self.release_delay_ms = 0  # the longest that a postponed step has asked for
        self.step_errors: dict[str, BaseException] = {}  # of the steps that have failed for good
        self.left_steps = LeftSteps(runtime, job_id)
        self.on_stop: list[Callable[[], None]] = []
        self.usage = Usage()  # that of the job's context, if it has one
        self._warnings: set[str] = set()
        context = CURRENT.get()
        self._channel = None if context is None else context.job
        self._lease = [QUEUE_PREFIX + queue, job_id, token]

    def stop(self, outcome: Exception) -> Suspended:
        """End the attempt as if it had raised `outcome`. The caller raises the result."""
        if self.outcome is None:
            self.outcome = outcome
            while self.on_stop:
                self.on_stop.pop()()
        return Suspended()

    def give_up(self, reason: str, original: BaseException | None = None) -> Suspended:
        """Make the run dead, without any cleanup."""
        return self.stop(Refused(reason or "the workflow gave up", original=original))

    def suspend(self) -> Suspended:
        """Release the run until one of its entries stops waiting."""
        return self.stop(Snooze(delay=f"{REDELIVERY_DELAY_MS_MAX}ms"))

    def postpone(self, reason: str, delay_ms: int = POSTPONE_MS) -> Suspended:
        """Release the run because of a temporary condition. The attempt does not count."""
        log.warning("run %d of queue %s is postponed: %s", self.job_id, self.queue, reason)
        return self.stop(Snooze(delay=as_duration(delay_ms)))

    def warn(self, text: str) -> None:
        """Log a warning that belongs to no entry, once in this attempt."""
        if text not in self._warnings:
            self._warnings.add(text)
            log.warning("run %d of queue %s: %s", self.job_id, self.queue, text)

    def check(self) -> None:
        """Raise Suspended if the attempt has ended."""
        # The journal does not record this error, so a handler of it must not start any cleanup.
        if (refusal := self.usage.refusal) is not None:
            raise self.give_up(f"HazardError: {refusal}", refusal)
        # A step may return because its worker has interrupted it. Not every worker can do that.
        was_stopped = getattr(self._channel, "was_stopped", False)
        if self.outcome is not None or was_stopped or self.runtime.is_worker_stopping():
            raise self.stop(Snooze())

    @property
    def is_process_tainted(self) -> bool:
        """Whether any sync code was interrupted in this process, which is then replaced.

        Only a `SupervisedChannel` knows that, but `isinstance` is too slow here. Hot path.
        """
        return getattr(self._channel, "is_process_tainted", False)

    @property
    def was_interrupted(self) -> bool:
        """Whether one of its own steps got `Stopped`."""
        return getattr(self._channel, "was_interrupted", False)

    @property
    def relay(self) -> Relay | None:
        """The sender of spans to the supervisor, if one exports this trace."""
        return getattr(self._channel, "relay", None)

    def report_once(self) -> None:
        """Ask a supervisor, if there is one, not to kill this attempt for a neighbour's timeout."""
        if report := getattr(self._channel, "report_once", None):
            report()

    def ms_since(self, moment: float) -> int:
        return round((self.runtime.now() - moment) * 1000)

    def units(self, effects: list[Effect], traceparent: str | None = None) -> list[Any]:
        """Return effects as requests take them: [[job id, effects, optional traceparent]]."""
        if not effects:
            return []
        unit: list[Any] = [self.job_id, [each.to_wire() for each in effects]]
        traceparent = traceparent or self.traceparent
        if traceparent:
            unit.append(traceparent)
        return [unit]

    def send(self, request: str, *args: Any) -> Awaitable[Any]:
        """Send a request with the job's fencing token."""
        return self.read(request, *self._lease, *args)

    def read(self, request: str, *args: Any) -> Awaitable[Any]:
        """Send a request, which the function cannot cancel. Raises one of REFUSALS or Suspended."""
        work = partial(self._request, request, list(args))
        if REQUESTS[request].is_sent_once:
            return self.runtime.shield(work())
        return self.runtime.shield_repeatable(work)

    async def _request(self, request: str, args: list[Any]) -> Any:
        resend_until = self.runtime.now() + KEEP_RESULT_S
        while True:
            self.check()
            try:
                return await self.runtime.request(request, args)
            except errors.TremulaError as error:
                if error.code in ("fenced", "closed"):
                    self.left_steps.stop_now()  # another worker may have the run
                    raise self.stop(Snooze()) from None
                if error.code == "journal_full":
                    raise self.give_up(error.message()) from None
                if not is_temporary(error):
                    raise
                # Only a step's result and output are worth resending, because the step would
                # otherwise run again.
                if request not in ("workflow.step", "job.output"):
                    raise self.postpone(error.message()) from None
                if self.runtime.now() >= resend_until:
                    lacks_space = isinstance(error, errors.DiskFull | errors.QuotaExceeded)
                    delay_ms = POSTPONE_FOR_SPACE_MS if lacks_space else POSTPONE_MS
                    raise self.postpone(error.message(), delay_ms) from None
            await self.runtime.sleep(RESEND_S)


def is_temporary(error: errors.TremulaError) -> bool:
    """Check whether the same request may succeed later."""
    if isinstance(error, errors.Vetoed):
        return error.is_temporary
    if isinstance(error, errors.QuotaExceeded):
        return error.request_bytes <= error.quota_bytes
    if isinstance(error, errors.Rejected):
        return error.reason in _TEMPORARY_REASONS
    return not isinstance(error, REFUSALS)
