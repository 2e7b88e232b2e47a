"""The signals that stop a worker: SIGTERM and SIGINT."""

import os
import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from types import FrameType

from tremula.runtime.tasks.signal_handlers import replace_handler, restore_handler

SIGNALS = (signal.SIGTERM, signal.SIGINT)
SIGNAL_POLL_S = 0.25
"""How often the waiting main thread must wake up.

Python runs signal handlers there, and does not wake it if another thread received the signal, as
may happen after SIGCONT.
"""
_DEFAULT_HANDLERS: dict[int, tuple[str, ...]] = {
    signal.SIGINT: ("_signal", "asyncio", "trio"),
    signal.SIGTERM: ("cluster",),
}
"""Handlers from these packages only abort the program, which a clean stop makes unnecessary."""

_stops: list[Callable[[], object]] = []  # one event loop may run several workers
_deferred: list[Callable[[], object]] = []  # calls of the program's own handlers


@contextmanager
def on_stop_signal(stop: Callable[[], object]) -> Iterator[None]:
    """Call `stop` in the main thread at the first signal, and then restore the previous handlers.

    If the program has its own handler, as a web server does, that is called when the last such
    block has ended. Outside the main thread this does nothing.
    """
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    _stops.append(stop)
    try:
        for number in SIGNALS:
            replace_handler(number, _handle)
        yield
    finally:
        if stop in _stops:  # not in a forked child
            _stops.remove(stop)
        if not _stops:
            for number in SIGNALS:
                restore_handler(number)
            while _deferred:
                _deferred.pop()()


def _handle(number: int, frame: FrameType | None) -> None:
    originals = {int(each): restore_handler(each) for each in SIGNALS}
    original = originals[number]
    function = original.func if isinstance(original, partial) else original
    package = str(getattr(function, "__module__", "")).partition(".")[0]
    if callable(original) and package not in _DEFAULT_HANDLERS[number]:
        _deferred.append(partial(original, number, frame))
    for stop in list(_stops):
        stop()


if hasattr(os, "register_at_fork"):  # Windows has no fork
    os.register_at_fork(after_in_child=_stops.clear)
    os.register_at_fork(after_in_child=_deferred.clear)
