"""The threads that run sync handlers in a handler host, and the watchdog for their timeouts.

A sync handler cannot be cancelled, so no handler ever waits for another: each one immediately gets
an idle or a new thread. A handler that exceeds its timeout is reported, so that the process can be
killed. Neither step needs the host's event loop, which an async handler may be blocking.
"""

import threading
import time
from collections.abc import Callable
from math import inf
from queue import SimpleQueue

Job = tuple[int, float, Callable[[], object]]  # identifier, timeout in seconds, function


class Threads:
    """A pool of daemon threads, which exit with the process."""

    def __init__(self, on_overdue: Callable[[int], None]) -> None:
        """`on_overdue(identifier)` is called once, from a thread, for a job that times out."""
        self._on_overdue = on_overdue
        self._jobs: SimpleQueue[Job] = SimpleQueue()
        self._lock = threading.Lock()
        self._free = 0  # idle threads that no queued job has claimed
        self._due: dict[int, float] = {}
        self._watched_until = inf
        self._earlier = threading.Event()
        self._is_watching = False

    def submit(self, identifier: int, seconds: float, function: Callable[[], object]) -> None:
        """Call `function` in a thread. Hot path."""
        self._jobs.put((identifier, seconds, function))
        with self._lock:
            if self._free:
                self._free -= 1
                return
        threading.Thread(target=self._work, name="hook-handler", daemon=True).start()
        if not self._is_watching:
            self._is_watching = True
            threading.Thread(target=self._watch, name="hook-watch", daemon=True).start()

    def end(self, identifier: int) -> bool:
        """Mark a job as finished. Return False if it was already reported as overdue."""
        return self._due.pop(identifier, None) is not None

    def _work(self) -> None:
        while True:
            identifier, seconds, function = self._jobs.get()
            due = time.monotonic() + seconds
            self._due[identifier] = due
            if due < self._watched_until:
                self._watched_until = due
                self._earlier.set()
            function()
            del function  # it may hold large objects, and the next job may be far off
            with self._lock:
                self._free += 1

    def _watch(self) -> None:
        while True:
            self._earlier.clear()
            now = time.monotonic()
            # Iterate over a copy, because other threads change the dictionary.
            overdue = [identifier for identifier, due in list(self._due.items()) if due <= now]
            for identifier in overdue:
                if self.end(identifier):
                    self._on_overdue(identifier)
            # Reset first, so that a job that starts during the scan wakes this thread.
            self._watched_until = inf
            self._watched_until = min(list(self._due.values()), default=inf)
            wait_s = self._watched_until - time.monotonic()
            self._earlier.wait(None if wait_s == inf else max(wait_s, 0))
