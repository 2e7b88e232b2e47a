"""Raise an exception in a sync function that another thread is running.

This is how a timeout stops a sync hook or job. The main thread gets a signal, whose handler raises
the exception, even inside a blocking call. Any other thread gets it from
`PyThreadState_SetAsyncExc`, when it next executes Python code. While the thread is taking or
releasing a lock of the standard library, both wait and try again.
"""

import _thread
import signal
import sys
import threading
import time
import traceback
from collections.abc import Callable
from functools import cache
from types import FunctionType
from typing import Any, Final

_RETRY_S: Final = 0.002
_CLEANUP_FUNCTIONS: Final = frozenset(
    (
        *("_releaseLock", "Handler.release"),  # logging
        *("Condition.__exit__", "Condition._acquire_restore"),  # also queues
        *("Condition.notify", "Condition.notify_all"),
        *("Semaphore.__exit__", "Semaphore.release", "BoundedSemaphore.release"),
        "_AcquireFutures.__exit__",  # concurrent.futures.wait
        *("_ModuleLockManager.__exit__", "_ModuleLock.release"),  # import
    )
)
"""The lock functions that must always run: skipping one would leave other threads waiting."""
_LOCK_FUNCTIONS: Final = _CLEANUP_FUNCTIONS | {
    *("_acquireLock", "Handler.acquire"),
    *("Condition.__enter__", "Condition._is_owned", "Condition._release_save"),
    *("_AcquireFutures.__enter__", "_ModuleLockManager.__enter__", "_ModuleLock.acquire"),
}
"""The standard library's functions that take or release a lock for their caller. An exception in
one of them would leave the lock held, and every other thread that needs it would hang."""


class Interruption:
    """Stops one call. The exception is raised at most once, and only inside `run`."""

    __slots__ = ("_error", "_is_requested", "_lock", "_signal", "_thread", "_was_raised")

    def __init__(self, error: type[BaseException], signal: int | None = None) -> None:
        """The handler of `signal` must call `request`. It can end a blocking call, but only in the
        main thread."""
        self._thread: int | None = None  # the one that is in `run`
        self._error = error
        self._signal = signal
        self._is_requested = False
        self._was_raised = False
        self._lock = threading.Lock()

    def run[T](self, function: Callable[[], T]) -> T:
        """Call the function in this thread, where `request` can interrupt it. Hot path."""
        try:
            self._thread = threading.get_ident()
            if self._is_requested:
                self._was_raised = True
                raise self._error
            return function()
        finally:
            with self._lock:
                self._thread = None
            _receive_pending_exception()

    def request(self, on_interrupt: Callable[[], None] | None = None) -> None:
        """Raise the exception between two lines of Python, as soon as that is safe.

        `on_interrupt` is called before that, unless the function has ended or will never begin.
        """
        is_repeated = self._is_requested
        self._is_requested = True
        if on_interrupt is not None and self._thread is not None:
            on_interrupt()
        if self._thread == threading.get_ident():
            self._raise_in_signal_handler()
        elif not is_repeated:
            self._send()

    def _raise_in_signal_handler(self) -> None:
        if self._was_raised:
            return
        frames = traceback.walk_stack(sys._getframe())  # signal handlers can be nested
        if any(frame.f_code.co_qualname in _LOCK_FUNCTIONS for frame, _ in frames):
            return self._send_later()
        self._was_raised = True
        raise self._error

    def _send(self) -> None:
        with self._lock:  # or it could hit the thread's next call
            thread = self._thread
            if thread is None or self._was_raised:
                return
            if self._signal is not None and thread == threading.main_thread().ident:
                signal.pthread_kill(thread, self._signal)
            elif _raise_if_safe(thread, self._error):
                self._was_raised = True
            else:
                self._send_later()

    def _send_later(self) -> None:
        def send() -> None:
            time.sleep(_RETRY_S)
            self._send()

        _thread.start_new_thread(send, ())  # `threading` takes locks, which a signal handler cannot


def _raise_if_safe(thread: int, error: type[BaseException]) -> bool:
    """Raise an exception in another thread, unless that is taking or releasing a lock."""
    import ctypes  # slow to import

    factory = _with_cleanup(error)  # type: ignore[arg-type]  # mypy takes a class for unhashable
    set_exception = ctypes.pythonapi.PyThreadState_SetAsyncExc
    target, exception = ctypes.c_ulong(thread), ctypes.py_object(factory)
    # The thread must not move between the check and the exception. Python may switch threads after
    # a call, but not after the step of an iterator, so the frames come from one.
    for frames in iter(sys._current_frames, None):
        if thread in frames and frames[thread].f_code.co_qualname in _LOCK_FUNCTIONS:
            break
        set_exception(target, exception)
        return True
    return False


@cache
def _with_cleanup(error: type[BaseException]) -> type[BaseException]:
    """Return a class that raises `error`, after running a cleanup function that it would skip.

    A thread that was preempted gets the exception not where it stands, but at its next check for
    one, which may be the start of such a function. Python creates the exception in that thread and
    at that place, so only the constructor can find out.
    """
    import inspect  # slow to import

    class ErrorFactory(BaseException):
        def __new__(cls) -> Any:
            frame = sys._getframe(1)
            code = frame.f_code
            if (
                code.co_qualname in _CLEANUP_FUNCTIONS
                and frame.f_lineno == code.co_firstlineno  # nothing of it has run
                and frame.f_globals.get("__name__", "").split(".")[0] in sys.stdlib_module_names
            ):
                names, rest, _, values = inspect.getargvalues(frame)
                arguments = [*(values[name] for name in names), *(values[rest] if rest else ())]
                FunctionType(code, frame.f_globals)(*arguments)
            return error()

    return ErrorFactory


def _receive_pending_exception() -> None:
    """Python raises another thread's exception at the latest when it enters a function."""
