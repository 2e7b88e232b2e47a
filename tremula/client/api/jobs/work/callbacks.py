"""Run the start-up and shut-down callbacks around `client.work`.

These are the functions with `@on_startup` and `@on_shutdown`. A program may run several workers, so
`_Workers` counts them. Callbacks may block, and are therefore called in a thread.

An async callback is awaited on the loop that the jobs use, so that they can share its connections.
`access` is None for a trio client. Otherwise `access.loop` is the program's asyncio loop, or None
in a blocking program.
"""

import inspect
import threading
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from contextvars import ContextVar, copy_context
from functools import partial
from typing import Any, Final

import trio

from tremula.client.api.jobs.work.threads import AsyncioAccess
from tremula.runtime.api.decorators import CALLBACKS, CALLED_DIRECTLY
from tremula.runtime.calls.logs import log
from tremula.runtime.loading.callbacks import Callback, Callbacks, RunCallback
from tremula.runtime.loading.decisions import choose_loop
from tremula.runtime.tasks.callables import resolve

SHUT_DOWN_S_MAX: Final = 30.0


class _Workers:
    """The first worker of a process starts it up, and the last one shuts it down."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._callbacks = Callbacks()
        self._count = 0
        self.variables: dict[ContextVar[Any], object] = {}  # that the start-up callbacks have set

    def add(self, call: RunCallback) -> None:
        with self._lock:
            self._count += 1
            before = copy_context()
            self._callbacks.start_up(call)
            for variable, value in copy_context().items():
                if variable not in before or before[variable] is not value:
                    self.variables[variable] = value
            CALLED_DIRECTLY.clear()  # one callback may call another
            if error := self._callbacks.error:
                raise error.__cause__ or error

    def remove(self, call: RunCallback) -> None:
        with self._lock:
            self._count -= 1
            if not self._count:
                self.variables.clear()
            for error in () if self._count else self._callbacks.shut_down(call):
                log.error("a shut-down callback failed", exc_info=error.__cause__)


_WORKERS: Final = _Workers()


@asynccontextmanager
async def started_up(access: AsyncioAccess | None) -> AsyncIterator[None]:
    """Run the callbacks around the block. Raises the error of a start-up callback."""
    if not CALLBACKS or CALLED_DIRECTLY:  # then the program takes care of them
        yield
        return
    call = partial(_call_back, access, trio.lowlevel.current_trio_token())
    await trio.lowlevel.checkpoint()
    try:
        await trio.to_thread.run_sync(_WORKERS.add, call, abandon_on_cancel=True)
        yield
    finally:
        with trio.move_on_after(SHUT_DOWN_S_MAX, shield=True):
            await trio.to_thread.run_sync(_WORKERS.remove, call, abandon_on_cancel=True)


def set_startup_variables() -> None:
    """Give the current context the variables that the start-up callbacks have set in theirs."""
    for variable, value in _WORKERS.variables.copy().items():
        variable.set(value)


def _call_back(
    access: AsyncioAccess | None, token: trio.lowlevel.TrioToken, function: Callback
) -> None:
    """Call it in this thread, and await it on the loop that a job like it would get."""
    returned = function()
    if not inspect.isawaitable(returned):
        return
    if access is None or (access.loop is None and choose_loop(function) == "trio"):
        trio.from_thread.run(resolve, returned, trio_token=token)
    else:
        from tremula.runtime.tasks.asyncio_thread import AsyncioTask  # slow to import

        AsyncioTask(lambda: returned, access.loop).result()
