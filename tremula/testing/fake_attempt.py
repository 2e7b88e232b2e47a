"""Call the function of a job or a hook in a `FakeCluster`, and commit its effects.

`FakeCluster` calls `call` for a sync function or `finish` for an async one, and passes the outcome
to `settle`. Subclasses for jobs and hooks record it. The attempt also supplies `context.client`,
through the three `of_` methods.
"""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Sequence
from copy import copy
from typing import Any, Final

import trio

from tremula.client import open_trio_client
from tremula.client.asyncio import AsyncioClient
from tremula.client.blocking import BlockingClient
from tremula.effects import Effect
from tremula.errors import DefiniteError
from tremula.runtime.api.context import HookContext, Origin
from tremula.runtime.calls.attempt import call_async, call_sync
from tremula.runtime.calls.context import attach
from tremula.runtime.calls.outcomes import Failed, Outcome, Postponed, Succeeded
from tremula.runtime.calls.tracebacks import error_text
from tremula.runtime.tasks.callables import ON_ASYNCIO, errors_in
from tremula.testing.fake_log import HOPS_EXCEEDED, NOT_SUPPORTED, WriteCause
from tremula.testing.fake_state import FakeState
from tremula.values.expiries import resolve_mark
from tremula.values.read_sets import CONFLICT


class FakeAttempt[R](ABC):
    """One attempt, which ends with a record for the test. Implements `Clients`."""

    is_cancelled: Final = False
    program_loop: asyncio.AbstractEventLoop | None = None  # that of its `hook_worker`

    def __init__(
        self,
        state: FakeState,
        client: Callable[[], BlockingClient],
        function: Callable[..., Any],
        context: HookContext,
    ) -> None:
        self.function = function
        self.target: Any = function  # what the test has passed, which may be a Django task
        self._state = state
        self._client = client
        self._context = context
        self._trio_client: object = None

    @abstractmethod
    def record(self, outcome: Outcome) -> R:
        """Store how the attempt has ended. The caller holds the state's lock."""

    def put_back(self) -> None:  # noqa: B027 (optional)
        """Let an attempt start again at once, after a conflict or a cancellation of its caller."""

    def call(self) -> Outcome | Awaitable[Outcome]:
        """Call a sync function."""
        try:
            return call_sync(self.function, self._context, is_inline=True)
        except BaseException as error:
            return Failed(error_text(error), cause=error)

    async def finish(self, begun: Awaitable[Outcome] | None) -> Outcome:
        """Await an async function, or what `call` has returned, on the current loop."""
        try:
            rest = begun or call_async(self.function, self._context, is_inline=True)
            return await self._await(rest)
        except BaseException as error:
            if _is_caller_cancelled(error):
                self.put_back()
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
            if self._context.delivery.is_call:
                return await _in_own_task(rest)
            return await rest  # in the test's task, which may own a database session
        finally:
            ON_ASYNCIO.reset(token)

    def settle(self, outcome: Outcome, *, raise_errors: bool) -> R:
        """Commit the outcome together with its effects."""
        __tracebackhide__ = True
        with self._state.lock:
            if isinstance(outcome, Succeeded):
                try:
                    self.commit(outcome.effects, self._trace())
                except DefiniteError as error:
                    if error.code == CONFLICT:
                        settled = self.record(Postponed())
                        self.put_back()
                        return settled
                    cause = None if error.code == HOPS_EXCEEDED else error  # as for any other loop
                    outcome = Failed(str(error), final=True, never_blocks=True, cause=cause)
            settled = self.record(outcome)
        if not isinstance(outcome, Failed):
            return settled
        if raise_errors or any(map(_ends_the_test, errors_in(outcome.cause))):
            raise outcome.cause or RuntimeError(f"{self._context.handler} failed: {outcome.error}")
        return settled

    def commit(self, effects: Sequence[Effect], trace: WriteCause) -> None:
        """Apply the effects of a success. The caller holds the state's lock."""
        if effects:
            resolved = [[name, *resolve_mark(name, arguments)] for name, arguments in effects]
            self._state.commit(resolved, trace)

    def _trace(self) -> WriteCause:
        origin = self._context.origin
        return WriteCause(
            correlation_id=origin.correlation_id,
            causation_id=origin.causation_id,
            hops=self._context.event.hops,
            traceparent=origin.traceparent,
            source=self._context._cause().source,
        )

    def of_async(self, origin: Origin) -> Any:
        return self._trio_client

    def of_asyncio(self, origin: Origin) -> AsyncioClient:
        return AsyncioClient(self._client()._lifetime, lambda each: each._caused_by(origin.cause))

    def of_sync(self, origin: Origin) -> BlockingClient:
        view = copy(self._client())  # with the test's patches
        view._find = lambda each: each._caused_by(origin.cause)
        return view


async def _in_own_task(rest: Awaitable[Outcome]) -> Outcome:
    """Keep a function that cancels its current task from cancelling the caller."""

    async def capture() -> Outcome | BaseException:
        try:
            return await rest
        except BaseException as error:  # a task that raises SystemExit would stop the loop
            return error

    try:
        result = await asyncio.create_task(capture())
    finally:
        if asyncio.iscoroutine(rest):  # the task may have been cancelled before it started
            rest.close()
    if isinstance(result, BaseException):
        raise result
    return result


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
