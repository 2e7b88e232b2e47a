"""Run the jobs of a `FakeCluster` one at a time, in the job runtime of every other worker."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import ExitStack, nullcontext
from typing import Any, Final
from unittest.mock import patch

import trio

from tremula.client import open_trio_client
from tremula.client.asyncio import AsyncioClient
from tremula.client.blocking import BlockingClient
from tremula.effects import items
from tremula.errors import DefiniteError
from tremula.jobs.functions import WORKFLOW
from tremula.runtime.api.context import Origin
from tremula.runtime.api.delivery import Delivery
from tremula.runtime.calls.attempt import call_async, call_sync
from tremula.runtime.calls.context import JobContext, attach
from tremula.runtime.calls.logs import WorkerLog
from tremula.runtime.calls.outcomes import POLICY_PREFIX, Failed, Outcome, Succeeded
from tremula.runtime.calls.tracebacks import error_text
from tremula.runtime.loading.routes import Routes, policy_of
from tremula.runtime.tasks.callables import ON_ASYNCIO, errors_in
from tremula.testing.fake_jobs import (
    NOT_SUPPORTED,
    SubmittedJob,
    due_ms,
    now_ms,
    policy,
    rank,
    unsupported,
)
from tremula.testing.fake_state import FakeState, make_event
from tremula.testing.functions import as_runnable, is_django_task

CHAIN_JOBS_MAX: Final = 1_000
"""Jobs in a row that each submit the next. A job that submits itself would never end."""


class FakeAttempt:
    """One attempt of a claimed job. Implements `JobChannel` and `Clients`."""

    is_cancelled: Final = False

    def __init__(
        self, state: FakeState, client: BlockingClient, job: SubmittedJob, target: Any
    ) -> None:
        self.function: Callable[..., Any] = as_runnable(target).function
        self._is_django_task = is_django_task(target)
        self._state = state
        self._client = client
        self._trio_client: object = None
        self._job = job
        options = {POLICY_PREFIX + name: str(value) for name, value in policy(job).items()}
        data = (job.payload, job.content_type, (job.headers or {}) | options)
        event = make_event(job.id, job.name, job.options.get("key"), data)
        self._context = JobContext(
            deliveries=(Delivery(event, job.name, False, is_job=True),),
            handler=job.name,
            attempt=job.attempt,
            fencing_token=job.attempt,
            cluster_id=state.cluster_id,
            log=WorkerLog(job.id, self),
            clients=self,
            job=self,
            queue=job.queue,
        )

    def call(self) -> Outcome | Awaitable[Outcome]:
        """Call a sync function."""
        with ExitStack() as stack:
            if self._is_django_task:
                # Like Django's test client, keep the connection that has the test's transaction.
                stack.enter_context(patch("django.db.close_old_connections"))
                stack.enter_context(patch("tremula.django.worker.checked_connections", nullcontext))
            try:
                return call_sync(self.function, self._context)
            except BaseException as error:
                return Failed(error_text(error), cause=error)

    async def finish(self, begun: Awaitable[Outcome] | None) -> Outcome:
        """Await an async function, or what `call` has returned, on the current loop."""
        try:
            return await self._await(begun or call_async(self.function, self._context))
        except BaseException as error:
            if _is_caller_cancelled(error):
                with self._state.lock:  # a worker that stops returns its job too
                    self._state.jobs.update(
                        self._job.id, state="ready", attempt=self._job.attempt - 1
                    )
                raise
            return Failed(error_text(error), cause=error)

    async def _await(self, rest: Awaitable[Outcome]) -> Outcome:
        if trio.lowlevel.in_trio_task():
            async with open_trio_client() as self._trio_client:
                with trio.CancelScope() as scope:
                    attach(self._context, scope=scope)
                    return await rest
            return Failed("cancelled by its own cancel scope")
        token = ON_ASYNCIO.set(True)
        try:
            return await rest
        finally:
            ON_ASYNCIO.reset(token)

    def settle(self, outcome: Outcome, *, raise_errors: bool) -> SubmittedJob:
        """Commit the outcome together with its effects."""
        __tracebackhide__ = True
        with self._state.lock:
            if isinstance(outcome, Succeeded) and outcome.effects:
                try:
                    self._state.apply_atomically(items(outcome.effects))
                except DefiniteError as error:
                    outcome = Failed(str(error), final=True, cause=error)
            if isinstance(outcome, Failed):
                raise_errors = raise_errors or any(map(_ends_the_test, errors_in(outcome.cause)))
                event = self._context.delivery.event
                outcome = outcome.under(policy_of(self.function), event, self._job.attempt)
            self._state.jobs.settle(self._job, outcome)
            settled = self._state.jobs.by_id[self._job.id]
        if raise_errors and isinstance(outcome, Failed):
            raise outcome.cause or RuntimeError(f"{self._context!r} failed: {outcome.error}")
        return settled

    def report(self, text: str, percent: int | None) -> None:
        with self._state.lock:
            job = self._state.jobs.by_id[self._job.id]
            progress = job.progress if percent is None else percent
            self._state.jobs.update(job.id, log=job.log + text, progress=progress)

    def of_async(self, origin: Origin) -> Any:
        return self._trio_client

    def of_asyncio(self, origin: Origin) -> AsyncioClient:
        return AsyncioClient(self._client._lifetime, lambda client: client)

    def of_sync(self, origin: Origin) -> BlockingClient:
        return self._client


def _is_caller_cancelled(error: BaseException) -> bool:
    """A job also gets `CancelledError` if it awaits a cancelled task, which is its own failure."""
    if trio.lowlevel.in_trio_task():
        return any(isinstance(each, trio.Cancelled) for each in errors_in(error))
    task = asyncio.current_task()
    return task is not None and task.cancelling() > 0


def _ends_the_test(error: BaseException) -> bool:
    """Return whether it is a limit of the fake, Ctrl-C, `pytest.fail` or the like."""
    if isinstance(error, DefiniteError):
        return error.code == NOT_SUPPORTED
    return not isinstance(error, Exception | SystemExit | asyncio.CancelledError)


def claim_jobs(
    state: FakeState, targets: Sequence[Any], queue: str | None, scheduled: bool
) -> Iterator[tuple[SubmittedJob, Any]]:
    """Start each ready job that one of the targets handles, and yield it with that target."""
    find = _router(targets, queue)
    jobs = state.jobs
    states = ("ready", "scheduled") if scheduled else ("ready",)
    for _ in range(CHAIN_JOBS_MAX):
        with state.lock:
            due = [job for job in jobs.by_id.values() if job.state in states and find(job)]
        if not due:
            return
        for job in sorted(due, key=lambda job: (due_ms(job), rank(job))):
            with state.lock:
                if jobs.by_id[job.id].state not in states:  # an earlier job has cancelled it
                    continue
                if jobs.has_older_version(job):
                    continue
                started = jobs.update(
                    job.id, state="running", attempt=job.attempt + 1, started_ms=now_ms(), log=""
                )
            yield started, find(job)
        states = ("ready",)
    raise RuntimeError(f"{CHAIN_JOBS_MAX} jobs in a row have each submitted another: add a delay")


def _router(targets: Sequence[Any], queue: str | None) -> Callable[[SubmittedJob], Any]:
    if not targets:
        raise TypeError("expected the functions to run, as in run_jobs(send_receipt)")
    by_queue: dict[str, list[tuple[str, Any]]] = {}
    for target in targets:
        if hasattr(target, WORKFLOW):
            raise unsupported("running a workflow")
        runnable = as_runnable(target, queue)
        by_queue.setdefault(runnable.queue, []).append((runnable.name, target))
    routes = {name: Routes(each) for name, each in by_queue.items()}
    return lambda job: routes[job.queue].find(job.name) if job.queue in routes else None
