"""Run one attempt: restore the arguments, call the function inside the middleware, and convert
what it returns or raises to an outcome."""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable
from contextlib import ExitStack, suppress
from dataclasses import FrozenInstanceError
from functools import partial
from typing import Any, Self

from tremula.effects import Effect, WithEffects, are_effects, as_list
from tremula.jobs.arguments import UnknownArgument
from tremula.jobs.definition import definition_of
from tremula.runtime.api.exceptions import GiveUp, Refused, Retry, Snooze, retry_delay_ms
from tremula.runtime.calls.alarms import cancel_alarm, watch_alarms
from tremula.runtime.calls.context import JobContext
from tremula.runtime.calls.logs import CURRENT_JOB, capture_logging, log
from tremula.runtime.calls.middleware import MIDDLEWARE
from tremula.runtime.calls.outcomes import DONE, Completed, Failed, Outcome, Postponed
from tremula.runtime.calls.results import encode_job_result, without_result
from tremula.runtime.calls.tracebacks import error_text, user_traceback
from tremula.runtime.tasks.callables import call_blocking, errors_in, leaves, resolve

Function = Callable[..., Any]


def call_job(function: Function, job: JobContext) -> Outcome | Awaitable[Outcome]:
    """Run a sync function in this thread. If it returns an awaitable, so does this. Hot path.

    An exception that stops the attempt from outside, such as a cancellation, propagates.
    """
    with _Attempt(function, job) as attempt:
        attempt.enter_middleware()
        returned = call_blocking(partial(_call, function), job)
        if returned is not None and inspect.isawaitable(returned):
            return await_job(function, job, returned)
        attempt.accept(returned)
    return attempt.outcome


async def await_job(
    function: Function, job: JobContext, begun: Awaitable[object] | None = None
) -> Outcome:
    """Like `call_job`, for an async function, under trio or asyncio."""
    with _Attempt(function, job) as attempt:
        attempt.enter_middleware()
        attempt.accept(await resolve(_call(function, job) if begun is None else begun))
    return attempt.outcome


def log_failure(job: JobContext, outcome: Outcome) -> None:
    """Write the full traceback of a failed attempt to the worker's log."""
    if isinstance(outcome, Failed) and outcome.cause is not None and not outcome.is_logged:
        error = outcome.cause
        if isinstance(error, GiveUp):
            log.warning("%r gave up: %s", job, error, extra={"job_id": job.id})
        else:
            log.error("%r failed", job, exc_info=error, extra={"job_id": job.id})


def _call(function: Function, job: JobContext) -> object:
    definition = definition_of(function)
    if definition is None:
        return function(job.leased or job)
    if not definition.arguments:
        return function(job)
    if job.event.is_erased:
        raise Refused("the job's arguments were erased")
    try:
        bound = definition.arguments.decode(job.content())
    except TypeError as error:
        raise Refused(f"the payload does not fit the function: {error}") from None
    return function(job, *bound.args, **bound.kwargs)


def _effects_of(returned: object) -> list[Effect] | None:
    """Return the effects, or None for a result. All but the first may be `[name, arguments]`."""
    effects = []
    for item in returned if isinstance(returned, list | tuple) else [returned]:
        match item:
            case Effect():
                effects.append(item)
            case [str(name), [*arguments]] if effects:
                effects.append(Effect(name, tuple(arguments)))
            case _:
                return None
    return effects


class _Attempt:
    """The block in which a function runs. Afterwards, `outcome` says how it ended."""

    def __init__(self, function: Function, job: JobContext) -> None:
        self.outcome: Outcome = DONE
        self._function = function
        self._job = job
        self._middleware: ExitStack | None = None
        self._outer_job = CURRENT_JOB.get()

    def __enter__(self) -> Self:
        capture_logging()
        watch_alarms()
        CURRENT_JOB.set(self._job)
        return self

    def enter_middleware(self) -> None:
        if MIDDLEWARE:
            self._middleware = ExitStack()
            for middleware in list(MIDDLEWARE.values()):
                self._middleware.enter_context(middleware(self._job))

    def accept(self, returned: object) -> None:
        """Set the outcome from the function's return value."""
        if self._job.decided:
            returned = self._job.decided[0]
            self._job.decided.clear()
        if isinstance(returned, Outcome):
            self.outcome = returned
        elif returned is not None:
            self.outcome = self._completion(returned)

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> bool:
        is_stopped = not isinstance(error, Exception | SystemExit | None)
        if error is not None and not is_stopped:
            self.outcome = self._outcome_of_error(error)
        if not is_stopped:  # a snooze is no error for the middleware
            error = self.outcome.cause if isinstance(self.outcome, Failed) else None
        try:
            self._exit_middleware(error)
        finally:
            CURRENT_JOB.set(self._outer_job)
            cancel_alarm(self._job)
        if self._job.decided and kind is not None and not is_stopped:
            self._keep_decision()
        return not is_stopped

    def _keep_decision(self) -> None:
        """An exception after `job.complete` or the like cannot undo it, as in `client.work`."""
        raised = self.outcome
        with suppress(Refused):
            self.accept(None)
            log_failure(self._job, raised)

    def _exit_middleware(self, error: BaseException | None) -> None:
        if self._middleware is None:
            return
        try:
            if error is None:
                self._middleware.close()
            else:
                self._middleware.__exit__(type(error), error, error.__traceback__)
        except Exception as other:
            # `contextmanager` sets `__traceback__`, which an error with frozen fields refuses.
            if error is None or not isinstance(other, FrozenInstanceError):
                self.outcome = self._outcome_of_error(other)

    def _completion(self, returned: object) -> Outcome:
        effects: list[Effect] = []
        if isinstance(returned, WithEffects):
            effects = list(as_list(returned.effects))
            returned = returned.result
            if not are_effects(effects):
                raise Refused("the result cannot be stored: expected WithEffects(result, effects)")
        elif only_effects := _effects_of(returned):
            return Completed(effects=only_effects)
        try:
            return Completed(encode_job_result(self._function, returned), effects)
        except Exception as error:  # properties and serializers may raise anything
            if any(isinstance(value, Effect) for value in leaves(returned)):
                raise Refused(
                    "effects inside a result are not applied: return only effects, or"
                    " WithEffects(result, effects)"
                ) from None
            return without_result(self._job.event.headers, self._job.log, error, effects)

    def _outcome_of_error(self, error: BaseException) -> Outcome:
        errors = list(errors_in(error))
        delays = [each.delay_ms for each in errors if isinstance(each, Snooze)]
        if len(delays) == len(errors):
            return Postponed(max(delays))
        error.with_traceback(user_traceback(error))
        if isinstance(error, SystemExit):
            text = error_text(f"RuntimeError: the function called sys.exit({error.code!r})")
        else:
            text = error_text(str(error) if isinstance(error, Refused) else error)
        is_final = not any(map(self._is_retried, errors))
        return Failed(text, is_final, retry_delay_ms(error), cause=error)

    def _is_retried(self, error: BaseException) -> bool:
        if isinstance(error, GiveUp):
            return False
        definition = definition_of(self._function)
        if definition is None or definition.retry_on is None:
            return True
        return isinstance(error, (Retry, UnknownArgument, *definition.retry_on))
