"""The thread of a sync step, which can be stopped."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Future
from contextvars import copy_context
from functools import partial
from typing import Any

import outcome

from tremula.lazy_imports import trio
from tremula.runtime.api.exceptions import Stopped
from tremula.runtime.calls.logs import CURRENT
from tremula.runtime.calls.middleware import close_django_connections
from tremula.runtime.tasks.interruption import Interruption
from tremula.workflows.runtimes.supervision import SupervisedChannel


class StepThread:
    """Runs one function in a thread that is reused, so `Stopped` must not arrive after it."""

    def __init__(self, function: Callable[[], Any]) -> None:
        self._interruption = Interruption(Stopped)
        self._context = CURRENT.get()
        self.ended = start_thread(partial(self._run, function))

    def _run(self, function: Callable[[], Any]) -> Any:
        try:
            return self._interruption.run(function)
        finally:
            close_django_connections()  # an idle thread would keep them, even after it has exited

    def stop(self) -> None:
        """Raise `Stopped` in the function, once, as soon as it executes Python code."""
        self._interruption.request(self._note_interruption)

    def _note_interruption(self) -> None:
        if self._context is not None and isinstance(self._context.job, SupervisedChannel):
            self._context.job.note_interruption()


def start_thread[T](function: Callable[[], T], name: str | None = None) -> Future[T]:
    """Start a function in a daemon thread, which is abandoned if the caller stops waiting."""
    future: Future[T] = Future()
    future.set_running_or_notify_cancel()

    def deliver(result: outcome.Outcome[T]) -> None:
        try:
            future.set_result(result.unwrap())
        except StopIteration as error:  # an asyncio future refuses it, and would never complete
            replacement = RuntimeError("the step raised StopIteration")
            future.set_exception(replacement.with_traceback(error.__traceback__))
        except BaseException as error:
            future.set_exception(error)

    trio.lowlevel.start_thread_soon(partial(copy_context().run, function), deliver, name)
    return future
