"""An attempt, between the loop that claims and settles jobs and the executor that runs them."""

from __future__ import annotations

from collections.abc import Callable
from math import inf
from typing import Final, Protocol

import trio

from tremula.client.api.jobs.handle import Job
from tremula.groups.lease import EventsLease
from tremula.jobs.definition import Policy
from tremula.runtime.api.context import JobChannel
from tremula.runtime.calls.logs import log
from tremula.runtime.calls.outcomes import Outcome

MARGIN_S: Final = 0.5
"""An attempt is stopped this long before its lease expires, but only within the last eighth of the
lease, because an extension is requested at half time."""
# The reasons to stop an attempt.
TIMEOUT: Final = "timeout"
CANCELLED: Final = "cancelled"
LOST: Final = "lost"
STOPPED: Final = "stopped"


def margin_s(job: Job) -> float:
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


class Attempt:
    """A claimed job until its code has ended. Implements `WorkerChannel`, `SupervisedChannel`."""

    is_process_tainted = False  # nothing could replace the user's own process

    def __init__(
        self, job: Job, policy: Policy, on_end: Callable[[Attempt, Outcome | None], None]
    ) -> None:
        self.job = job
        self.policy = policy
        self.function_id = id(policy)  # see `Executor.policy_of`
        self._own_timeout_ms = job.timeout_ms
        self._begun_at = inf
        self.cancelled_at = inf  # when the worker noticed the job's cancellation
        self.stop_reason: str | None = None
        self.is_stuck = False  # it was stopped, but its code runs on
        self.was_interrupted = False
        self.has_left_threads: Callable[[], bool] = lambda: False  # see `report_stuck`
        self.margin_s = margin_s(job)
        self._on_end = on_end

    @property
    def has_begun(self) -> bool:
        return self._begun_at < inf

    @property
    def timeout_ms(self) -> int | None:
        return self._own_timeout_ms or self.policy.timeout_ms

    @property
    def deadline(self) -> float:
        return self._begun_at + (self.timeout_ms or inf) / 1000

    def begin(self) -> None:
        """Start the time limit."""
        self._begun_at = trio.current_time()

    def end(self, outcome: Outcome | None) -> None:
        """Settle the job. None means that it was stopped before it had an outcome."""
        self._on_end(self, outcome)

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

    def policy_of(self, job: Job) -> Policy | None:
        """Return the policy of the job's function, or None to leave it to another worker.

        Each function has its own object, by which its `concurrency` is counted.
        """

    def start(self, attempt: Attempt, nursery: trio.Nursery) -> None:
        """Run an attempt. Call its `end` later, once, and only when its code no longer runs."""

    def stop(self, attempt: Attempt) -> None:
        """Interrupt an attempt for its `stop_reason`."""
