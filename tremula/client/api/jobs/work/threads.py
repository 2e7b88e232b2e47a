"""The executor of `client.work`: sync functions run in threads, async ones on an event loop.

The worker's loop claims jobs, and calls `start` and `stop` here. Each attempt gets a trio task,
`_run`, which finds the function by the job's name (its route), and waits for it in a thread, on
trio or on asyncio. If a sync function returns an awaitable, the attempt continues on a loop.

Stopping cancels an async function, and raises `Stopped` in a thread. Neither interrupts a call
outside Python, so such an attempt is stuck until the call returns.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextvars import copy_context
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import trio

from tremula.client.api.jobs.handle import TrioJob
from tremula.client.api.jobs.options import Function, Functions
from tremula.client.api.jobs.work.attempt import TIMEOUT, ClaimedAttempt
from tremula.client.api.jobs.work.job_thread import JobThread
from tremula.client.api.requesting import Requesting
from tremula.errors import Malformed
from tremula.jobs.definition import JobDispatcher, Policy
from tremula.jobs.routes import Routes
from tremula.runtime.api.decorators import ISOLATION
from tremula.runtime.api.delivery import Delivery
from tremula.runtime.calls.attempt import call_async, call_sync, log_failure
from tremula.runtime.calls.context import JobContext, attach
from tremula.runtime.calls.logs import WorkerLog, log
from tremula.runtime.calls.outcomes import Failed, Outcome
from tremula.runtime.calls.tracebacks import error_text
from tremula.runtime.loading.callbacks import name_of
from tremula.runtime.loading.decisions import choose_loop
from tremula.runtime.loading.routes import policy_of, stacked_jobs
from tremula.runtime.project import Loop, check_settings
from tremula.runtime.tasks.callables import errors_in, is_async
from tremula.runtime.tasks.wrong_loop import WrongLoop

if TYPE_CHECKING:  # slow to import
    from asyncio import AbstractEventLoop

FINAL_WAIT_S: Final = 0.75
"""Time for a function to exit after it was stopped. After that, it counts as stuck."""
_THREAD_POLL_S: Final = 0.02
_LOOP_ADVICE: Final = (
    "An async client ignores `loop`, and runs all functions on its own: use open_client,"
    " open_asyncio_client for asyncio functions, or open_trio_client for trio."
)
_OUTCOMES: Final = {"ack": "succeeded", "nack": "failed", "dead": "failed", "later": "postponed"}


class AsyncioAccess(NamedTuple):
    """The means for a blocking or asyncio client to run async functions."""

    loop: AbstractEventLoop | None  # the program's own; without one, each function's is chosen
    wrap: Callable[[TrioJob], Any] = lambda job: job  # returns an `AsyncioJob`, for its requests


class _Route(NamedTuple):
    function: Function
    is_async: bool
    policy: Policy
    loop: Loop


class ThreadExecutor:
    """Implements `Executor`."""

    def __init__(
        self,
        client: Requesting,
        functions: Functions | JobDispatcher,
        asyncio_access: AsyncioAccess | None,
    ) -> None:
        check_settings()  # an invalid value must fail the worker, not its jobs
        self.functions: list[Function] = []
        try:
            self._routes = self._route_all(functions)
        except (TypeError, ValueError) as error:
            raise Malformed(f"work: {error}") from None
        self._clients = client._load_worker_support().WorkerClients(client.settings, lambda: client)
        self._asyncio = asyncio_access
        self._scopes: dict[ClaimedAttempt, trio.CancelScope] = {}
        self._idle: list[JobThread] = []
        self._token = trio.lowlevel.current_trio_token()

    @property
    def policies(self) -> dict[str | None, Policy]:
        """The policies of the functions with `@job`, by the names that they get."""
        return {name: route.policy for name, route in self._routes.by_name.items() if name}

    @property
    def is_async(self) -> dict[str | None, bool]:
        """Whether each function is async, by the names that it gets."""
        return {name: route.is_async for name, route in self._routes.by_name.items()}

    def _route_all(self, functions: Functions | JobDispatcher) -> Routes[_Route]:
        if isinstance(functions, JobDispatcher):
            return Routes([(None, self._route(functions.function))])
        if not (isinstance(functions, list | tuple) and functions):
            raise TypeError("expected a list of functions with @job or @workflow")
        named = [each for function in functions for each in stacked_jobs(function).items()]
        return Routes((name, self._route(each)) for name, each in named)

    def _route(self, function: Function) -> _Route:
        self.functions.append(function)
        if getattr(function, ISOLATION, None) == "process":
            log.warning("%s: `work` has only one process; use tremula-worker", name_of(function))
        return _Route(function, is_async(function), policy_of(function), choose_loop(function))

    def policy_of(self, job: TrioJob) -> Policy | None:
        route = self._routes.find(job.name)
        return None if route is None else route.policy

    def needs_process(self, job: TrioJob) -> bool:
        return False

    def start(self, attempt: ClaimedAttempt, nursery: trio.Nursery) -> None:
        attempt.begin()
        self._scopes[attempt] = trio.CancelScope()
        nursery.start_soon(self._run_traced if attempt.job.traceparent else self._run, attempt)

    def stop(self, attempt: ClaimedAttempt) -> None:
        self._scopes[attempt].cancel()

    def close(self) -> None:
        for thread in self._idle:
            thread.end()
        self._clients.close()

    async def _run_traced(self, attempt: ClaimedAttempt) -> None:
        span = attempt.job.start_span()
        assert span is not None, "the job has a traceparent"
        try:
            with span.as_current():
                await self._run(attempt)
        finally:
            outcome = _OUTCOMES.get(attempt.job.verdict_name or "", "stopped")
            span.end("error" if outcome == "failed" else None, {"tremula.outcome": outcome})

    async def _run(self, attempt: ClaimedAttempt) -> None:
        route = self._routes.find(attempt.job.name)
        assert route is not None, "it has a policy"
        context = self._context(attempt)
        call = _ThreadCall()
        outcome = None
        try:
            with self._scopes[attempt] as scope:
                ended = await self._call(route, attempt, context, scope, call)
                await _wait_for_steps(attempt)
                outcome = ended
        except BaseException as error:  # it would end every worker that takes this job
            if any(isinstance(each, trio.Cancelled) for each in errors_in(error)):
                raise
            outcome = Failed(error_text(error), cause=error)
        finally:
            del self._scopes[attempt]
            if outcome is None:
                with trio.move_on_after(FINAL_WAIT_S, shield=True) as final_wait:
                    await _wait_for_code(attempt, call)
                attempt.is_stuck = final_wait.cancelled_caught
        if attempt.is_stuck:
            await _wait_for_code(attempt, call)
        if isinstance(outcome, Failed):
            has_own_loop = self._asyncio is None or self._asyncio.loop is not None
            if isinstance(outcome.cause, WrongLoop) and has_own_loop and not outcome.is_logged:
                outcome.cause.add_note(_LOOP_ADVICE)
                outcome = replace(outcome, error=error_text(outcome.cause))
            log_failure(context, outcome)
        attempt.end(outcome)

    async def _call(
        self,
        route: _Route,
        attempt: ClaimedAttempt,
        context: JobContext,
        scope: trio.CancelScope,
        call: _ThreadCall,
    ) -> Outcome | None:
        """Return None if the attempt must end as timed out, although its function has returned."""

        def is_overdue() -> bool:
            return attempt.stop_reason == TIMEOUT

        job = attempt.job
        function = route.function
        begun: Awaitable[Outcome] | None = None
        if not route.is_async:
            attach(context, worker_request=partial(self._request_from_thread, job))
            thread = self._idle.pop() if self._idle else JobThread()
            call.wait = thread.wait
            returned = await thread.run(
                partial(copy_context().run, call_sync, function, context, is_overdue),
                attempt.note_interruption,
            )
            call.wait = None
            self._idle.append(thread)
            if isinstance(returned, Outcome):
                return returned
            begun = returned
        access = self._asyncio
        if access is not None and access.loop is None and route.loop == "trio":
            access = None
        async_job = job if access is None else access.wrap(job)
        attach(context, worker_request=async_job.request, scope=None if access else scope)
        if access is None:
            return await (begun or call_async(function, context, is_overdue))
        outcome = await _await_on_asyncio(
            lambda: begun or call_async(function, context, is_overdue), access.loop, call
        )
        return None if is_overdue() else outcome

    def _request_from_thread(self, job: TrioJob, name: str, args: list[Any]) -> Any:
        return trio.from_thread.run(job.request, name, args, trio_token=self._token)

    def _context(self, attempt: ClaimedAttempt) -> JobContext:
        job = attempt.job
        event = job.delivery.event
        return JobContext(
            deliveries=(Delivery(event, event.topic, False, is_job=True),),
            handler=event.topic,
            attempt=job.attempt,
            fencing_token=job.fencing_token,
            cluster_id=job.cluster_id,
            log=WorkerLog(event.revision, attempt),
            traceparent=job.traceparent,
            clients=self._clients,
            job=attempt,
            on_hazard=attempt.on_hazard,
            queue=job.queue,
        )


class _ThreadCall:
    """The part of an attempt that runs in another thread, and so may outlast a cancellation."""

    wait: Callable[[], Awaitable[object]] | None = None


async def _wait_for_code(attempt: ClaimedAttempt, call: _ThreadCall) -> None:
    """Wait for a stopped function, and then for the steps that it has left in threads."""
    if call.wait is not None:
        await call.wait()
    await _wait_for_steps(attempt)


async def _wait_for_steps(attempt: ClaimedAttempt) -> None:
    while attempt.has_left_threads():  # noqa: ASYNC110 - they end in other threads
        await trio.sleep(_THREAD_POLL_S)


async def _await_on_asyncio(
    function: Callable[[], Awaitable[Outcome]], loop: AbstractEventLoop | None, call: _ThreadCall
) -> Outcome:
    from tremula.runtime.tasks.asyncio_thread import AsyncioTask  # slow to import

    async def run() -> Outcome:
        try:
            return await function()
        except KeyboardInterrupt as error:  # it would stop the program's loop
            return Failed(error_text(error), cause=error)

    task = AsyncioTask(run, loop)
    call.wait = task.wait
    try:
        await task.wait()
    except trio.Cancelled:
        task.cancel()
        raise
    outcome: Outcome = task.result()
    return outcome
