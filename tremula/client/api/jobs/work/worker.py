"""The loop of every worker and node: claim the jobs of a queue, watch their limits, settle them.

An executor runs the functions: in this process (threads.py), in others (`tremula.worker`), or with
a node's runners (`hooks.jobs`). An attempt is stopped when it times out, when the worker may have
lost the lease, or when the grace period of a cancellation or a shutdown ends. Its job stays leased,
and so keeps its key, until the executor reports that its code has ended.

A *slot* is one unit of the worker's concurrency. An attempt whose code does not stop is *stuck*,
and the worker adds a slot in its place. A *suspect* is a job that has lost a worker before; it runs
alone, so that another crash cannot count against other jobs. With `async_concurrency`, most async
jobs need no slot while they run (async_slots.py).
"""

from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import closing, nullcontext
from contextvars import copy_context
from functools import lru_cache, partial
from math import inf
from typing import Final

import trio

from tremula.client.api.groups.delivery import Delivery
from tremula.client.api.jobs.consumer import Jobs
from tremula.client.api.jobs.handle import TrioJob, log
from tremula.client.api.jobs.options import ONE_BY_DEFAULT, Functions, Working
from tremula.client.api.jobs.registration import Deployment
from tremula.client.api.jobs.stop_signals import on_stop_signal
from tremula.client.api.jobs.work.async_slots import AsyncLimit, AsyncSlots, async_concurrency
from tremula.client.api.jobs.work.attempt import (
    CANCELLED,
    LOST,
    STOPPED,
    TAKEN,
    TIMEOUT,
    ClaimedAttempt,
    Executor,
)
from tremula.client.api.jobs.work.callbacks import started_up
from tremula.client.api.jobs.work.starters import start_runs, starters_of
from tremula.client.api.jobs.work.threads import AsyncioAccess, ThreadExecutor
from tremula.client.api.requesting import Requesting, in_ms
from tremula.client.connection.call import HAS_WRITTEN
from tremula.errors import Malformed, TremulaError, unwrap_single
from tremula.jobs.definition import JobDispatcher, Policy, with_keep
from tremula.jobs.states import NO_FUNCTION_NOTE, RESTART_NOTE, STUCK_NOTE
from tremula.runtime import project
from tremula.runtime.api.exceptions import Stopped
from tremula.runtime.calls.outcomes import Failed, Outcome, Postponed, Succeeded
from tremula.runtime.calls.tracebacks import error_text

__all__ = ["Stopped", "Work", "on_stop_signal", "work"]

POLL_INTERVAL_S: Final = 0.05
GRACE: Final = "5s"
UNKNOWN_NAME_DELAY_MS: Final = 5_000
BUSY_KEY_DELAY_MS: Final = 1_000
_RESTART_CAUSES: Final = {STOPPED: "its worker stops or reloads", LOST: "its lease is ending"}
STUCK_SLOTS_MAX: Final = 64
"""The limit on stuck threads that a worker replaces. Each may leak memory and connections."""
_SLOTS_OF_QUEUES: Final = trio.lowlevel.RunVar[set[AsyncSlots]]("slots_of_queues")
"""Those of the running workers on this event loop."""


class Work:
    """A worker for one queue."""

    def __init__(
        self,
        jobs: Jobs,
        executor: Executor,
        *,
        grace_s: float,
        drain_s: float,
        logs_stops: bool = True,
    ) -> None:
        self.drain_s = drain_s  # for running jobs after a shutdown; it may be shortened at any time
        self._grace_s = grace_s  # after a cancellation
        self._logs_stops = logs_stops
        self._jobs = jobs
        self._executor = executor
        self._concurrency = jobs.concurrency
        self._all_slots = _SLOTS_OF_QUEUES.get(set())
        _SLOTS_OF_QUEUES.set(self._all_slots)
        self._async = AsyncSlots(jobs.concurrency, self._all_slots)
        self._attempts: dict[ClaimedAttempt, None] = {}
        self._stuck: dict[ClaimedAttempt, None] = {}
        self._waiting: dict[ClaimedAttempt, trio.CancelScope] = {}  # claimed, but not started yet
        self._by_key: dict[str | int, ClaimedAttempt] = {}
        self._running: Counter[int] = Counter()  # by `ClaimedAttempt.function_id`
        self._stopped_at: float | None = None
        self._changed = trio.Event()
        self._variables = copy_context()  # for attempts that the task of another one starts
        self._nursery: trio.Nursery | None = None
        jobs.watch_taken(self._on_taken)

    @property
    def is_claiming(self) -> bool:
        """Whether the worker is a member of its queue and is not shutting down."""
        return self._jobs.is_connected and self._stopped_at is None

    def define(
        self,
        policies: Mapping[str | None, Policy],
        deployment: Deployment | None = None,
        async_limit: AsyncLimit | None = None,
    ) -> None:
        """Register the options of the worker's functions with the cluster, by job name."""
        self._async.set_limit(async_limit)
        self._resize()
        jobs_max = max(self._concurrency, self._async.jobs_max or 0)
        self._jobs.define(self._async.limit_functions(policies), deployment, jobs_max=jobs_max)

    async def run(
        self, stop: trio.Event, tasks: Iterable[Callable[[], Awaitable[None]]] = ()
    ) -> None:
        """Work, and run `tasks`, until `stop` is set and the last job is settled or released."""
        self._all_slots.add(self._async)
        try:
            async with self._jobs, trio.open_nursery() as self._nursery:
                for task in (self._watch, *tasks):
                    self._nursery.start_soon(task)
                try:
                    async with trio.open_nursery() as claiming:
                        claiming.start_soon(self._claim)
                        await stop.wait()
                        claiming.cancel_scope.cancel()
                finally:
                    self._stopped_at = trio.current_time()
                self._jobs.rest()
                await self._wait_until(lambda: len(self._attempts) == len(self._stuck))
                for attempt in list(self._stuck):  # their threads end with the program
                    attempt.end(None)
                self._nursery.cancel_scope.cancel()
        except BaseExceptionGroup as group:
            raise unwrap_single(group) from None
        finally:
            self._attempts.clear()
            self._all_slots.discard(self._async)

    # --- starting ---

    async def _claim(self) -> None:
        while True:
            await self._wait_until(self._has_slot)
            self._admit(await self._jobs.take())
            self._changed.set()

    def _has_slot(self) -> bool:
        return len(self._attempts) < self._jobs.concurrency

    def _admit(self, job: TrioJob) -> bool:
        """Begin an attempt, or postpone the job and return False. Hot path."""
        assert self._nursery is not None, "it is running"
        policy = self._executor.policy_of(job)
        if policy is None:
            _warn_of_unknown_name(job.queue, job.name)
            job.output.add(f'{NO_FUNCTION_NOTE} "{job.name}"\n')
            job.settle_nowait(Postponed(UNKNOWN_NAME_DELAY_MS))
            return False
        earlier = self._by_key.get(job.key or job.id)
        # The cluster has given up on an earlier attempt with this key, whose code still runs here.
        if earlier is not None and not earlier.job.is_settled:
            job.settle_nowait(Postponed(BUSY_KEY_DELAY_MS))
            return False
        attempt = ClaimedAttempt(job, policy, self._on_end)
        self._attempts[attempt] = None
        self._by_key[job.key or job.id] = attempt
        if self._must_run_alone(job) or self._must_wait(attempt):
            self._waiting[attempt] = trio.CancelScope()
            self._nursery.start_soon(self._start_in_turn, attempt, self._nursery)
            self._async.stop_claiming_ahead()
            self._resize()
        else:
            self._running[attempt.function_id] += 1
            self._start(attempt, self._nursery)
        return True

    def _start(self, attempt: ClaimedAttempt, nursery: trio.Nursery) -> None:
        if self._async.applies_to(attempt.job.name):
            self._async.start(attempt, keeps_slot=self._keeps_slot(attempt))
            self._resize()
        self._executor.start(attempt, nursery)

    def _keeps_slot(self, attempt: ClaimedAttempt) -> bool:
        """Return whether an async job needs a process, or could die of one crash of this worker."""
        job = attempt.job
        return attempt.runs_once or job.is_suspect or self._executor.needs_process(job)

    def _must_wait(self, attempt: ClaimedAttempt) -> bool:
        if attempt.policy.concurrency is None and not self._async.applies_to(attempt.job.name):
            return False
        return bool(self._waiting) or not self._is_within_limits(attempt)

    def _is_within_limits(self, attempt: ClaimedAttempt) -> bool:
        limit = attempt.policy.concurrency or inf
        is_full = self._async.is_full(attempt.job.name)
        return self._running[attempt.function_id] < limit and not is_full

    def _must_run_alone(self, job: TrioJob) -> bool:
        return self._jobs.isolates_suspects and job.is_suspect

    async def _start_in_turn(self, attempt: ClaimedAttempt, nursery: trio.Nursery) -> None:
        """Wait for the limits of its function. A suspect also waits until it is alone."""
        with self._waiting[attempt]:
            if self._must_run_alone(attempt.job):
                await self._wait_until(lambda: len(self._attempts) == 1 + len(self._stuck))
                await self._jobs.flush()
            await self._wait_until(partial(self._is_within_limits, attempt))
        del self._waiting[attempt]
        self._running[attempt.function_id] += 1
        if attempt.stop_reason is None:
            self._start(attempt, nursery)
        else:
            attempt.end(None)

    async def _wait_until(self, condition: Callable[[], bool]) -> None:
        while not condition():
            if self._changed.is_set():
                self._changed = trio.Event()
            await self._changed.wait()

    # --- ending ---

    def _on_end(self, attempt: ClaimedAttempt, outcome: Outcome | None) -> None:
        """Settle a job, and pass its slot on without waking another task. Hot path."""
        if attempt not in self._attempts:
            return  # The worker has left the queue.
        job = attempt.job
        del self._attempts[attempt]
        self._running[attempt.function_id] -= 1
        if self._by_key.get(job.key or job.id) is attempt:
            del self._by_key[job.key or job.id]
        if not (job.is_settled or attempt.is_reported):
            self._settle(attempt, outcome)
        else:
            job.report_nowait(job.output.take_all())
        has_freed_slot = self._async.end(attempt)
        if attempt in self._stuck or not has_freed_slot:
            self._stuck.pop(attempt, None)
            self._resize()
        elif self._stopped_at is None and not self._waiting:
            following = self._jobs.take_nowait()
            if following is not None and self._variables.run(self._admit, following):
                return
        self._changed.set()

    def _settle(self, attempt: ClaimedAttempt, outcome: Outcome | None) -> None:
        job = attempt.job
        try:
            job.settle_nowait(attempt.outcome_to_report(outcome))
        except TremulaError as error:
            assert isinstance(outcome, Succeeded), "only effects can be unfit to send"
            log.error("%r: %s", job, error, extra={"job_id": job.id})
            self._settle(attempt, Failed(error_text(error), final=True))

    # --- limits ---

    async def _watch(self) -> None:
        """Send the logs of the attempts, and stop those that have run out of time."""
        while True:
            await self._wait_until(lambda: bool(self._attempts))
            await trio.sleep(POLL_INTERVAL_S)
            now = trio.current_time()
            for attempt in list(self._attempts):
                attempt.job.report_nowait(attempt.job.output.take_if_due(now))
                if attempt.is_stuck and attempt not in self._stuck:
                    self._replace_stuck(attempt)
                elif reason := self._stop_reason(attempt, now):
                    self.stop(attempt, reason)

    def _stop_reason(self, attempt: ClaimedAttempt, now: float) -> str | None:
        job = attempt.job
        if now >= attempt.deadline:
            return TIMEOUT
        if not job.is_settled and now >= job.until - attempt.margin_s:
            return LOST
        if job.cancelling.is_set():
            attempt.cancelled_at = min(attempt.cancelled_at, now)
        if now >= attempt.cancelled_at + (self._grace_s if attempt.has_begun else 0):
            return CANCELLED
        if self._stopped_at is None:
            return None
        if now >= self._stopped_at + (self.drain_s if attempt.has_begun else 0):
            return STOPPED
        return None

    def stop(self, attempt: ClaimedAttempt, reason: str) -> None:
        """Interrupt an attempt, unless it was stopped or has ended."""
        if attempt.was_stopped or attempt not in self._attempts:
            return
        attempt.stop_reason = reason
        if attempt.has_begun and reason in _RESTART_CAUSES and not attempt.is_cancelled:
            attempt.report(f"{RESTART_NOTE}: {_RESTART_CAUSES[reason]}\n", None)
        if self._logs_stops:
            job = attempt.job
            log.warning("%r was stopped: %s", job, reason, extra={"job_id": job.id})
        if attempt in self._waiting:
            self._waiting[attempt].cancel()
        else:
            self._executor.stop(attempt)

    def _on_taken(self, delivery: Delivery) -> None:
        for attempt in [each for each in self._attempts if each.job.delivery is delivery]:
            self.stop(attempt, TAKEN)

    def _replace_stuck(self, attempt: ClaimedAttempt) -> None:
        log.error("%r is %s", attempt.job, STUCK_NOTE, extra={"job_id": attempt.job.id})
        attempt.report(f"{attempt.stop_reason}: {STUCK_NOTE}\n", None)
        self._stuck[attempt] = None
        self._async.end(attempt)
        self._resize()

    def _resize(self) -> None:
        self._jobs.resize(
            self._async.usable_slots + min(len(self._stuck), STUCK_SLOTS_MAX),
            extra_jobs=self._async.extra_jobs,
            extra_leases=self._async.extra_leases,
        )
        self._changed.set()


@lru_cache  # so that each name is logged once
def _warn_of_unknown_name(queue: str, name: str) -> None:
    log.warning('jobs named "%s" in %s wait for a worker that has their function', name, queue)


async def work(
    client: Requesting,
    queue: str,
    functions: Functions | JobDispatcher,
    stop: trio.Event,
    how: Working,
    asyncio_access: AsyncioAccess | None = None,
) -> None:
    """Implement `client.work`: run a queue's jobs in this process until `stop` is set."""
    if unknown := how.keys() - Working.__annotations__.keys():
        raise Malformed(f'work: there is no option "{min(unknown)}"')
    policies = is_async = None
    if isinstance(functions, JobDispatcher):
        policies = functions.policies
        is_async = {name: name in functions.async_names for name in policies or [None]}
    grace_s = (in_ms("grace", how.get("grace", GRACE)) or 0) / 1000
    concurrency = how.get("concurrency", ONE_BY_DEFAULT)
    with closing(ThreadExecutor(client, functions, asyncio_access)) as executor:
        jobs = Jobs(
            client, queue, how.get("worker"), concurrency=concurrency, isolates_suspects=True
        )
        worker = Work(jobs, executor, grace_s=grace_s, drain_s=grace_s)
        async_limit, variables = None, project.current_variables()
        if jobs_max := async_concurrency(concurrency, variables):
            async_limit = AsyncLimit(jobs_max, is_async or executor.is_async)
        policies = with_keep(policies or executor.policies, project.keep(variables))
        worker.define(policies, async_limit=async_limit)
        tasks = [partial(start_runs, client, each) for each in starters_of(executor.functions)]
        is_simulated = client.settings is None
        runs_callbacks = how.get("callbacks", True) and not is_simulated
        callbacks = started_up(asyncio_access)
        try:
            async with callbacks if runs_callbacks else nullcontext():
                await worker.run(stop, tasks)
        finally:
            HAS_WRITTEN.set(False)  # programs stop a worker by closing it, and catch `Closed`
