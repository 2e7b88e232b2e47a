"""The thread of a sync step, which can be stopped."""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent.futures import Future
from contextvars import copy_context
from functools import partial
from typing import Any, TypeVar

import outcome

from tremula.lazy_imports import trio
from tremula.runtime.api.exceptions import Stopped

T = TypeVar("T")


class StepThread:
    """Runs one function in a thread that is reused, so `Stopped` must not arrive after it."""

    def __init__(self, function: Callable[[], Any]) -> None:
        self._lock = threading.Lock()
        self._thread_id: int | None = None  # while the function runs
        self._is_stopped = False
        self.ended = start_thread(partial(self._run, function))

    def stop(self) -> None:
        """Raise `Stopped` in the function, once, as soon as it executes Python code."""
        with self._lock:
            if self._thread_id is not None and not self._is_stopped:
                _raise_in(self._thread_id)
            self._is_stopped = True

    def _run(self, function: Callable[[], Any]) -> Any:
        try:
            if self._set_thread(threading.get_ident()):
                return function()
            raise Stopped
        finally:
            self._set_thread(None)
            _receive_pending_stop()

    def _set_thread(self, thread_id: int | None) -> bool:
        """Return whether the function may still run."""
        with self._lock:
            self._thread_id = thread_id
            return not self._is_stopped


def _receive_pending_stop() -> None:
    """Python raises another thread's exception at the latest when it enters a function."""


def _raise_in(thread_id: int) -> None:
    import ctypes  # slow to import

    ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(thread_id), ctypes.py_object(Stopped))


def start_thread(function: Callable[[], T]) -> Future[T]:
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

    trio.lowlevel.start_thread_soon(partial(copy_context().run, function), deliver)
    return future
