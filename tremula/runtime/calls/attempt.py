"""Run one attempt of a hook or a job: decode the payload, call the function inside the middleware,
and convert what it returns or raises to an outcome.

`call_sync` and `call_async` are the entry points. Both run the function inside an `_Attempt`, a
context manager whose `__exit__` does the rest: it turns an exception into an outcome, leaves the
user's middleware, and adds the transaction of `context.store` to the outcome's effects (the writes
that commit with it). The subclasses hold what differs between hooks and jobs.
"""

import inspect
from collections.abc import Awaitable, Callable
from contextlib import ExitStack
from dataclasses import FrozenInstanceError, replace
from typing import Any, ClassVar, Final, Self

from tremula.effects import Effect
from tremula.errors import Rejected
from tremula.events.key_changes import CONTINUES
from tremula.jobs.arguments import UnknownArgument
from tremula.jobs.definition import definition_of
from tremula.runtime.api import postponement, store, write_back
from tremula.runtime.api.change import read_flags
from tremula.runtime.api.context import HookContext, Usage
from tremula.runtime.api.exceptions import (
    GiveUp,
    Refused,
    Retry,
    Snooze,
    Stopped,
)
from tremula.runtime.api.marks import MARK
from tremula.runtime.api.postponement import PutPostponed
from tremula.runtime.calls import hook_results, output, refusals
from tremula.runtime.calls.context import JobContext
from tremula.runtime.calls.failures import failure_of
from tremula.runtime.calls.logs import CURRENT, capture_logging, log
from tremula.runtime.calls.middleware import (
    HOOK_MIDDLEWARE,
    JOB_MIDDLEWARE,
    Middleware,
    django_middleware,
)
from tremula.runtime.calls.outcomes import DONE, Failed, Outcome, Postponed, Succeeded
from tremula.runtime.calls.payloads import call_hook
from tremula.runtime.calls.results import (
    hook_outcome,
    job_outcome,
)
from tremula.runtime.calls.tracebacks import error_text, user_traceback
from tremula.runtime.tasks import causes
from tremula.runtime.tasks.callables import SCALARS, call_blocking, errors_in, resolve
from tremula.runtime.tasks.clock import current_clock
from tremula.runtime.tasks.wrong_loop import WrongLoop
from tremula.values.hazards import refusal_behind
from tremula.values.read_sets import CHECK

_OUTCOME_ERRORS: Final = (Retry, Snooze, GiveUp)

Function = Callable[..., Any]
IsOverdue = Callable[[], bool]
"""Returns whether an attempt that was stopped has exceeded its timeout."""


def call_sync(
    function: Function,
    context: HookContext,
    is_overdue: IsOverdue | None = None,
    *,
    is_inline: bool = False,
) -> Outcome | Awaitable[Outcome]:
    """Run a sync function in this thread. If it returns an awaitable, so does this. Hot path.

    An exception that stops the attempt from outside, such as a cancellation, propagates.
    An *inline* call borrows its caller's thread, as in a test, and leaves its connections alone.
    """
    with _attempt(function, context, is_overdue) as attempt:
        attempt.enter_middleware(is_inline)
        returned = call_blocking(attempt.call, function)
        if type(returned) not in SCALARS and inspect.isawaitable(returned):
            return call_async(function, context, is_overdue, begun=returned, is_inline=is_inline)
        attempt.accept(returned)
        attempt.check_hazards()
    if context.usage.output is not None:
        return output.end_sync_job(context.usage.output, attempt.outcome)
    return attempt.outcome


async def call_async(
    function: Function,
    context: HookContext,
    is_overdue: IsOverdue | None = None,
    *,
    begun: Awaitable[object] | None = None,
    is_inline: bool = False,
) -> Outcome:
    """Like `call_sync`, for an async function, under trio or asyncio."""
    with _attempt(function, context, is_overdue) as attempt:
        attempt.is_async = True
        attempt.enter_middleware(is_inline)
        attempt.accept(await resolve(attempt.call(function) if begun is None else begun))
        attempt.check_hazards()
    if context.usage.output is not None:
        return await output.end_job(context.usage.output, attempt.outcome)
    return attempt.outcome


def log_failure(context: HookContext, outcome: Outcome) -> None:
    """Write the full traceback of a failed attempt to a worker's log, if it is not there yet."""
    if not isinstance(outcome, Failed) or outcome.cause is None or outcome.is_logged:
        return
    error = outcome.cause
    extra: dict[str, object] = {"hook": context.handler, "revision": context.revision}
    subject = f"attempt {context.attempt} of {context.handler}"
    if isinstance(context, JobContext):
        extra = {"job_id": context.id}
        subject = repr(context)
    if isinstance(error, GiveUp):
        log.warning("%s gave up: %s", subject, error, extra=extra)
    else:
        log.error("%s failed", subject, exc_info=error, extra=extra)


class TimedOut(Stopped, TimeoutError):
    """A timeout, as middleware sees it. The function itself gets `Stopped` or is cancelled."""


def _attempt(function: Function, context: HookContext, is_overdue: IsOverdue | None) -> _Attempt:
    if isinstance(context, JobContext):
        return _JobAttempt(function, context, is_overdue)
    if hasattr(function, MARK):
        return _HookAttempt(function, context, is_overdue)
    return _Attempt(function, context, is_overdue)


class _Attempt:
    """The block in which a function runs. Afterwards, `outcome` says how it ended.

    This class runs built-in handlers, such as webhooks. Its subclasses run the user's functions.
    """

    middleware: ClassVar[Middleware | None] = None
    is_async = False

    def __init__(
        self, function: Function, context: HookContext, is_overdue: IsOverdue | None
    ) -> None:
        self.outcome: Outcome = DONE
        self._function = function
        self._context = context
        context.usage.function = function
        self._is_overdue = is_overdue
        self._entered: ExitStack | None = None
        self._outer_context = CURRENT.get()
        self._outer_hook = causes.CURRENT.get()

    def __enter__(self) -> Self:
        CURRENT.set(self._context)
        return self

    def enter_middleware(self, is_inline: bool) -> None:
        if self.middleware is None:
            return
        outermost = () if is_inline else django_middleware()
        if outermost or self.middleware:
            self._entered = ExitStack()
            for middleware in (*outermost, *self.middleware.values()):
                self._entered.enter_context(middleware(self._context))

    def call(self, function: Function) -> object:
        return function(self._context)

    def accept(self, returned: object) -> None:
        """Set the outcome from the function's return value."""
        if returned is not None:
            _raise_if_outcome(returned)
            self.outcome = hook_outcome(returned)

    def check_hazards(self) -> None:
        """Check the writes that are about to commit. Raises HazardError. Hot path."""
        transaction = self._context.usage.store
        if transaction is None and self.outcome is DONE:
            return
        if isinstance(self.outcome, Succeeded):
            returned = self.outcome.effects
            if (client_reads := self._context.usage.client_reads) is not None:
                client_reads.forget_guarded(returned)
            stored = () if transaction is None else store.prepare(transaction, returned)
            writes = (*stored, *returned)
            write_back.check_writes(self._context.deliveries, writes, transaction)

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> bool:
        is_stopped = error is not None and postponement.is_stop(error)
        if error is not None and not is_stopped:
            self.outcome = self._outcome_of_error(error)
        elif is_stopped and self._context.usage.output is not None:
            output.close(self._context.usage.output)
        try:
            if self.is_async and not is_stopped and self._is_overdue and self._is_overdue():
                self._on_late_end()
            if self._entered is not None:
                self._exit_middleware(self._entered, error if is_stopped else None)
            self._finish()
            usage = self._context.usage
            if not is_stopped and (postponed := store.postponement(usage.store)):
                delay_ms = postponement.report(postponed, current_clock()())
                self.outcome = Postponed(delay_ms, splits_batch=True)
            if usage.store is not None or usage.has_client:
                self.outcome = _with_usage(self.outcome, usage)
            # A hook on keys reports whether it has read `Change.old`, or called `continue_reset`.
            if (usage.changes or usage.continues_reset) and isinstance(self.outcome, Succeeded):
                flags = CONTINUES if usage.continues_reset else read_flags(usage.changes)
                self.outcome = replace(self.outcome, key_flags=flags) if flags else self.outcome
        finally:
            CURRENT.set(self._outer_context)
            causes.CURRENT.set(self._outer_hook)
        return not is_stopped

    def _on_late_end(self) -> None:
        """An async function has ended after its timeout. It may have caught its cancellation."""

    def _finish(self) -> None:
        if self._context.exchange and not isinstance(self.outcome, Postponed):
            self.outcome = replace(self.outcome, exchange=self._context.exchange[-1])

    def _exit_middleware(self, entered: ExitStack, stop: BaseException | None) -> None:
        error = self._error_for_middleware(stop)
        try:
            if error is None:
                entered.close()
            else:
                entered.__exit__(type(error), error, error.__traceback__)
        except (Exception, PutPostponed) as other:
            # `contextmanager` sets `__traceback__`, which an error with frozen fields refuses.
            if error is None or not isinstance(other, FrozenInstanceError):
                self.outcome = self._outcome_of_error(other)

    def _error_for_middleware(self, stop: BaseException | None) -> BaseException | None:
        if stop is None:  # a snooze is no error
            error = self.outcome.cause if isinstance(self.outcome, Failed) else None
            return error.original if isinstance(error, Refused) and error.original else error
        if self._is_overdue is not None and self._is_overdue():
            return TimedOut("the attempt exceeded its timeout").with_traceback(user_traceback(stop))
        return stop

    def _outcome_of_error(self, error: BaseException) -> Outcome:
        if isinstance(error, PutPostponed):  # only middleware sees this, so it needs no traceback
            return Failed(str(error), cause=error)
        errors = list(errors_in(error))
        delays = [each.delay_ms for each in errors if isinstance(each, Snooze)]
        if len(delays) == len(errors) and not refusal_behind(error):
            return Postponed(max(delays))
        return self._failure(error.with_traceback(user_traceback(error)))

    def _failure(self, error: BaseException) -> Failed:
        return failure_of(error)


def _raise_if_outcome(returned: object) -> None:
    """A function may return these instead of raising them, as in Celery's `return self.retry()`."""
    if isinstance(returned, _OUTCOME_ERRORS):
        raise returned


def _with_usage(outcome: Outcome, usage: Usage) -> Outcome:
    """End the attempt's transaction, and add it to the outcome."""
    if isinstance(outcome, Succeeded):
        effects = outcome.effects
        if usage.store is not None:
            effects = store.close(usage.store, effects)
        if effects:
            # `replace` takes three times as long. The other fields are set later.
            return Succeeded(
                effects,
                outcome.output,
                outcome.result,
                outcome.exchange,
                used_client=usage.has_client,
            )
    elif usage.store is not None:
        store.close(usage.store)
        if isinstance(outcome, Failed):
            return replace(outcome, reads=store.reads_of(usage.store))
    return outcome


def _without_writes(refusal: Effect, usage: Usage) -> Succeeded:
    """End the attempt's transaction, and keep only its reads, on which the refusal depends."""
    effects = () if usage.store is None else store.close(usage.store, (refusal,))
    return Succeeded((*(each for each in effects if each.name == CHECK), refusal))


class _HookAttempt(_Attempt):
    middleware = HOOK_MIDDLEWARE

    def __enter__(self) -> Self:
        capture_logging()
        causes.CURRENT.set(self._context)
        return super().__enter__()

    def call(self, function: Function) -> object:
        refusals.raise_again(self._context)
        return call_hook(function, self._context)

    def accept(self, returned: object) -> None:
        if returned is not None:
            _raise_if_outcome(returned)
            self.outcome = hook_results.outcome_of(self._function, self._context.delivery, returned)

    def _finish(self) -> None:
        """If the hook has refused a `client.call`, succeed with that refusal as the result.

        The middleware has already seen it as an exception.
        """
        if isinstance(self.outcome, Failed) and self._context.delivery.is_call:
            refusal = hook_results.refusal_of(self._context.delivery, self.outcome)
            if refusal is not None:
                self.outcome = _without_writes(refusal, self._context.usage)

    def _on_late_end(self) -> None:
        """Accept a late result, because hooks may catch their cancellation to return a fallback."""
        if isinstance(self.outcome, Succeeded):
            self._context.log.warning("the hook returned after its timeout, and counts as done")

    def _failure(self, error: BaseException) -> Failed:
        failed = failure_of(error)
        if refusal := refusal_behind(error):
            refusals.remember(self._context, refusal)
        # The chain of hooks that trigger each other is too long. A retry would fail in the same
        # way, and hold up the later events of the key.
        if all(isinstance(e, Rejected) and e.reason == "hops_exceeded" for e in errors_in(error)):
            return replace(failed, final=True, never_blocks=True)
        return failed


class _JobAttempt(_Attempt):
    middleware = JOB_MIDDLEWARE
    _context: JobContext

    def __enter__(self) -> Self:
        capture_logging()
        causes.CURRENT.set(self._context)
        return super().__enter__()

    def call(self, function: Function) -> object:
        job = self._context
        definition = definition_of(function)
        if definition is None:
            # A `[[hooks.handlers]]` table can give a queue to a function with `@hook`.
            return call_hook(function, job) if hasattr(function, MARK) else function(job)
        if not definition.arguments:
            return function(job)
        if job.event.is_erased:
            raise Refused("the job's arguments were erased")
        try:
            bound = definition.arguments.decode(job.content())
        except TypeError as error:
            raise Refused(f"the payload does not fit the function: {error}") from None
        return function(job, *bound.args, **bound.kwargs)

    def accept(self, returned: object) -> None:
        _raise_if_outcome(returned)
        if isinstance(returned, Outcome):
            self.outcome = returned
        elif returned is not None:
            self.outcome = job_outcome(self._function, self._context, returned)

    def _failure(self, error: BaseException) -> Failed:
        failed = failure_of(error, error_text)
        if isinstance(error, SystemExit):
            text = f"RuntimeError: the function called sys.exit({error.code!r})"
            failed = replace(failed, error=error_text(text))
        is_retried = not refusal_behind(error) and any(map(self._is_retried, errors_in(error)))
        return replace(failed, final=not is_retried)

    def _is_retried(self, error: BaseException) -> bool:
        if isinstance(error, GiveUp | WrongLoop):
            return False
        definition = definition_of(self._function)
        if definition is None or definition.retry_on is None:
            return True
        return isinstance(error, (Retry, UnknownArgument, *definition.retry_on))
