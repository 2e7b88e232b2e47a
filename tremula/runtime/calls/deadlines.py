"""Enforce the timeout of an async attempt in the process that runs it."""

from collections.abc import Awaitable, Callable
from dataclasses import replace

import trio

from tremula.runtime.api.context import HookContext
from tremula.runtime.calls.failures import failure_of
from tremula.runtime.calls.outcomes import Failed, FailureKind, Outcome
from tremula.runtime.tasks.callables import ON_ASYNCIO


class Deadline:
    """The time limit of one attempt. Pass `is_overdue` to its call."""

    __slots__ = ("_at", "_clock", "_timeout_ms")

    def __init__(self, timeout_ms: float, clock: Callable[[], float]) -> None:
        self._timeout_ms = timeout_ms
        self._clock = clock
        self._at = clock() + timeout_ms / 1000

    @property
    def left_s(self) -> float:
        return self._at - self._clock()

    def is_overdue(self) -> bool:
        return self.left_s < 0.001  # some event loops round their timers to milliseconds

    def failure(self) -> Failed:
        return Failed(
            f"cancelled at its timeout of {self._timeout_ms} ms", kind=FailureKind.TIMEOUT
        )

    def trio_scope(self) -> trio.CancelScope:
        """Return the cancel scope for the context of `under_trio`."""
        return trio.CancelScope(deadline=trio.current_time() + self.left_s)

    async def under_trio(self, attempt: Awaitable[Outcome], context: HookContext) -> Outcome:
        """Await an attempt in the cancel scope of its context. Hot path."""
        outcome: Outcome | None = None
        scope = context.cancel_scope
        with scope:
            try:
                outcome = await attempt
            except trio.Cancelled:
                raise
            except BaseException as error:
                outcome = failure_of(error)
        if outcome is None:
            outcome = Failed("cancelled by its own cancel scope before its timeout")
        if isinstance(outcome, Failed) and scope.cancel_called and self.is_overdue():
            exchange = context.exchange[-1] if context.exchange else None
            return replace(self.failure(), exchange=exchange)
        return outcome

    async def under_asyncio(self, attempt: Awaitable[Outcome]) -> Outcome:
        """Await an attempt in a task of its own. Hot path."""
        import asyncio  # slow to import, and already loaded wherever this line runs

        ON_ASYNCIO.set(True)
        timeout = asyncio.timeout(self.left_s)
        try:
            async with timeout:
                outcome = await attempt
        except BaseException as error:
            outcome = failure_of(error)
        return self.failure() if isinstance(outcome, Failed) and timeout.expired() else outcome
