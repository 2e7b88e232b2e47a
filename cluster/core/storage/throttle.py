"""Slow a backup's threads down while the node applies writes, and stop them on request.

The thread works in short *steps*, and calls `rest` after each. If the applied index has recently
advanced quickly, `rest` sleeps for a multiple of the step's duration. Comparisons of the state are
paced in the same way.

The thread sleeps instead of running at a low priority: it could lose the CPU while it holds the
GIL, and the event loop would wait for it.
"""

import os
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

REST_FACTOR: Final = 6  # under load, backups work for one part in seven of the time
REST_S_MAX: Final = 1.0
BUSY_ENTRIES: Final = 5  # this many log entries within the window count as load
BUSY_WINDOW_S: Final = 0.5
BUSY_HOLD_S: Final = 1.0
WAL_BYTES_THROTTLED_MAX: Final = 256 << 20
"""The write-ahead file and the Raft log grow while a reader is open. From this size on, finishing
the read does less harm than throttling it."""


class Stopped(Exception):
    """Unwinds the thread of a backup that was stopped."""


class Throttle:
    """Paces one backup. `running` counts the backups that share the node's budget."""

    def __init__(self, applied_index: Callable[[], int], running: Callable[[], int]) -> None:
        self._applied_index = applied_index
        self._running = running
        self._stopped = threading.Event()
        self._step_began = time.monotonic()
        self._window = self._step_began, applied_index()
        self._busy_until = 0.0
        self.stop = self._stopped.set

    def begin_step(self) -> None:
        """Start timing a step. Raises Stopped."""
        if self._stopped.is_set():
            raise Stopped
        self._step_began = time.monotonic()

    def rest_while_reading(self, state_path: str | Path) -> None:
        """End a step that has read the state, and begin the next. Raises Stopped."""
        with suppress(FileNotFoundError):
            if os.stat(f"{state_path}-wal").st_size < WAL_BYTES_THROTTLED_MAX:
                self.rest()
        self.begin_step()

    def rest(self) -> None:
        """Under load, sleep in proportion to the step, including its waits for disk and CPU."""
        now, index = time.monotonic(), self._applied_index()
        began, first_index = self._window
        if is_busy := index - first_index >= BUSY_ENTRIES * max(1, (now - began) / BUSY_WINDOW_S):
            self._busy_until = now + BUSY_HOLD_S
        if is_busy or now - began > BUSY_WINDOW_S:
            self._window = now, index
        if now < self._busy_until:
            # With n backups, each works for one part in 7n of the time.
            factor = (REST_FACTOR + 1) * self._running() - 1
            self._stopped.wait(min(factor * (now - self._step_began), REST_S_MAX))
