"""Run the jobs of a `FakeCluster` one at a time, in the job runtime of every other worker.

`FakeCluster.run_jobs` iterates over `claim_jobs`, which registers the default options of the
*targets* (the `@job` functions or Django tasks that the test has passed), and marks each ready job
as running. A `JobAttempt` then builds the job's context. Its base class calls the function and
commits its writes, and `record` stores the outcome in the fake's table of jobs.
"""

import json
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final

from tremula.client.blocking import BlockingClient
from tremula.jobs.definition import Policy
from tremula.jobs.functions import WORKFLOW
from tremula.jobs.options import JSON
from tremula.jobs.periodic import decode_schedules
from tremula.jobs.routes import Routes
from tremula.jobs.timing_check import timing_problems
from tremula.runtime.api.delivery import Delivery
from tremula.runtime.calls.context import JobContext
from tremula.runtime.calls.logs import WorkerLog
from tremula.runtime.calls.outcomes import POLICY_PREFIX, Failed, Outcome
from tremula.runtime.loading.routes import policy_of
from tremula.testing.fake_attempt import FakeAttempt
from tremula.testing.fake_jobs import SubmittedJob, policy
from tremula.testing.fake_log import NO_TRACE, unsupported
from tremula.testing.fake_state import FakeState
from tremula.testing.functions import as_runnable

CHAIN_JOBS_MAX: Final = 1_000
"""Jobs in a row that each submit the next. A job that submits itself would never end."""


class JobAttempt(FakeAttempt[SubmittedJob]):
    """One attempt of a claimed job."""

    def __init__(
        self,
        state: FakeState,
        client: Callable[[], BlockingClient],
        job: SubmittedJob,
        target: Any,
        function: Callable[..., Any],
    ) -> None:
        self._job = job
        options = {POLICY_PREFIX + name: str(value) for name, value in policy(job).items()}
        data = (job.payload, job.content_type, (job.headers or {}) | options)
        trace = state.log.traces.get(job.id, NO_TRACE)
        event = state.log.make_event(job.id, job.name, job.options.get("key"), data, trace)
        context = JobContext(
            deliveries=(Delivery(event, job.name, False, is_job=True),),
            handler=job.name,
            attempt=job.attempt,
            fencing_token=job.attempt,
            cluster_id=state.cluster_id,
            log=WorkerLog(job.id, self),
            clients=self,
            job=self,
            on_hazard=state.hazards.add,
            queue=job.queue,
        )
        super().__init__(state, client, function, context)
        self.target = target

    def set_policy(self, policy: Policy) -> None:
        """Do nothing: a Django task that was submitted by name has the registered options."""

    def put_back(self) -> None:
        """Make the job ready again, without counting this attempt."""
        with self._state.lock:  # a worker that stops returns its job too
            self._state.jobs.update(self._job.id, state="ready", attempt=self._job.attempt - 1)

    def record(self, outcome: Outcome) -> SubmittedJob:
        if isinstance(outcome, Failed):
            event = self._context.delivery.event
            outcome = outcome.under(policy_of(self.function), event, self._job.attempt)
        self._state.jobs.settle(self._job, outcome)
        return self._state.jobs.by_id[self._job.id]

    def report(self, text: str, percent: int | None) -> None:
        with self._state.lock:
            job = self._state.jobs.by_id[self._job.id]
            progress = job.progress if percent is None else percent
            self._state.jobs.update(job.id, log=job.log + text, progress=progress)


def claim_jobs(
    state: FakeState, targets: Sequence[Any], queue: str | None, scheduled: bool
) -> Iterator[tuple[SubmittedJob, Any]]:
    """Start each ready job that one of the targets handles, and yield it with that target."""
    find = _register(state, targets, queue)
    jobs = state.jobs
    states = ("ready", "scheduled") if scheduled else ("ready",)
    for _ in range(CHAIN_JOBS_MAX):
        with state.lock:
            due = [job for job in jobs.by_id.values() if job.state in states and find(job)]
        if not due:
            return
        for job in sorted(due, key=jobs.start_order):
            with state.lock:
                if jobs.by_id[job.id].state not in states:  # an earlier job has cancelled it
                    continue
                if jobs.has_older_version(job):
                    continue
                started = jobs.start(job.id)
            yield started, find(job)
        states = ("ready",)
    raise RuntimeError(f"{CHAIN_JOBS_MAX} jobs in a row have each submitted another: add a delay")


def fire_schedules(state: FakeState, targets: Sequence[Any]) -> Iterator[SubmittedJob]:
    """Submit the job of each of the targets' schedules, as a cluster would now."""
    _register(state, targets, None)
    for runnable in map(as_runnable, targets):
        schedules = decode_schedules(runnable.policy.schedules)
        if not schedules:
            raise ValueError(f"{runnable.name} has no schedule")
        if problems := "; ".join(timing_problems(runnable.policy.schedules)):
            raise ValueError(f"{runnable.name}: {problems}")
        for each in schedules:
            name = each.full_name(runnable.queue, runnable.name)
            headers = {"schedule": name, "slot-ms": str(state.log.wall_ms())}
            arguments = [runnable.queue, runnable.name, each.payload, JSON, headers, None]
            job_id, _ = state.execute("job.submit", arguments)
            yield state.jobs.by_id[job_id]


def _register(
    state: FakeState, targets: Sequence[Any], queue: str | None
) -> Callable[[SubmittedJob], Any]:
    """Define the targets' jobs, and return a function that finds the target of a job."""
    if not targets:
        raise TypeError("expected the functions to run, as in run_jobs(send_receipt)")
    by_queue: dict[str, list[tuple[str, Any]]] = {}
    defaults: dict[str, dict[str, Any]] = {}
    for target in targets:
        if hasattr(target, WORKFLOW):
            raise unsupported("running a workflow")
        runnable = as_runnable(target, queue)
        by_queue.setdefault(runnable.queue, []).append((runnable.name, target))
        defaults.setdefault(runnable.queue, {})[runnable.name] = json.loads(
            runnable.policy.defaults
        )
    routes = {name: Routes(each) for name, each in by_queue.items()}
    with state.lock:
        for name, each in defaults.items():
            state.jobs.define(name, each)
    return lambda job: routes[job.queue].find(job.name) if job.queue in routes else None
