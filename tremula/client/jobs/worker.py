"""Run functions for the jobs of a queue.

    client.work("mail", {"send": send, "digest": digest}, concurrency=4)

A function receives the job. Its return value is the result; effects, alone or in a list, are
applied when the job completes. An exception fails the attempt, `GiveUp` fails the job, and `Snooze`
reschedules it.

An attempt is stopped early when it times out, when the worker may have lost the lease, or when the
grace period after a cancellation or shutdown ends. Async functions are then cancelled, and
`Stopped` is raised in threads. It cannot interrupt a call outside Python; such a function is
abandoned, and occupies its slot until it returns.
"""

from __future__ import annotations

import ctypes
import inspect
import json
import threading
from collections.abc import Awaitable, Callable, Iterable, Mapping
from concurrent.futures import Future
from contextvars import copy_context
from functools import partial
from queue import SimpleQueue
from typing import Any, Final, TypeVar

import trio

from tremula.client.jobs.consumer import Jobs
from tremula.client.jobs.facade import BlockingJob
from tremula.client.jobs.handle import Job, log
from tremula.client.jobs.options import Function, Working
from tremula.client.jobs.starters import start_runs
from tremula.client.requesting import Requesting, in_ms
from tremula.client.stop_signals import on_stop_signal
from tremula.effects import Effect
from tremula.errors import Fenced, Malformed, TremulaError, unwrap_single
from tremula.events.topics import did_you_mean
from tremula.groups.lease import EventsLease
from tremula.handlers.exceptions import GiveUp, Refused, Snooze
from tremula.handlers.loop_choice import project_loop
from tremula.jobs.options import PARENT_HEADER
from tremula.tasks.callables import (
    NotRun,
    call_blocking,
    is_async,
    is_wrong_loop,
    leaves,
    resolve,
    validate_callable,
)
from tremula.tasks.tracing import Span
from tremula.values.units import format_duration
from tremula.workflows.results import encode_result, result_type

__all__ = ["Stopped", "on_stop_signal", "work"]

T = TypeVar("T")

Functions = Function | Mapping[str, Function]
Call = Callable[[Function, Job], Awaitable[object]]

POLL_INTERVAL_S: Final = 0.05
MARGIN_S: Final = 0.5
"""An attempt is stopped this long before its lease expires, but only within the last eighth of the
lease, because an extension is requested at half time."""
GRACE: Final = "5s"
FINAL_WAIT_S: Final = 1.0
"""Time allowed for a function to exit after it was stopped."""
TIMEOUT: Final = "timeout"
CANCELLED: Final = "cancelled"
LOST: Final = "lost"
STOPPED: Final = "stopped"
_LOOP_ADVICE: Final = "Use open_asyncio_client for asyncio functions, or open_trio_client for trio."
_OUTCOMES: Final = {"ack": "succeeded", "nack": "failed", "dead": "failed", "later": "postponed"}
_BLOCKING_METHODS: Final = [name for name in vars(BlockingJob) if not name.startswith("_")]


class Stopped(BaseException):
    """Raised inside a function that no longer owns its job. Clean up, and let it propagate."""


class _Attempt:
    """One running function."""

    __slots__ = ("deadline", "grace_started_at", "job", "margin_s", "scope", "stop_reason")

    def __init__(self, job: Job) -> None:
        self.job = job
        self.scope = trio.CancelScope()
        self.stop_reason: str | None = None  # why it was stopped
        self.grace_started_at: float | None = None  # when the grace period started
        lease = job.delivery.origin
        assert isinstance(lease, EventsLease), "see `CompetingIntake`"
        self.margin_s = min(MARGIN_S, lease.length / 8)
        timeout_ms = job.timeout_ms
        self.deadline = None if timeout_ms is None else job.started_at + timeout_ms / 1000


class Work:
    """The state of one call of `work`."""

    def __init__(
        self, jobs: Jobs, functions: Functions, call: Call, concurrency: int, grace_s: float
    ) -> None:
        """`call` runs async functions, under trio or on the program's own event loop."""
        self._jobs = jobs
        self._functions = functions
        self._call = call
        self._grace_s = grace_s
        self._slots = trio.Semaphore(concurrency)
        self._attempts: dict[_Attempt, None] = {}
        self._idle: list[_Thread] = []
        self._stopped_at: float | None = None

    async def run(self, stop: trio.Event, tasks: Iterable[Callable[[], Awaitable[None]]]) -> None:
        """Work, and run `tasks`, until `stop` is set and the last job is settled or released."""
        try:
            async with self._jobs, trio.open_nursery() as watching:
                for task in (self._watch, *tasks):
                    watching.start_soon(task)
                async with trio.open_nursery() as working:
                    with trio.CancelScope() as claiming:
                        working.start_soon(self._stop_claiming, stop, claiming)
                        while True:
                            await self._slots.acquire()
                            job = await self._jobs.take()
                            if (span := job.start_span()) is None:
                                working.start_soon(self._attempt, job)
                            else:
                                working.start_soon(self._traced_attempt, job, span)
                watching.cancel_scope.cancel()
        except BaseExceptionGroup as group:
            raise unwrap_single(group) from None
        finally:
            for thread in self._idle:
                thread.end()

    async def _stop_claiming(self, stop: trio.Event, claiming: trio.CancelScope) -> None:
        await stop.wait()
        self._stopped_at = trio.current_time()
        claiming.cancel()
        self._jobs.rest()

    async def _traced_attempt(self, job: Job, span: Span) -> None:
        try:
            with span.as_current():
                await self._attempt(job)
        finally:
            outcome = _OUTCOMES.get(job.verdict_name or "", "stopped")
            span.end("error" if outcome == "failed" else None, {"tremula.outcome": outcome})

    async def _attempt(self, job: Job) -> None:
        attempt = _Attempt(job)
        self._attempts[attempt] = None
        keeps_slot = False
        try:
            with attempt.scope:
                function = self._function_of(job)
                if is_async(function):
                    returned = await self._await(function, job)
                else:
                    thread = self._idle.pop() if self._idle else _Thread()
                    in_thread = _JobInThread(job)
                    try:
                        call = partial(copy_context().run, call_blocking, function, in_thread)
                        returned = await thread.run(call)
                    finally:
                        keeps_slot = thread.is_running
                        if keeps_slot:
                            log.error(
                                "%r is still running in a call that cannot be interrupted", job
                            )
                            thread.on_finished = self._slots.release
                        if thread.is_stopped:
                            thread.end()
                        else:
                            self._idle.append(thread)
                    if inspect.isawaitable(returned):
                        returned = await self._await(partial(in_thread.resume, returned), job)
                await self._complete(job, returned)
            if attempt.scope.cancelled_caught:
                self._settle_stopped(attempt)
        except SystemExit as error:  # would otherwise kill every worker that takes the job
            job.end_nowait(RuntimeError(f"the function called sys.exit({error.code!r})"))
        except GiveUp as error:
            await _log_errors(job.give_up(str(error) if isinstance(error, Refused) else error), job)
        except Snooze as error:
            await _log_errors(job.snooze(delay_ms=error.delay_ms), job)
        except Exception as error:
            if is_wrong_loop(error):
                error.add_note(_LOOP_ADVICE)
            job.end_nowait(error)
            log.error("%r failed", job, exc_info=error)
        except BaseException as error:
            job.end_nowait(error)  # the worker is exiting, so the attempt does not count
            raise
        finally:
            del self._attempts[attempt]
            if not keeps_slot:
                self._slots.release()

    async def _await(self, function: Function, job: Job) -> object:
        """Call `function` on the program's event loop, and await whatever it returns."""
        return await self._call(lambda async_job: resolve(function(async_job)), job)

    def _function_of(self, job: Job) -> Function:
        if not isinstance(self._functions, Mapping):
            return self._functions
        function = self._functions.get(job.name)
        if function is None:
            hint = did_you_mean(job.name, self._functions)
            raise LookupError(f'this worker has no function for "{job.name}"{hint}')
        return function

    async def _complete(self, job: Job, returned: object) -> None:
        if job.is_settled:
            return
        effects = [returned] if isinstance(returned, Effect) else returned
        if isinstance(effects, list | tuple) and effects and isinstance(effects[0], Effect):
            try:
                await job.complete(effects=effects)
            except TremulaError as error:
                log.error("%r: %s", job, error)
                job.end_nowait(error)  # fails the attempt if the effects could not even be sent
            return
        try:
            job.complete_nowait(returned)
        except Fenced:
            log.warning("%r was lost: another worker has it", job)
        except TremulaError as error:  # the work is done, and repeating it would not help
            if any(isinstance(value, Effect) for value in leaves(returned)):
                raise NotRun(
                    "effects inside a result are not applied: return only effects, or call"
                    " job.complete(result, effects)"
                ) from None
            if PARENT_HEADER in job.delivery.event.headers:
                if not isinstance(error, Malformed):
                    raise GiveUp(f"the result cannot be stored: {error}") from None
                result = encode_result(returned, result_type(self._function_of(job)))
                job.complete_nowait(json.loads(result))
                return
            log.warning("%r is done, its result is not kept: %s", job, error)
            await _log_errors(job.progress(None, f"the result is not kept: {error}"), job)
            job.end_nowait()

    def _settle_stopped(self, attempt: _Attempt) -> None:
        """Settle the job of an attempt that was stopped."""
        job, stop_reason = attempt.job, attempt.stop_reason
        log.warning("%r was stopped: %s", job, stop_reason)
        if stop_reason in (STOPPED, LOST):
            # As for any exiting worker, the attempt does not count. The cluster ignores this for a
            # lost job, but it frees the slot.
            job.end_nowait(SystemExit())
        elif stop_reason == TIMEOUT:
            job.end_nowait(TimeoutError(f"no end after {format_duration(job.timeout_ms or 0)}"))
        elif stop_reason == CANCELLED:
            job.end_nowait(InterruptedError("it was cancelled"))

    async def _watch(self) -> None:
        """Stop attempts that have run out of time."""
        while True:
            await trio.sleep(POLL_INTERVAL_S)
            now = trio.current_time()
            for attempt in list(self._attempts):
                if attempt.stop_reason is None:
                    attempt.stop_reason = self._stop_reason(attempt, now)
                    if attempt.stop_reason is not None:
                        attempt.scope.cancel()

    def _stop_reason(self, attempt: _Attempt, now: float) -> str | None:
        job = attempt.job
        if attempt.deadline is not None and now >= attempt.deadline:
            return TIMEOUT
        if not job.is_settled and now >= job.until - attempt.margin_s:
            return LOST
        is_cancelled = job.cancelling.is_set()
        if not is_cancelled and self._stopped_at is None:
            return None
        if attempt.grace_started_at is None:
            attempt.grace_started_at = now
        if now < attempt.grace_started_at + self._grace_s:
            return None
        return CANCELLED if is_cancelled else STOPPED


class _Thread:
    """Runs functions one at a time. It is not reused after a function was stopped."""

    def __init__(self) -> None:
        self.is_running = False
        self.is_stopped = False
        self.on_finished: Callable[[], object] = lambda: None
        self._token = trio.lowlevel.current_trio_token()
        self._finished = trio.Event()
        self._result: Any = None
        self._error: BaseException | None = None
        self._work: SimpleQueue[Callable[[], object] | None] = SimpleQueue()
        self._thread = threading.Thread(target=self._run, name="tremula-job", daemon=True)
        self._thread.start()

    async def run(self, function: Callable[[], object]) -> object:
        """Run a function in the thread and return its result."""
        self.is_running = True
        self._finished = trio.Event()
        self._result = self._error = None
        self._work.put(function)
        try:
            await self._finished.wait()
        except trio.Cancelled:
            self.is_stopped = True
            thread_id = ctypes.c_ulong(self._thread.ident or 0)
            ctypes.pythonapi.PyThreadState_SetAsyncExc(thread_id, ctypes.py_object(Stopped))
            with trio.move_on_after(FINAL_WAIT_S) as last:
                last.shield = True
                await self._finished.wait()
            raise
        if self._error is not None:
            raise self._error
        return self._result

    def end(self) -> None:
        """Let the thread exit."""
        self._work.put(None)

    def _run(self) -> None:
        try:
            while (work := self._work.get()) is not None:
                try:
                    self._result = work()
                except BaseException as error:
                    self._error = error
                self._token.run_sync_soon(self._finish)
        except Stopped:  # raised just after the function returned
            self._token.run_sync_soon(self._finish)
        except trio.RunFinishedError:
            pass  # The client is closed.

    def _finish(self) -> None:
        if not self.is_running:
            return
        self.is_running = False
        self._finished.set()
        self.on_finished()


class _TrioCaller:
    """A `Caller` for the current trio loop, to be used from a function's thread."""

    def __init__(self) -> None:
        self._token = trio.lowlevel.current_trio_token()

    def call(self, function: Callable[[], Awaitable[T]]) -> Future[T]:
        future: Future[T] = Future()
        try:
            future.set_result(trio.from_thread.run(function, trio_token=self._token))
        except Exception as error:
            future.set_exception(error)
        return future


class _JobInThread(BlockingJob):
    """A job for a function in a thread. Its calls run in the client's trio loop."""

    _async_job: Any = None

    def __init__(self, job: Job) -> None:
        super().__init__(None, _TrioCaller(), job)

    def resume(self, awaitable: Awaitable[object], async_job: Any) -> Awaitable[object]:
        """Take over the attributes of `async_job`, and return `awaitable`.

        A sync wrapper such as `lambda job: send(job, 1)` has passed this object to async code,
        which is about to start and will await the job's methods.
        """
        self._async_job = async_job
        vars(self).update({name: getattr(async_job, name) for name in _BLOCKING_METHODS})
        return awaitable

    def __getattr__(self, name: str) -> Any:
        if self._async_job is None:
            raise AttributeError(f"a job in a sync function has no attribute {name!r}")
        return getattr(self._async_job, name)

    async def __aenter__(self) -> Any:
        return await self._async_job.__aenter__()

    async def __aexit__(self, *error: object) -> Any:
        return await self._async_job.__aexit__(*error)


async def work(
    client: Requesting,
    queue: str,
    functions: Functions,
    stop: trio.Event,
    how: Working,
    call: Call | None = None,
) -> None:
    """See `tremula.client.Client.work`."""
    each = functions.values() if isinstance(functions, Mapping) else [functions]
    if not each or not all(map(callable, each)):
        raise Malformed("work: expected a function, or a mapping from job names to functions")
    for function in each:
        if problem := validate_callable(function):
            raise Malformed(f"work: {function!r} {problem}")
    project_loop()  # an invalid value must fail the worker, not its jobs
    concurrency = how.get("concurrency", 1)
    grace_ms = in_ms("grace", how.get("grace", GRACE), None) or 0
    jobs = Jobs(client, queue, how.get("worker"), concurrency=concurrency)
    starters = [inspect.getattr_static(function, "__tremula_starter__", None) for function in each]
    tasks = [partial(start_runs, client, queue, starter) for starter in starters if starter]
    await Work(jobs, functions, call or call_in_trio, concurrency, grace_ms / 1000).run(stop, tasks)


async def call_in_trio(function: Function, job: Job) -> object:
    """Call an async function under trio."""
    return await function(job)


async def _log_errors(settlement: Awaitable[object], job: Job) -> None:
    try:
        await settlement
    except TremulaError as error:
        log.error("%r: %s", job, error)
