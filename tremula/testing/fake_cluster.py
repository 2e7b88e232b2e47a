"""The object behind the `fake_cluster` fixture, which needs only `tremula-client`.

`FakeState` keeps keys, events and jobs in memory. `FakeServer` serves it on a loopback port, and
all clients of this process are redirected there. Time passes only on request.

Hooks and jobs run in the test's thread, when it asks for that. The exception is a client that waits
for a call or a reply: a thread of the server then runs the hooks, and advances the clock, until
there is a result.
"""

import asyncio
import threading
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator, Sequence
from contextlib import ExitStack, asynccontextmanager
from contextvars import copy_context
from typing import Any, ClassVar, Self

import trio

from tremula.client.api.hook_worker.worker import ProgramHookWorker
from tremula.client.api.results import Event
from tremula.client.blocking import BlockingClient, open_client
from tremula.effects import Effect
from tremula.errors import Rejected
from tremula.events import calls, sources
from tremula.events.topics import Pattern
from tremula.limits.events import REPLY_MS_MAX
from tremula.runtime.calls.outcomes import Failed, Outcome
from tremula.runtime.loading.decisions import choose_loop
from tremula.runtime.tasks.callables import is_async
from tremula.runtime.tasks.wrong_loop import WrongLoop
from tremula.testing.fake_attempt import FakeAttempt
from tremula.testing.fake_hooks import FakeHooks, HookRun
from tremula.testing.fake_jobs import SubmittedJob
from tremula.testing.fake_log import NO_TRACE, NOT_SUPPORTED, WriteCause
from tremula.testing.fake_runs import SentSignal
from tremula.testing.fake_server import FakeServer
from tremula.testing.fake_state import FakeState
from tremula.testing.fake_worker import JobAttempt, claim_jobs, fire_schedules
from tremula.testing.functions import as_runnable
from tremula.testing.orm_connections import closing_job_connections
from tremula.testing.redirection import redirect_clients
from tremula.values.units import EXPECTED_DURATION, Duration, in_ms


class FakeCluster:
    """Records the effects of every client in this process, and runs jobs and hooks on request.

    Use it in a `with` block. What it does not support raises `Rejected("not_supported")`.
    """

    _current: ClassVar[FakeCluster | None] = None  # eager Django tasks write to it

    def __init__(self) -> None:
        self._state = FakeState()
        self._asyncio = asyncio.Runner(loop_factory=asyncio.new_event_loop)
        self._asyncio_in_use = threading.Lock()
        self._is_closing = threading.Event()
        self._errors: list[BaseException] = []  # of other threads, which must fail the test
        # Only the thread that holds the lock for NO_TRACE runs hooks. If a hook itself waits for a
        # call, that lock is taken, so the nested hooks run under a lock for that call's trace.
        self._turns: defaultdict[WriteCause, threading.RLock] = defaultdict(threading.RLock)
        with ExitStack() as stack:
            server = FakeServer(self._state.cluster_id, self._execute)
            stack.callback(server.close)
            stack.enter_context(redirect_clients(server.port))
            self.client: BlockingClient = stack.enter_context(open_client())
            """A blocking client for the test."""
            stack.callback(self._stop_hooks)
            self._stack = stack.pop_all()
        self._hooks = FakeHooks(self._state, self.client)
        FakeCluster._current = self
        ProgramHookWorker.stand_in = self._hooks.worker

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        FakeCluster._current = None
        ProgramHookWorker.stand_in = None
        self._stack.close()
        if self._errors:
            raise self._errors.pop(0)

    def effects(self) -> list[Effect]:
        """Return all accepted writes in order, to compare with `submit(...)` or `put(...)`."""
        with self._state.lock:
            return list(self._state.effects)

    def events(self, topic: str = ">") -> list[Event]:
        """Return the published events whose topic matches the pattern."""
        matches = Pattern(topic).matches
        with self._state.lock:
            published = [event for event in self._state.log.events if not event.is_system]
        return [event for event in published if matches(event.topic)]

    def jobs(self, function: Any = ">") -> list[SubmittedJob]:
        """Return all jobs, or those of a function, a Django task or a pattern of names.

        The jobs of a workflow are the runs that were started.
        """
        matches = _names_of(function).matches
        with self._state.lock:
            return [job for job in self._state.jobs.by_id.values() if matches(job.name)]

    def signals(self, workflow: Any = ">") -> list[SentSignal]:
        """Return the accepted signals in order: all, or those of a workflow or a name pattern."""
        matches = _names_of(workflow).matches
        with self._state.lock:
            return [each for each in self._state.runs.signals.values() if matches(each.workflow)]

    def fire_schedules(self, *functions: Any) -> list[SubmittedJob]:
        """Submit one job for each schedule of these functions or Django tasks, for `run_jobs`."""
        return list(fire_schedules(self._state, functions))

    def run_jobs(
        self,
        *functions: Any,
        queue: str | None = None,
        scheduled: bool = False,
        raise_errors: bool = True,
    ) -> list[SubmittedJob]:
        """Run the ready jobs of `@job` functions or Django tasks in this thread, and return them.

        This includes the jobs that they submit for each other.

        - `queue`: take the jobs from this queue instead of each function's own.
        - `scheduled`: also run, once, the jobs that now wait for a delay or a retry.
        - `raise_errors`: raise a job's exception, after its failure was recorded.
        """
        __tracebackhide__ = True
        attempts = self._job_attempts(functions, queue, scheduled)
        return self._run(attempts, "run_jobs_async", raise_errors=raise_errors)

    async def run_jobs_async(
        self,
        *functions: Any,
        queue: str | None = None,
        scheduled: bool = False,
        raise_errors: bool = True,
    ) -> list[SubmittedJob]:
        """Like `run_jobs`. Async functions run on the caller's loop, and others in a thread."""
        __tracebackhide__ = True
        attempts = self._job_attempts(functions, queue, scheduled)
        return await self._run_async(attempts, raise_errors=raise_errors)

    def run_hooks(
        self, *functions: Any, scheduled: bool = False, raise_errors: bool = True
    ) -> list[HookRun]:
        """Run hooks or groups in this thread for their unhandled events, and return the attempts.

        This includes the events that they cause for each other. The options are as in `run_jobs`.
        From now on, they also run in `advance`, and while a client waits for a call or a reply.
        """
        __tracebackhide__ = True
        attempts = self._hooks.attempts(functions, scheduled)
        with self._turns[NO_TRACE]:
            return self._run(attempts, "run_hooks_async", raise_errors=raise_errors)

    async def run_hooks_async(
        self, *functions: Any, scheduled: bool = False, raise_errors: bool = True
    ) -> list[HookRun]:
        """Like `run_hooks`. Async functions run on the caller's loop, and others in a thread."""
        __tracebackhide__ = True
        attempts = self._hooks.attempts(functions, scheduled)
        async with self._async_turn():
            return await self._run_async(attempts, raise_errors=raise_errors)

    def advance(self, duration: Duration, *, raise_errors: bool = True) -> list[HookRun]:
        """Let a duration such as "10m" pass at once, and return the attempts of hooks during it.

        Timers and delayed events fire, keys expire, and jobs become ready for `run_jobs`, each at
        its time. In between, the hooks that were passed to `run_hooks` run in this thread.
        """
        __tracebackhide__ = True
        attempts = self._hooks.attempts_during(_duration_ms(duration))
        with self._turns[NO_TRACE]:
            return self._run(attempts, "advance_async", raise_errors=raise_errors)

    async def advance_async(
        self, duration: Duration, *, raise_errors: bool = True
    ) -> list[HookRun]:
        """Like `advance`. Async functions run on the caller's loop, and others in a thread."""
        __tracebackhide__ = True
        attempts = self._hooks.attempts_during(_duration_ms(duration))
        async with self._async_turn():
            return await self._run_async(attempts, raise_errors=raise_errors)

    def dead_letters(self, handler: str) -> dict[int, str]:
        """Return the errors of a handler's dead letters, by revision."""
        if handler not in self._hooks.handlers:
            if handler in self._hooks.renamed:
                return dict(self._hooks.renamed[handler])
            raise ValueError(f"run_hooks has not run a handler named {handler!r}")
        return dict(self._hooks.handlers[handler].dead_letters)

    def _execute(self, name: str, args: list[Any], trace: WriteCause) -> object:
        if name == "call.wait":
            return self._wait_for_call(*args)
        if name == "reply.wait":
            return self._wait_for_reply(*args)
        return self._state.execute(name, args, trace)

    def _wait_for_call(self, call_id: int, poll_ms: int) -> object:
        table = self._state.calls
        try:
            return self._wait(call_id, REPLY_MS_MAX, table.outcomes.get) or [call_id]
        except Rejected as error:  # an error of the wait would mean that the outcome is unknown
            with self._state.lock:
                table.finish(call_id, calls.FAILED, error.detail.encode())
            return [call_id, error.code, error.detail.encode(), None]

    def _wait_for_reply(self, request_id: int, poll_ms: int) -> object:
        reply = self._wait(request_id, poll_ms, self._state.topics.find_reply)
        if reply is None:
            self._is_closing.wait(poll_ms / 1000)  # only the client knows its timeout, in real time
        return reply

    def _wait(self, revision: int, duration_ms: int, find: Callable[[int], object]) -> object:
        """Advance until a call or a request has a result, and return it or None."""

        def is_done() -> bool:
            return find(revision) is not None or self._is_closing.is_set()

        with self._state.lock:
            trace = self._state.log.traces.get(revision, NO_TRACE)
            is_nested = (trace.source or "").startswith(sources.HOOK)
            turn = self._turns[trace if is_nested else NO_TRACE]
        attempts = self._hooks.attempts_during(duration_ms, revision, is_done)
        with turn, closing_job_connections():
            try:
                self._run(attempts, "advance_async", raise_errors=False)
            except BaseException as error:
                if isinstance(error, Rejected) and error.code == NOT_SUPPORTED:
                    raise
                self._errors.append(error)
                raise Rejected(calls.FAILED, repr(error)) from error
            with self._state.lock:
                return find(revision)

    @asynccontextmanager
    async def _async_turn(self) -> AsyncIterator[None]:
        """Do not block the loop, on which the thread that has the turn may run a hook."""
        turn = self._turns[NO_TRACE]
        sleep = trio.sleep if trio.lowlevel.in_trio_task() else asyncio.sleep
        while not turn.acquire(blocking=False):
            await sleep(0)
        try:
            yield
        finally:
            turn.release()

    def _stop_hooks(self) -> None:
        self._is_closing.set()
        with self._turns[NO_TRACE]:
            self._asyncio.close()

    def _run_on_asyncio(self, attempt: Coroutine[Any, Any, Outcome]) -> Outcome:
        if not self._asyncio_in_use.acquire(blocking=False):  # by a function that waits for this
            with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
                return runner.run(attempt)
        try:
            return self._asyncio.run(attempt, context=copy_context())
        finally:
            self._asyncio_in_use.release()

    def _job_attempts(
        self, functions: Sequence[Any], queue: str | None, scheduled: bool
    ) -> Iterator[JobAttempt]:
        for job, target in claim_jobs(self._state, functions, queue, scheduled):
            function = as_runnable(target, is_inline=True).function
            yield JobAttempt(self._state, lambda: self.client, job, target, function)

    def _run[R](
        self, attempts: Iterator[FakeAttempt[R]], async_method: str, *, raise_errors: bool
    ) -> list[R]:
        __tracebackhide__ = True
        if trio.lowlevel.in_trio_task() or _is_asyncio_running():
            raise RuntimeError(f"in an async test, use `await cluster.{async_method}(...)`")
        ran = []
        for attempt in attempts:
            begun = None if is_async(attempt.function) else attempt.call()
            if isinstance(begun, Outcome):
                outcome = begun
            elif loop := attempt.program_loop:
                outcome = asyncio.run_coroutine_threadsafe(attempt.finish(begun), loop).result()
            elif choose_loop(attempt.target) == "trio":
                outcome = trio.run(attempt.finish, begun)
            else:
                outcome = self._run_on_asyncio(attempt.finish(begun))
            ran.append(attempt.settle(outcome, raise_errors=raise_errors))
        return ran

    async def _run_async[R](
        self, attempts: Iterator[FakeAttempt[R]], *, raise_errors: bool
    ) -> list[R]:
        __tracebackhide__ = True
        in_thread: Any = asyncio.to_thread
        if trio.lowlevel.in_trio_task():
            in_thread = trio.to_thread.run_sync
        ran = []
        for attempt in attempts:
            begun = None if is_async(attempt.function) else await in_thread(attempt.call)
            outcome = begun if isinstance(begun, Outcome) else await attempt.finish(begun)
            if isinstance(outcome, Failed) and isinstance(outcome.cause, WrongLoop):
                outcome.cause.add_note("An async test ignores `loop`, and uses its own.")
            ran.append(attempt.settle(outcome, raise_errors=raise_errors))
        return ran


def _names_of(function: Any) -> Pattern:
    return Pattern(function if isinstance(function, str) else as_runnable(function).name)


def _duration_ms(duration: object) -> int:
    if not isinstance(duration, Duration):
        raise TypeError(f"advance: expected {EXPECTED_DURATION}, got {duration!r}")
    return in_ms("advance", duration) or 0


def _is_asyncio_running() -> bool:
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    return True
