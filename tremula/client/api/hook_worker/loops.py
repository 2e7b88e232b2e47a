"""The event loops of a program's async hooks, as seen from the thread of their session.

`client.hook_worker` talks to the node from a thread of its own. Async hooks must run on the
program's loop instead, where its connections are. This module chooses that loop for each function,
and starts tasks on it from the other thread.
"""

from asyncio import AbstractEventLoop
from collections.abc import Callable
from concurrent.futures import Future
from contextvars import copy_context
from functools import partial
from typing import Any, Final

import trio

from tremula.runtime.api.decorators import LOOP
from tremula.runtime.loading.decisions import decide_loop
from tremula.runtime.project import Decision, Loop
from tremula.runtime.tasks.asyncio_thread import AsyncioTask
from tremula.runtime.tasks.callables import await_future, resolve

_BY_PROGRAM: Final = "it is the loop of its program"


class TrioTask:
    """Like `AsyncioTask`. Its result is None if it was cancelled."""

    def __init__(self, function: Callable[[], object], token: trio.lowlevel.TrioToken) -> None:
        self.ended: Future[Any] = Future()
        self.ended.set_running_or_notify_cancel()  # so that `await_future` cannot cancel it
        self._token = token
        self._scope = trio.CancelScope()
        # A system task can still finish while a cancelled program drains its hooks.
        spawn = partial(trio.lowlevel.spawn_system_task, context=copy_context())
        token.run_sync_soon(spawn, self._run, function)

    def cancel(self) -> None:
        self._token.run_sync_soon(self._scope.cancel)

    async def wait(self) -> None:
        await await_future(self.ended)

    def result(self) -> Any:
        return self.ended.result()

    async def _run(self, function: Callable[[], object]) -> None:
        result = None
        try:
            with self._scope:
                result = await resolve(function())
        finally:  # the end of its loop cancels it too
            self.ended.set_result(result)


class HookLoops:
    """Create it on the client's trio loop."""

    def __init__(self, own: Loop | None, asyncio_loop: AbstractEventLoop | None) -> None:
        """`own` is the kind of the program's loop. A blocking program has none."""
        self._own = own
        self._asyncio_loop = asyncio_loop
        self._token = trio.lowlevel.current_trio_token()

    def decide(self, function: Callable[..., Any]) -> Decision:
        """Return a function's loop, which is the program's unless it declares another."""
        if self._own is not None and getattr(function, LOOP, None) is None:
            return Decision(self._own, _BY_PROGRAM)
        return decide_loop(function)

    def start(self, loop: Loop, function: Callable[[], object]) -> AsyncioTask | TrioTask:
        """Start a function that does not raise."""
        if loop == "trio":
            return TrioTask(function, self._token)
        return AsyncioTask(function, self._asyncio_loop)

    async def wait_unblocked(self, loop: Loop) -> None:
        await self.start(loop, lambda: None).wait()
