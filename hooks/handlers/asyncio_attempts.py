"""Run attempts on the asyncio loop of a handler host."""

import asyncio
from collections.abc import Awaitable, Callable

from tremula.runtime.api.context import HookContext
from tremula.runtime.calls.deadlines import Deadline
from tremula.runtime.calls.outcomes import Outcome
from tremula.runtime.tasks.asyncio_thread import asyncio_loop


class AsyncioAttempts:
    """The running attempts. Call the methods only in the thread of `loop`."""

    def __init__(self, on_end: Callable[[int, HookContext, Outcome], None]) -> None:
        self.loop = asyncio_loop()
        self._on_end = on_end
        self._tasks: dict[int, asyncio.Task[None]] = {}

    def start(
        self, attempt: Awaitable[Outcome], attempt_id: int, context: HookContext, deadline: Deadline
    ) -> None:
        """Hot path."""

        async def run() -> None:
            outcome = await deadline.under_asyncio(attempt)
            del self._tasks[attempt_id]
            self._on_end(attempt_id, context, outcome)

        self._tasks[attempt_id] = self.loop.create_task(run())
        if context.cancelled:
            self.cancel(attempt_id)

    def cancel(self, attempt_id: int) -> None:
        if task := self._tasks.get(attempt_id):
            self.loop.call_soon(task.cancel)  # after its first step, or it would report nothing
