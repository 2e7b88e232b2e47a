"""Run attempts on the asyncio loop of a handler host, as `call_async` does under trio."""

import asyncio
from collections.abc import Callable

from hooks.attempts.attempt import Outcome
from hooks.handlers.inprocess import LOOP_ADVICE, outcome_of_error, outcome_of_result, timed_out
from hooks.limits import HookLimits
from hooks.registry import Function
from tremula.runtime.api.context import HookContext
from tremula.runtime.tasks.asyncio_thread import asyncio_loop
from tremula.runtime.tasks.callables import ON_ASYNCIO, resolve


class AsyncioAttempts:
    """The running attempts. Call the methods only in the thread of `loop`."""

    def __init__(self, limits: HookLimits, on_end: Callable[[int, Outcome], None]) -> None:
        self.loop = asyncio_loop()
        self._limits = limits
        self._on_end = on_end
        self._tasks: dict[int, asyncio.Task[None]] = {}

    def start(
        self, function: Function, attempt_id: int, context: HookContext, timeout_ms: int, at: float
    ) -> None:
        """Start an attempt whose timeout counts from `at` on the monotonic clock. Hot path."""

        async def run() -> None:
            ON_ASYNCIO.set(True)
            timeout = asyncio.timeout_at(at + timeout_ms / 1000)
            try:
                async with timeout:
                    returned = await resolve(function(context))
                outcome = outcome_of_result(returned, self._limits, LOOP_ADVICE["asyncio"])
            except BaseException as error:
                if timeout.expired():
                    outcome = timed_out(timeout_ms)
                else:
                    outcome = outcome_of_error(error, context, self._limits, LOOP_ADVICE["asyncio"])
            del self._tasks[attempt_id]
            self._on_end(attempt_id, outcome)

        self._tasks[attempt_id] = self.loop.create_task(run())
        if context.cancelled:
            self.cancel(attempt_id)

    def cancel(self, attempt_id: int) -> None:
        if task := self._tasks.get(attempt_id):
            self.loop.call_soon(task.cancel)  # after its first step, or it would report nothing
