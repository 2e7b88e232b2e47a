"""Call a Python handler, enforce an async handler's timeout, and convert the result.

`InlineRunner` calls handlers on the caller's event loop. It is for the simulator, and for programs
that embed a node and opt in. A regular node makes the same calls in its handler host (`host_main`),
because a sync handler blocks the loop that calls it.
"""

from __future__ import annotations

import inspect
import traceback
from collections.abc import Awaitable, Callable, Coroutine, Generator
from contextvars import copy_context
from dataclasses import replace
from functools import partial
from os.path import dirname
from types import coroutine
from typing import Any, Final

import trio

from hooks.attempts.attempt import (
    Attempt,
    CancelSignal,
    Failed,
    FailureKind,
    JobOutput,
    Outcome,
    Postponed,
    Succeeded,
)
from hooks.attempts.runner import Runner
from hooks.configuration.definition import BUILT_IN
from hooks.configuration.python_settings import PythonSettings
from hooks.handlers.cancellation import forward_cancellation
from hooks.handlers.output_capture import JobLog
from hooks.limits import DEFAULT_LIMITS, HookLimits
from hooks.registry import Function, Registry
from tremula.effects import Effect
from tremula.jobs.definition import Policy
from tremula.runtime.api.context import Clients, HookContext, Log
from tremula.runtime.api.delivery import Delivery
from tremula.runtime.api.exceptions import GiveUp, Refused, Snooze, TryAgain, Veto, retry_delay_ms
from tremula.runtime.calls import outcomes
from tremula.runtime.calls.attempt import await_job, call_job
from tremula.runtime.calls.context import JobContext
from tremula.runtime.loading.routes import policy_of
from tremula.runtime.tasks import callables
from tremula.runtime.tasks.callables import NotRun, call_blocking, is_async, is_wrong_loop, resolve
from tremula.values.encoding import keep_tail

_CTRL_C: Final = (KeyboardInterrupt,)  # propagated when handlers run in the user's own process
_FRAMES_SHOWN: Final = 3
_OWN_FOLDERS: Final = (dirname(__file__), dirname(callables.__file__))  # left out of tracebacks
_ERRORS_SHOWN: Final = 5  # per exception group
LOOP_ADVICE: Final = {
    loop: f'it ran under {loop}: add loop="{other}" to its decorator, and use no {loop} in it'
    for loop, other in (("trio", "asyncio"), ("asyncio", "trio"))
}
INLINE_ADVICE: Final = (
    'set loop="asyncio" or loop="trio" in its decorator; an embedded node has only trio'
)


class InlineRunner(Runner):
    """Calls a registry's handlers in this process. A sync handler blocks the event loop."""

    def __init__(
        self,
        registry: Registry,
        log: Log,
        limits: HookLimits = DEFAULT_LIMITS,
        clients: Clients | None = None,
    ) -> None:
        self._functions = registry.functions
        self._built_in = registry.built_in
        self._log = log
        self._limits = limits
        self._clients = clients

    def job_policy(self, attempt: Attempt) -> Policy:
        function = self._functions.get(str(getattr(attempt.handler.settings, "handler_id", "")))
        return Policy() if function is None else policy_of(function)

    async def execute(self, attempt: Attempt) -> Outcome:
        function: Function | None
        if attempt.handler.type in BUILT_IN:
            own = self._built_in.get(attempt.handler.type)
            if own is None:
                error = f'only a standalone node runs handlers of type "{attempt.handler.type}"'
                return Failed(FailureKind.ERROR, error, final=True)
            function = partial(own.run, settings=attempt.settings())
        else:
            handler_id = str(PythonSettings.of(attempt.handler.settings).handler_id)
            function = self._functions.get(handler_id)
            if function is None:
                return no_function(handler_id)
        awaited = is_async(function)
        timeout_ms = attempt.handler.timeout_ms
        due = trio.current_time() + timeout_ms / 1000
        context = context_class(attempt.delivery, attempt.handler.queue)(
            deliveries=attempt.deliveries,
            handler=attempt.handler.name,
            attempt=attempt.number,
            fencing_token=attempt.token,
            cluster_id=attempt.cluster_id,
            log=self._log if attempt.job_output is None else JobLog(self._log, attempt.job_output),
            coalesced=attempt.coalesced,
            traceparent=attempt.traceparent,
            scope=trio.CancelScope(deadline=due) if awaited else None,
            clients=self._clients,
            job=None
            if attempt.job_output is None
            else _InlineJobChannel(attempt.job_output, attempt.cancel_signal),
        )
        if not awaited:
            outcome = call_sync(function, context, self._limits, _CTRL_C)
            if isinstance(outcome, Outcome):
                await trio.lowlevel.cancel_shielded_checkpoint()  # finished work must be reported
                return outcome
            function = resumed(outcome, context, trio.CancelScope(deadline=due))
        elif attempt.handler.type not in BUILT_IN:
            function = async_call(function, context)
        # The handler may move the deadline of its own scope, but not of this one.
        with trio.move_on_at(due):
            async with forward_cancellation(attempt, context.cancel_scope.cancel):
                ended = await call_async(
                    function, context, timeout_ms, self._limits, _CTRL_C, INLINE_ADVICE
                )
                if context.exchange and not isinstance(ended, Postponed):
                    return replace(ended, exchange=context.exchange[-1])
                return ended
        return timed_out(timeout_ms)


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


def context_class(delivery: Delivery, queue: str | None) -> Callable[..., HookContext]:
    """Return the constructor of an attempt's context. Hot path."""
    return partial(JobContext, queue=queue) if delivery.is_job and queue else HookContext


def async_call(function: Function, context: HookContext) -> Function:
    """Return what to call with the context: a job's function runs inside the job runtime."""
    return partial(await_job, function) if isinstance(context, JobContext) else function


async def call_async(
    function: Callable[..., Any],
    context: HookContext,
    timeout_ms: int,
    limits: HookLimits,
    propagated: tuple[type[BaseException], ...] = (),
    loop_advice: str = LOOP_ADVICE["trio"],
) -> Outcome:
    """Await an async handler in its cancel scope, which enforces the timeout. Hot path.

    An exception fails only this attempt, unless its type is in `propagated`.
    """
    scope = context.cancel_scope
    due = scope.deadline  # the handler may move it
    with scope:
        try:
            returned = await _in_own_context(resolve(function(context)))
            return outcome_of_result(returned, limits, loop_advice)
        except trio.Cancelled:
            raise
        except propagated:
            raise
        except BaseException as error:
            if not scope.cancel_called or trio.current_time() < due:
                return outcome_of_error(error, context, limits, loop_advice)
    if trio.current_time() < due:
        return Failed(FailureKind.ERROR, "cancelled by its own cancel scope before its timeout")
    return timed_out(timeout_ms)


@coroutine
def _in_own_context(handler: Coroutine[Any, Any, object]) -> Generator[Any, Any, object]:
    """Await a handler in a copy of the current `contextvars` context. Hot path.

    The next attempt may run in the same task and must not see this handler's variables.
    """
    run = copy_context().run
    step: Callable[[Any], Any] = handler.send
    value: Any = None
    while True:
        try:
            trap = run(step, value)
        except StopIteration as end:
            returned: object = end.value
            return returned
        try:
            step, value = handler.send, (yield trap)
        except BaseException as error:
            step, value = handler.throw, error


def call_sync(
    function: Callable[..., Any],
    context: HookContext,
    limits: HookLimits,
    propagated: tuple[type[BaseException], ...] = (),
) -> Outcome | Awaitable[object]:
    """Call a sync handler in this thread, treating exceptions as `call_async` does. Hot path.

    If the handler returns an awaitable, the attempt continues: see `resumed`.
    """
    try:
        if isinstance(context, JobContext):
            returned: object = call_job(function, context)
        else:
            returned = call_blocking(function, context)
        if returned is not None and inspect.isawaitable(returned):
            return returned
        return outcome_of_result(returned, limits)
    except propagated:
        raise
    except BaseException as error:
        return outcome_of_error(error, context, limits)


def resumed(
    awaitable: Awaitable[object], context: HookContext, scope: trio.CancelScope
) -> Function:
    """Return the rest of a sync handler's attempt as a function for `call_async`.

    An async handler needs a cancel scope in its context. The awaitable already refers to `context`,
    so the scope is set in place.
    """
    object.__setattr__(context, "scope", scope)
    return lambda _: awaitable


def timed_out(timeout_ms: int) -> Failed:
    """Return the failure for an async handler that was cancelled at its timeout."""
    return Failed(FailureKind.TIMEOUT, f"cancelled at its timeout of {timeout_ms} ms")


def no_function(handler_id: str) -> Failed:
    """Return the failure for a handler that was removed from its module after loading."""
    error = f'no function "{handler_id}" in the modules as they are now'
    return Failed(FailureKind.ERROR, error)


def outcome_of_error(
    error: BaseException, context: HookContext, limits: HookLimits, loop_advice: str = ""
) -> Outcome:
    errors = list(callables.errors_in(error))
    delays = [each.delay_ms for each in errors if isinstance(each, Snooze)]
    if context.job is not None and len(delays) == len(errors):
        return Postponed(max(delays))
    return failed(error, limits, loop_advice)


def failed(error: BaseException, limits: HookLimits, loop_advice: str = "") -> Failed:
    """Convert a handler's exception to a failure that has each error and its location.

    The failure is final if the handler gave up and nothing else went wrong.
    """
    errors = list(callables.errors_in(error))
    if isinstance(first := errors[0], TryAgain | Veto | NotRun):
        failure = partial(Failed, FailureKind.ERROR, keep_tail(str(first), limits.error_bytes_max))
        if isinstance(first, TryAgain):
            return failure(
                retry_after_ms=first.retry_after_ms, hold_handler_ms=first.hold_handler_ms
            )
        return failure(final=True) if isinstance(first, Veto) else failure(did_not_run=True)
    text = "; ".join(_describe_error(each) for each in errors[:_ERRORS_SHOWN])
    final = all(isinstance(each, GiveUp) for each in errors)
    if loop_advice and is_wrong_loop(error):  # a retry would only repeat its side effects
        text, final = f"{text}; {loop_advice}", True
    quoted = first.response if isinstance(first, Refused) else ""
    error_text = keep_tail(text, limits.error_bytes_max)
    delay_ms = retry_delay_ms(error)
    return Failed(FailureKind.ERROR, error_text, final=final, quoted=quoted, retry_in_ms=delay_ms)


def _describe_error(error: BaseException) -> str:
    if isinstance(error, Refused | GiveUp) and str(error):
        return str(error)  # the handler's own human-readable message
    stack = traceback.extract_tb(error.__traceback__)
    frames = [frame for frame in stack if dirname(frame.filename) not in _OWN_FOLDERS]
    shown = frames[-_FRAMES_SHOWN:][::-1]
    where = " < ".join(f"{frame.filename}:{frame.lineno} {frame.name}" for frame in shown)
    return f"{''.join(traceback.format_exception_only(error)).strip()} [{where}]"


def outcome_of_result(returned: object, limits: HookLimits, loop_advice: str = "") -> Outcome:
    """Convert what a handler has returned, or the outcome of the job runtime. Hot path."""
    if isinstance(returned, outcomes.Postponed):
        return Postponed(returned.delay_ms)
    if isinstance(returned, outcomes.Failed):
        failure = Failed(FailureKind.ERROR, keep_tail(returned.error, limits.error_bytes_max))
        if returned.cause is not None:
            failure = failed(returned.cause, limits, loop_advice)
        final = failure.final or returned.is_final
        return replace(failure, final=final, retry_in_ms=returned.retry_in_ms)
    try:
        if isinstance(returned, outcomes.Completed):
            return Succeeded(
                check_effects(returned.effects or None, limits), result=returned.result
            )
        return Succeeded(check_effects(returned, limits))
    except (TypeError, ValueError) as error:
        is_done = isinstance(returned, outcomes.Completed)  # a retry would repeat the job's work
        text = keep_tail(str(error), limits.error_bytes_max)
        return Failed(FailureKind.ERROR, text, final=is_done)


def check_effects(returned: object, limits: HookLimits) -> tuple[Effect, ...]:
    """Validate a handler's result and return its effects. Raises TypeError or ValueError."""
    if returned is None:
        return ()
    if isinstance(returned, Effect):
        returned = [returned]
    if not isinstance(returned, list | tuple):
        raise TypeError(
            f"the handler returned {type(returned).__name__}; None, or effects like put(...) in a"
            " list, are expected"
        )
    for item in returned:
        if not isinstance(item, Effect):
            raise TypeError(
                f"the handler returned a list with {type(item).__name__} in it;"
                " only effects like put(...) are expected"
            )
    if len(returned) > limits.effects_per_event_max:
        raise ValueError(f"{len(returned)} effects; at most {limits.effects_per_event_max}")
    if (steps := sum(effect.steps for effect in returned)) > limits.effect_steps_max:
        raise ValueError(
            f"effects of {steps} steps; at most {limits.effect_steps_max}: return fewer operations,"
            " or raise [limits.hooks] effect_steps_max"
        )
    size = sum(effect.size_bytes for effect in returned)
    if size > limits.effects_bytes_max:
        raise ValueError(f"effects of {size} bytes; at most {limits.effects_bytes_max}")
    return tuple(returned)
