"""Call Python handlers on the node's own event loop.

This is for the simulator, and for programs that embed a node and opt in. A regular node makes the
same calls in another process, because a sync handler blocks the loop that calls it.

For each attempt, `_execute_one` looks up the function and builds its context, and `_call` runs the
function under its timeout. An attempt may carry a *series* of further events, which run one after
another. Their effects are not committed yet, so each call gets the earlier ones in `earlier`.
"""

from collections.abc import Awaitable, Callable, Generator, Sequence
from contextvars import copy_context
from dataclasses import replace
from functools import partial
from math import inf
from types import coroutine
from typing import Any, TypeGuard

import trio

from hooks.attempts.attempt import Attempt, AttemptSeries, JobOutput
from hooks.attempts.runner import Runner
from hooks.configuration.definition import BUILT_IN
from hooks.configuration.python_settings import PythonSettings
from hooks.handlers.cancellation import forward_cancellation
from hooks.handlers.output_capture import JobLog
from hooks.limits import DEFAULT_LIMITS, HookLimits
from hooks.ports import Keys, has_expiry
from tremula.jobs.definition import Policy
from tremula.jobs.functions import WORKFLOW
from tremula.runtime.api.context import Clients, HookContext, Log
from tremula.runtime.api.earlier import Earlier, LocalValues, SeriesState
from tremula.runtime.api.key_reader import KeyReader, OnValues
from tremula.runtime.calls.attempt import call_async, call_sync
from tremula.runtime.calls.context import JobContext, attach, context_class
from tremula.runtime.calls.deadlines import Deadline
from tremula.runtime.calls.failures import failure_of
from tremula.runtime.calls.hazard_reporter import OnHazard
from tremula.runtime.calls.limits import within_limits
from tremula.runtime.calls.outcomes import Failed, Outcome, Succeeded
from tremula.runtime.calls.series import SERIES_MS_MAX
from tremula.runtime.loading.decisions import choose_loop
from tremula.runtime.loading.registry import Function, Registry
from tremula.runtime.loading.routes import policy_of
from tremula.runtime.runner.dispatch import Dispatch
from tremula.runtime.runner.order_watch import OrderWatch
from tremula.runtime.tasks.callables import is_async
from tremula.runtime.tasks.cancel_signal import CancelSignal
from tremula.runtime.tasks.wrong_loop import WrongLoop
from tremula.values.hazards import log_once
from tremula.values.traceparent import normalized


class InlineRunner(Runner):
    """Calls a registry's handlers in this process. A sync handler blocks the event loop."""

    def __init__(
        self,
        registry: Registry,
        log: Log,
        limits: HookLimits = DEFAULT_LIMITS,
        clients: Clients | None = None,
        keys: Keys | None = None,
        *,
        on_hazard: OnHazard = log_once,
        strict: str | None = None,
        local_reader: KeyReader | None = None,
    ) -> None:
        self._local_reader = local_reader
        self._on_hazard = on_hazard
        self._strict = strict
        self._keys = keys
        self._functions = registry.functions
        members = [each for group in registry.groups.values() for each in group]
        self._dispatch = Dispatch((each.id, (each.group, each.pattern)) for each in members)
        self._order = OrderWatch()
        self._built_in = registry.built_in
        self._log = log
        self._limits = limits
        self._clients = clients

    def job_policy(self, attempt: Attempt) -> Policy:
        function = self._functions.get(str(getattr(attempt.handler.settings, "handler_id", "")))
        return Policy() if function is None else policy_of(function)

    async def execute(self, attempt: Attempt) -> Outcome:
        if attempt.series is not None:
            return await self._execute_series(attempt, attempt.series)
        began = trio.current_time()
        outcome = await self._execute_one(attempt)
        if isinstance(outcome, Succeeded) and attempt.handler.type not in BUILT_IN:
            return replace(outcome, took_us=int(1e6 * (trio.current_time() - began)))
        return outcome

    async def _execute_series(self, first: Attempt, series: AttemptSeries) -> Outcome:
        """Run an attempt and the events that were queued behind it, and return the last outcome.

        The series ends at the first failure, or after SERIES_MS_MAX. Each attempt gets the
        uncommitted effects of those before it in `earlier`.
        """
        cut_at = trio.current_time() + SERIES_MS_MAX / 1000

        async def cut() -> None:
            await trio.sleep_until(cut_at)
            series.cut()

        first = replace(first, series=None)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(cut)
            outcome = await self.execute(first)
            state, current = SeriesState(first.earlier), first
            for delivery, token, _, follows in series.following:
                is_stopped = trio.current_effective_deadline() == -inf
                is_late = trio.current_time() >= cut_at
                if is_stopped or is_late or not isinstance(outcome, Succeeded):
                    break
                series.advance([outcome])
                state.advance(current.delivery.revision, outcome.effects, follows)
                current = replace(first, deliveries=(delivery,), token=token, earlier=state.current)
                outcome = await self.execute(current)
            nursery.cancel_scope.cancel()
        return outcome

    async def _execute_one(self, attempt: Attempt) -> Outcome:
        function: Function | None
        if attempt.handler.type in BUILT_IN:
            own = self._built_in.get(attempt.handler.type)
            if own is None:
                error = f'only a standalone node runs handlers of type "{attempt.handler.type}"'
                return Failed(error, final=True)
            function = partial(own.run, settings=attempt.settings())
        else:
            handler_id = str(PythonSettings.of(attempt.handler.settings).handler_id)
            _, function_id = self._dispatch.route_of((None, handler_id), attempt.delivery.topic)
            function = self._functions.get(str(function_id))
            if function is None:
                return no_function(handler_id)
        queue = None if attempt.handler.type in BUILT_IN else attempt.handler.queue
        context = context_class(attempt.delivery, queue)(
            deliveries=attempt.deliveries,
            handler=attempt.handler.name,
            attempt=attempt.number,
            fencing_token=attempt.token,
            cluster_id=attempt.cluster_id,
            log=self._log if attempt.job_output is None else JobLog(self._log, attempt.job_output),
            coalesced=attempt.coalesced,
            is_batch=attempt.handler.batch_max > 1,
            traceparent=attempt.traceparent or normalized(attempt.delivery.event.traceparent),
            clients=self._clients,
            on_hazard=self._on_hazard,
            earlier=attempt.earlier
            if self._keys is None or not _has_sync_code(function)
            else attempt.earlier._replace(values=_LocalValues(attempt.earlier, self._keys)),
            job=None
            if attempt.job_output is None
            else _InlineJobChannel(attempt.job_output, attempt.cancel_signal),
        )
        context.usage.is_strict = self._strict
        if self._local_reader and not (attempt.is_job or attempt.delivery.is_proposed):
            context.usage.key_reader = self._read_locally
        outcome = await _in_own_context(_call(function, context, attempt))
        if isinstance(outcome, Failed) and isinstance(outcome.cause, KeyboardInterrupt):
            raise outcome.cause  # this is the user's own process
        self._order.note(context, outcome)
        return within_limits(outcome, self._limits, is_job=isinstance(context, JobContext))

    def _read_locally(self, keys: Sequence[str], is_local: bool, done: OnValues) -> None:
        """Leave a read that waits to the client, which knows the function's event loop."""
        if is_local and self._local_reader:
            self._local_reader(keys, is_local, done)
        else:
            done(None)


async def _call(function: Function, context: HookContext, attempt: Attempt) -> Outcome:
    deadline = Deadline(attempt.handler.timeout_ms, trio.current_time)
    call = call_async if is_async(function) else call_sync
    try:
        begun = call(function, context, deadline.is_overdue, is_inline=True)
    except BaseException as error:
        begun = failure_of(error)
    if isinstance(begun, Outcome):
        await trio.lowlevel.cancel_shielded_checkpoint()  # finished work must be reported
        return begun
    scope = deadline.trio_scope()
    attach(context, scope=scope)
    # The handler may move the deadline of its own scope, but not of this one.
    with trio.move_on_at(scope.deadline):
        async with forward_cancellation(attempt, scope.cancel):
            outcome = await deadline.under_trio(begun, context)
            if _was_kept_from_asyncio(outcome, function):
                return replace(outcome, error=f"{outcome.error}; an embedded node has only trio")
            return outcome
    return deadline.failure()


def _was_kept_from_asyncio(outcome: Outcome, function: Function) -> TypeGuard[Failed]:
    if not (isinstance(outcome, Failed) and isinstance(outcome.cause, WrongLoop)):
        return False
    return outcome.cause.loop == "trio" and choose_loop(function) == "asyncio"


@coroutine
def _in_own_context(attempt: Awaitable[Outcome]) -> Generator[Any, Any, Outcome]:
    """Await a handler in a copy of the current `contextvars` context. Hot path.

    The next attempt may run in the same task and must not see this handler's variables.
    """
    # This does what `await` does, but runs each step of the coroutine inside the copied context.
    handler = attempt.__await__()
    run = copy_context().run
    step: Callable[[Any], Any] = handler.send
    value: Any = None
    while True:
        try:
            trap = run(step, value)
        except StopIteration as end:
            returned: Outcome = end.value
            return returned
        try:
            step, value = handler.send, (yield trap)
        except BaseException as error:
            step, value = handler.throw, error


def _has_sync_code(function: Function) -> bool:
    """An async workflow may have sync steps."""
    return not is_async(function) or hasattr(function, WORKFLOW)


class _LocalValues(LocalValues):
    """The store's values for a sync function, which cannot wait for a request in this loop."""

    def __init__(self, earlier: Earlier, keys: Keys) -> None:
        super().__init__(earlier.values or {})
        self._keys = keys

    def __missing__(self, key: str) -> bytes | None:
        stored = self._keys.read_key(key)
        return None if stored is None else stored.value

    def expires(self, key: str) -> bool:
        stored = self._keys.read_key(key)
        return stored is not None and has_expiry(stored)

    def read_range(self, start: str, end: str, limit: int, keys_only: bool) -> Any:
        return self._keys.read_range(start, end, limit, keys_only)


class _InlineJobChannel:
    """Carries a job's progress and cancellation (`JobChannel`) within the node's process."""

    def __init__(self, job_output: JobOutput, cancel_signal: CancelSignal | None) -> None:
        self._job_output = job_output
        self._cancel_signal = cancel_signal

    @property
    def is_cancelled(self) -> bool:
        return self._cancel_signal is not None and self._cancel_signal.is_set()

    def report(self, text: str, percent: int | None) -> None:
        self._job_output(text, percent)


def no_function(handler_id: str) -> Failed:
    """Return the failure for a handler that was removed from its module after loading."""
    error = f'no function "{handler_id}" in the modules as they are now'
    return Failed(error)
