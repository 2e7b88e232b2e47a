"""The signals that stop a worker: SIGTERM and SIGINT."""

from __future__ import annotations

import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import FrameType
from typing import Any

SIGNALS = (signal.SIGTERM, signal.SIGINT)
SIGNAL_POLL_S = 0.25
"""How often the waiting main thread must wake up.

Python runs signal handlers there, and does not wake it if another thread received the signal, as
may happen after SIGCONT.
"""


@contextmanager
def on_stop_signal(stop: Callable[[], object]) -> Iterator[None]:
    """Call `stop` in the main thread at the first signal, and then restore the previous handlers.

    Outside the main thread this does nothing.
    """
    before: dict[int, Any] = {}

    def restore() -> None:
        while before:
            signal.signal(*before.popitem())

    def handle(number: int, frame: FrameType | None) -> None:
        restore()
        stop()

    if threading.current_thread() is threading.main_thread():
        before |= {number: signal.signal(number, handle) for number in SIGNALS}
    try:
        yield
    finally:
        restore()
