"""Raise an exception in a sync function that another thread is running."""

import signal
import threading
from collections.abc import Callable
from typing import TypeVar

T = TypeVar("T")


class Interruption:
    """Stops one call. The exception is raised at most once, and only inside `run`."""

    __slots__ = ("_error", "_is_requested", "_lock", "_thread")

    def __init__(self, error: type[BaseException]) -> None:
        self._thread: int | None = None  # the one that is in `run`
        self._error = error
        self._is_requested = False
        self._lock = threading.Lock()

    def run(self, function: Callable[[], T]) -> T:
        """Hot path."""
        try:
            self._thread = threading.get_ident()
            if self._is_requested:
                raise self._error
            return function()
        finally:
            with self._lock:
                self._thread = None
            _receive_pending_exception()

    def signal_main_thread(self, number: int) -> bool:
        """Send a signal if the call runs in the main thread, and return whether it does."""
        with self._lock:  # or the signal could cut short the thread's next call
            thread = self._thread
            if thread is None or thread != threading.main_thread().ident:
                return False
            signal.pthread_kill(thread, number)
            return True

    def request(self) -> None:
        """In a signal handler of that thread, this ends even a blocking call.

        From another thread, it takes effect between two lines of Python.
        """
        if self._is_requested:
            return
        self._is_requested = True
        if self._thread == threading.get_ident():
            raise self._error
        if self._thread is not None:
            import ctypes  # slow to import

            with self._lock:
                thread = ctypes.c_ulong(self._thread or 0)
                ctypes.pythonapi.PyThreadState_SetAsyncExc(thread, ctypes.py_object(self._error))


def _receive_pending_exception() -> None:
    """Python raises another thread's exception at the latest when it enters a function."""
