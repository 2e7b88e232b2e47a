"""A model of what a worker must report when a job's function returns, raises or is stopped.

The workload records each call of a function as a `FunctionRun`. `apply` then gets each committed
operation (a *step*), and compares the worker's *settlement* with that record. A settlement has a
*verdict*: `ack` (completed), `nack` (failed), `later` (run it again without counting the attempt)
or `dead` (give up). The fencing `token` identifies one delivery of a job.
"""

from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any, Final

import apsw

from simulation.node.models import AppliedStep, expect
from simulation.violation import Violation

SNOOZE_MS: Final = 300
TIMEOUT_MS_MIN: Final = 200  # the shortest timeout of the workload's jobs
# The verdict that a worker must report for each way in which a function ends.
VERDICTS: Final = {
    "result": "ack", "effects": "ack", "fail": "nack", "snooze": "later", "give up": "dead",
}  # fmt: skip
RACES_MAX: Final = 3
"""A worker may stop a function just as it ends.

If that happens this often, and the real outcome is never reported, it is a bug and not a race.
"""


@dataclass(slots=True, eq=False)
class FunctionRun:
    """One call of a job's function."""

    queue: str
    job: int
    token: int
    attempt: int
    worker: str
    timeout_ms: int | None
    took_ms: float = 0
    outcome: str | None = None  # one of VERDICTS; None: it was stopped


class AttemptsModel:
    """Compares the settlements in the log with the runs that a workload recorded."""

    def __init__(self, queues: Iterable[str]) -> None:
        self._groups = [f"job.{queue}" for queue in queues]
        self._runs: dict[tuple[int, int], FunctionRun] = {}  # by job and token
        self._fetched: dict[tuple[int, int], tuple[int, int]] = {}  # (attempt, steady_ms)
        self._cancelled: set[int] = set()
        self._as_expected: Counter[tuple[str, str, bool]] = Counter()  # (queue, outcome, matched)

    def add(self, run: FunctionRun) -> None:
        """Record that a function was called."""
        if self._runs.setdefault((run.job, run.token), run) is not run:
            raise Violation(f"job {run.job} ran twice for one delivery")

    def apply(self, step: AppliedStep, connection: apsw.Connection) -> None:
        """Follow one committed operation, and raise Violation if it contradicts the model."""
        if step.name == "job.cancel":
            self._cancelled.update(step.args[1])  # the job ids
        if step.code is not None or not step.args or step.args[0] not in self._groups:
            return
        if step.name == "group.fetch":
            token, _, delivered = step.result
            self._fetched |= {(job, token): (count, step.steady_ms) for job, count in delivered}
        elif step.name == "group.settle":
            # The arguments are `[group, member, settlements, effects by job]`.
            for job_id, token, verdict, argument in step.args[2]:
                if verdict != "extend":
                    self._check_settlement(step, job_id, token, verdict, argument)

    def check(self) -> None:
        """Check that no outcome was replaced by a stop every time."""
        counts = self._as_expected
        for (queue, outcome, _), count in counts.items():
            if count >= RACES_MAX and not counts[queue, outcome, True]:
                raise Violation(f"queue {queue} never received the outcome {outcome!r}")

    def _check_settlement(
        self, step: AppliedStep, job: int, token: int, verdict: str, argument: Any
    ) -> None:
        """Check that a verdict matches how the function ended.

        A stop can race with the function's end. So a worker may also release the job, or fail it if
        it was overdue or cancelled. `check` detects a worker that always does so.
        """
        run, (attempt, fetched_ms) = self._runs.get((job, token)), self._fetched[job, token]
        # A worker that freezes before the call may find that the job has already timed out.
        timeout_ms = TIMEOUT_MS_MIN if run is None else run.timeout_ms
        is_overdue = timeout_ms is not None and step.steady_ms - fetched_ms >= timeout_ms
        if run is None:
            if verdict != "later" and not (verdict == "nack" and is_overdue):
                raise Violation(f"job {job} did not run, and was settled with {verdict}")
            return
        expect(f"the attempt of {run}", run.attempt, attempt)
        has_timed_out = run.timeout_ms is not None and run.took_ms >= run.timeout_ms - 1
        if run.outcome is None:
            outcome = "timeout" if has_timed_out else "stopped"
            is_expected = verdict == ("nack" if has_timed_out else "later")
        else:
            outcome = run.outcome
            details = {
                "result": argument == str(run.job), "effects": job in dict(step.args[3]),
                "snooze": argument == SNOOZE_MS, "fail": verdict == "nack" and argument[0] is None,
            }  # fmt: skip
            is_expected = verdict == VERDICTS[outcome] and details.get(outcome, True)
        is_cancelled = run.job in self._cancelled
        if not is_cancelled:
            self._as_expected[run.queue, outcome, is_expected] += 1
        is_released = (verdict, argument) == ("later", 0)
        is_failed = verdict == "nack" and (has_timed_out or is_overdue or is_cancelled)
        if not (is_expected or is_released or is_failed):
            raise Violation(f"{run} was settled with {verdict} {argument}")
