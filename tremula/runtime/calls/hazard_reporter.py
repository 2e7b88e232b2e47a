"""Log each hazard of a function once, and repeat its report while it keeps occurring."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from contextlib import suppress

from tremula.lazy_imports import trio
from tremula.limits.events import HAZARD_REPEAT_MS, HAZARD_TEXT_BYTES_MAX, HAZARDS_TRACKED_MAX
from tremula.values.encoding import shorten
from tremula.values.hazards import Hazard, log_hazard

OnHazard = Callable[[Hazard], None]


class HazardThrottle:
    """Limits how often the same hazard of a function is passed on. Any thread may use it."""

    def __init__(self, interval_s: float, clock: Callable[[], float] = time.monotonic) -> None:
        self._interval_s = interval_s
        self._clock = clock
        self._due_at: dict[tuple[str, str, str], float] = {}
        self._lock = threading.RLock()  # a signal handler may run users' code

    def admit(self, hazard: Hazard) -> bool:
        """Return whether to pass a hazard on now."""
        key = hazard.handler, hazard.function, hazard.kind
        now = self._clock()
        with self._lock:
            if now < self._due_at.get(key, now):
                return False
            if key not in self._due_at and len(self._due_at) >= HAZARDS_TRACKED_MAX:
                del self._due_at[next(iter(self._due_at))]
            self._due_at[key] = now + self._interval_s
        return True


class HazardLog:
    """Logs each hazard of a function once."""

    def __init__(self, write: OnHazard = log_hazard) -> None:
        self._write = write
        self._throttle = HazardThrottle(float("inf"))

    def add(self, hazard: Hazard) -> None:
        if self._throttle.admit(hazard):
            self._write(hazard)


class HazardReporter:
    """Takes a node's or a worker's hazards. Its callbacks run on the trio loop that created it."""

    def __init__(self, send: Callable[..., None], write: OnHazard = log_hazard) -> None:
        """`send` gets the handler, the function, the kind and the message, for the cluster."""
        self._send = send
        self._log = HazardLog(write)
        self._token = trio.lowlevel.current_trio_token()
        self._thread = threading.current_thread()
        clock = trio.lowlevel.current_clock().current_time
        self._throttle = HazardThrottle(HAZARD_REPEAT_MS / 1000, clock)

    def add(self, hazard: Hazard) -> None:
        """Log and send a hazard, if that is due. Any thread may call this."""
        if not self._throttle.admit(hazard):
            return
        if threading.current_thread() is self._thread:
            self._report(hazard)
        else:
            with suppress(trio.RunFinishedError):  # a thread may outlast its worker
                self._token.run_sync_soon(self._report, hazard)

    def _report(self, hazard: Hazard) -> None:
        self._log.add(hazard)
        texts = hazard.handler, hazard.function, hazard.kind, hazard.message
        self._send(*(shorten(each, HAZARD_TEXT_BYTES_MAX) for each in texts))
