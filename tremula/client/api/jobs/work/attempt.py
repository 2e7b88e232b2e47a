"""An attempt, between the loop that claims and settles jobs and the executor that runs them.

The loop (`Work`) creates a `ClaimedAttempt` for each job, and passes it to an `Executor`. The
executor calls `begin` when the function starts, and `end` when its code no longer runs. To stop it
early, the loop sets `stop_reason`, which then decides the outcome. The function itself sees the
attempt as its channel for progress and cancellation.
"""

from collections.abc import Callable
from math import inf
from typing import Final, Protocol

import trio

from tremula.client.api.groups.delivery import Waiter
from tremula.client.api.jobs.handle import TrioJob
from tremula.errors import LimitExceeded, Malformed, Rejected
from tremula.groups.lease import EventsLease
from tremula.jobs.definition import Policy
from tremula.jobs.states import MAX_ATTEMPTS_HEADER
from tremula.runtime.api.context import JobChannel
from tremula.runtime.calls.logs import log
from tremula.runtime.calls.outcomes import Failed, Outcome, Postponed
from tremula.values.units import format_duration

MARGIN_S: Final = 0.5
"""An attempt is stopped this long before its lease expires, but only within the last eighth of the
lease, because an extension is requested at half time."""
# The reasons to stop an attempt.
TIMEOUT: Final = "timeout"
CANCELLED: Final = "cancelled"
LOST: Final = "lost"
STOPPED: Final = "stopped"
TAKEN: Final = "taken over"  # by another worker, with `overlap`


def margin_s(job: TrioJob) -> float:
    """Return how long before the end of its lease a job is stopped."""
    lease = job.delivery.origin
    assert isinstance(lease, EventsLease), "see `CompetingIntake`"
    return min(MARGIN_S, lease.length / 8)


class WorkerChannel(JobChannel, Protocol):
    """The channel of a job that runs in a worker program."""

    def set_policy(self, policy: Policy) -> None:
        """Replace the attempt's time limit and retries, from any thread.

        This is for a function that imports a job's code, and only then knows its options.
        """


class ClaimedAttempt:
    """A claimed job until its code has ended. Implements `WorkerChannel`, `SupervisedChannel`."""

    is_process_tainted = False  # nothing could replace the user's own process

    def __init__(
        self, job: TrioJob, policy: Policy, on_end: Callable[[ClaimedAttempt, Outcome | None], None]
    ) -> None:
        self.job = job
        self.policy = policy
        self.function_id = id(policy)  # see `Executor.policy_of`
        self._own_timeout_ms = job.timeout_ms
        self.has_begun = False
        self.is_reported = False  # by `commit`, even if the job was lost
        self._timed_from = inf
        self.cancelled_at = inf  # when the worker noticed the job's cancellation
        self.stop_reason: str | None = None
        self.is_stuck = False  # it was stopped, but its code runs on
        self.was_interrupted = False
        self.has_left_threads: Callable[[], bool] = lambda: False  # see `report_stuck`
        self.margin_s = margin_s(job)
        self.on_hazard = job._holder.hazard_reporter().add
        self._on_end = on_end

    @property
    def timeout_ms(self) -> int | None:
        return self._own_timeout_ms or self.policy.timeout_ms

    @property
    def runs_once(self) -> bool:
        """Whether its job has `max_attempts=1`."""
        headers = self.job.delivery.event.headers
        return headers.get(MAX_ATTEMPTS_HEADER, str(self.policy.max_attempts)) == "1"

    @property
    def deadline(self) -> float:
        return self._timed_from + (self.timeout_ms or inf) / 1000

    def begin(self, *, is_timed: bool = True) -> None:
        """Start the time limit, unless the executor enforces that itself."""
        self.has_begun = True
        if is_timed:
            self._timed_from = trio.current_time()

    def end(self, outcome: Outcome | None) -> None:
        """Settle the job. None means that it was stopped before it had an outcome."""
        self._on_end(self, outcome)

    async def commit(self, outcome: Outcome | None) -> None:
        """Settle the job before `end` frees its slot, and wait for the cluster's response.

        Raises Rejected if its effects were refused, and Fenced if the job was lost.
        """
        self.is_reported = True
        waiter = Waiter()
        try:
            self.job._send_outcome(self.outcome_to_report(outcome), waiter)
            await waiter.wait()
        except (LimitExceeded, Malformed) as error:  # no outcome has been recorded yet
            await self.job.give_up(error)
            raise Rejected("malformed", error.message()) from None

    def outcome_to_report(self, outcome: Outcome | None) -> Outcome:
        """Give a stop its outcome, and apply the function's retry policy. Hot path."""
        outcome = outcome or self._outcome_of_stop()
        if isinstance(outcome, Failed):
            return outcome.under(self.policy, self.job.delivery.event, self.job.attempt)
        return outcome

    def _outcome_of_stop(self) -> Outcome:
        if self.stop_reason == TIMEOUT:
            return Failed(f"TimeoutError: no end after {format_duration(self.timeout_ms or 0)}")
        if self.stop_reason == CANCELLED:
            return Failed("InterruptedError: it was cancelled")
        if self.stop_reason is None:
            return Failed("the function has cancelled its own cancel scope")
        return Postponed()  # The cluster ignores this for a lost job, but it frees the slot.

    @property
    def is_cancelled(self) -> bool:
        return self.job.cancelled

    @property
    def was_stopped(self) -> bool:
        return self.stop_reason is not None

    def report(self, text: str, percent: int | None) -> None:
        self.job.output.add(text, percent)

    def set_policy(self, policy: Policy) -> None:
        self.policy = policy

    def note_interruption(self) -> None:
        if not self.was_interrupted:
            self.was_interrupted = True
            log.warning(
                "%r: a sync function is interrupted with Stopped, which skips `except Exception`."
                " Later jobs of this process may find half a transaction or a broken connection:"
                " clean up in `finally`, or use tremula-worker, which replaces the process",
                self.job,
                extra={"job_id": self.job.id},
            )

    def report_stuck(self, is_running: Callable[[], bool]) -> None:
        self.has_left_threads = is_running


class Executor(Protocol):
    """Runs attempts, in this process or in others."""

    def policy_of(self, job: TrioJob) -> Policy | None:
        """Return the policy of the job's function, or None to leave it to another worker.

        Each function has its own object, by which its `concurrency` is counted.
        """

    def needs_process(self, job: TrioJob) -> bool:
        """Return whether a job of an async function would start in a process of its own."""

    def start(self, attempt: ClaimedAttempt, nursery: trio.Nursery) -> None:
        """Run an attempt. Call its `end` later, once, and only when its code no longer runs."""

    def stop(self, attempt: ClaimedAttempt) -> None:
        """Interrupt an attempt for its `stop_reason`."""
