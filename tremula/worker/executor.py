"""Run the jobs that a worker has claimed in its pool of processes.

This is an adapter. `Work`, the loop that claims jobs, deals in attempts, and the pool deals in
calls. `ProcessExecutor` wraps each attempt in a call, and passes stops and outcomes between them.
The pool's *template* is the process that forks those for the user's code, and its *routes* map
job names to functions.
"""

from collections.abc import Callable
from functools import partial
from typing import Final

import trio

from tremula.client.api.jobs.handle import TrioJob
from tremula.client.api.jobs.work.async_slots import SharedConcurrency, async_concurrency
from tremula.client.api.jobs.work.attempt import LOST, TIMEOUT, ClaimedAttempt
from tremula.events.ancestry import ancestors_of
from tremula.jobs.definition import Policy
from tremula.runtime.api.delivery import Delivery
from tremula.runtime.calls.logs import log
from tremula.runtime.calls.outcomes import Failed, FailureKind, Outcome, Postponed
from tremula.runtime.runner import protocol
from tremula.runtime.runner.protocol import AttemptRequest, RouteKey
from tremula.runtime.supervisor.call import CLEANUP_S, SupervisedCall
from tremula.runtime.supervisor.child import Child
from tremula.runtime.supervisor.job_pool import RESTART_DELAY_MS, JobPool
from tremula.runtime.supervisor.settings import WorkerSettings
from tremula.runtime.supervisor.template import Route, Template
from tremula.values.hazards import Hazard
from tremula.worker.program import CodeDetails

_SHARED_MAX_WITH_ORM: Final = 2  # processes, because each limits only its own sync steps


class _JobCall(SupervisedCall):
    """`Work` enforces its time limit, which the function may still change."""

    def __init__(
        self, attempt: ClaimedAttempt, route: RouteKey, on_end: Callable[[Outcome | None], None]
    ) -> None:
        job = attempt.job
        event = job.delivery.event
        request = AttemptRequest(
            route=route,
            handler=event.topic,
            deliveries=[Delivery(event, event.topic, False, is_job=True)],
            attempt=job.attempt,
            token=job.fencing_token,
            cluster=(job.cluster_id, ancestors_of(job.cluster_id)),
            timeout_ms=None,
            traceparent=job.traceparent,
            queue=job.queue,
            runs_once=attempt.runs_once,
        )
        super().__init__(request, on_end)
        self.job_id = job.id
        self.cancel_signal = job.cancelling
        self.has_overlap = attempt.policy.overlap
        self._attempt = attempt

    def safe_until(self) -> float:
        """Return when the job's process is killed, shortly before its lease ends.

        This matters only if the worker is paused. Otherwise it stops the job a little earlier.
        """
        return self._attempt.job.until - self._attempt.margin_s * 0.75

    def on_begin(self) -> None:
        self._attempt.begin()

    def report(self, text: str, percent: int | None) -> None:
        self._attempt.report(text, percent)

    def on_hazard(self, hazard: Hazard) -> None:
        self._attempt.on_hazard(hazard)

    def set_policy(self, policy: Policy) -> None:
        self._attempt.set_policy(policy)


class WorkerPool(JobPool):
    """Also keeps a process that starts runs for `@workflow(on=...)`, which calls user code."""

    def __init__(self, settings: WorkerSettings, nursery: trio.Nursery) -> None:
        super().__init__(settings, nursery)
        self.async_concurrency: int | None = None  # of the current code
        self._concurrency = settings.concurrency

    def use(self, template: Template, first: Child | None = None) -> None:
        super().use(template, first)
        variables = CodeDetails(*template.details).variables
        self.async_concurrency = async_concurrency(self._concurrency, variables)
        self.has_async_limit = self.async_concurrency is not None
        self.shared_max = self._limits.shared_max
        if isinstance(self.async_concurrency, SharedConcurrency):
            self.shared_max = min(self.shared_max, _SHARED_MAX_WITH_ORM)

    async def switch_to(self, template: Template) -> None:
        await super().switch_to(template)
        if CodeDetails(*template.details).has_starters:
            self._nursery.start_soon(self._run_starters, template)

    def kill_jobs_of(self, queue: str) -> None:
        for child in self.children:
            if any(call.request.queue == queue for call in child.calls.values()):
                child.kill()

    async def _run_starters(self, template: Template) -> None:
        while template is self.template and not self._is_closing:
            child = self._fork(template)
            await child.started.wait()
            child.send(protocol.START_RUNS)
            await child.ended.wait()
            await trio.sleep(RESTART_DELAY_MS / 1000)


class ProcessExecutor:
    """Implements `Executor`."""

    def __init__(self, pool: JobPool, settings: WorkerSettings) -> None:
        self._pool = pool
        self._settings = settings
        self._calls: dict[ClaimedAttempt, SupervisedCall] = {}

    def policy_of(self, job: TrioJob) -> Policy | None:
        route = self._route_of(job)
        return None if route is None else route.policy

    def needs_process(self, job: TrioJob) -> bool:
        route = self._route_of(job)
        if route is None or not route.is_async:  # a reload has just changed it
            return True
        return self._pool.is_suspect(job.id) or self._settings.max_jobs == 1

    def start(self, attempt: ClaimedAttempt, nursery: trio.Nursery) -> None:
        route = self._route_of(attempt.job)
        if route is None:  # a reload has removed it
            token = trio.lowlevel.current_trio_token()
            return token.run_sync_soon(attempt.end, Postponed(RESTART_DELAY_MS))
        call = self._calls[attempt] = _JobCall(attempt, route.key, partial(self._end, attempt))
        assert self._pool.template is not None, "it has the route"
        call.placement = self._pool.template.plan_by_route[route.key].placement
        self._pool.start(call)

    def stop(self, attempt: ClaimedAttempt) -> None:
        if call := self._calls.get(attempt):
            call.is_overdue = attempt.stop_reason == TIMEOUT
            cleanup_s = {TIMEOUT: self._settings.grace_s, LOST: 0.0}
            self._pool.stop(call, cleanup_s.get(attempt.stop_reason or "", CLEANUP_S))

    def _route_of(self, job: TrioJob) -> Route | None:
        assert self._pool.template is not None, "the code is loaded first"
        routes = self._pool.template.routes.get(job.queue)
        return None if routes is None else routes.find(job.name)

    def _end(self, attempt: ClaimedAttempt, outcome: Outcome | None) -> None:
        job = attempt.job
        job.traceparent = self._calls.pop(attempt).traceparent or job.traceparent
        if isinstance(outcome, Failed) and outcome.kind is FailureKind.CRASH:
            log.error("%r: %s", job, outcome.error, extra={"job_id": job.id})
            if self._settings.crash_note:
                log.warning("%r: %s", job, self._settings.crash_note, extra={"job_id": job.id})
        elif outcome is None and attempt.stop_reason is None:  # it would have begun too late
            outcome = Postponed()
        attempt.end(outcome)
