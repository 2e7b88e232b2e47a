"""Decide whether a series of attempts goes on, and report its successes in groups.

A series is several events of one quick hook, which the supervisor sends to this process in one
request to save round trips. They run one after another while each succeeds. A series has a budget
of time and of bytes, so that a slow attempt does not hold up the others. When that is used up, the
series is *cut*: the events that have not started go back to the supervisor.
"""

import threading
import time
from collections import deque
from typing import Final

import msgpack

from tremula.events.event import array_header
from tremula.runtime.api.earlier import SeriesState
from tremula.runtime.calls.outcomes import Succeeded, outcome_to_wire
from tremula.runtime.calls.series import SERIES_AGE_MS_MAX, SERIES_BYTES_MAX, SERIES_MS_MAX
from tremula.runtime.processes.frames import pack
from tremula.runtime.runner import protocol
from tremula.runtime.runner.channel import Channel
from tremula.runtime.runner.protocol import AttemptRequest

_CHECK_INTERVAL_S: Final = SERIES_MS_MAX / 2000


class SeriesQueue:
    """The events that follow the current attempt of a call."""

    def __init__(
        self,
        call_id: int,
        request: AttemptRequest,
        start_by: float,
        channel: Channel,
        frame_bytes_max: int,
    ) -> None:
        self.lock = threading.RLock()  # hold it from `advance` until the next attempt can be found
        self.began: float | None = None  # when the current attempt did
        self.is_open = True
        self.deliveries = request.deliveries  # of the current attempt
        self.token = request.token
        self.state = SeriesState(request.earlier)
        self._id = call_id
        self._following = deque(request.following)
        self._channel = channel
        self._start_by = min(start_by, time.monotonic() + SERIES_AGE_MS_MAX / 1000)
        self._left_s = SERIES_MS_MAX / 1000
        self._left_bytes = min(SERIES_BYTES_MAX, frame_bytes_max // 2)
        self._packer = msgpack.Packer()
        self._unsent: list[bytes] = []

    def advance(self, revision: int, success: Succeeded, took_us: int) -> bool:
        """Record a success, and make the next event the current one. Hot path.

        Return False if the series must end with that success.
        """
        self.began = None
        self._left_s -= took_us / 1e6
        if not self._following or self._left_s <= 0 or time.monotonic() >= self._start_by:
            return False
        try:
            packed = self._packer.pack(outcome_to_wire(success, took_us))
        except TypeError, ValueError, OverflowError, RecursionError:
            return False  # as the last outcome, it is reported as a failure
        self._left_bytes -= len(packed)
        if self._left_bytes < 0:
            return False
        self._unsent.append(packed)
        delivery, self.token, repeats_key, follows = self._following.popleft()
        self.state.advance(revision, success.effects, follows)
        self.deliveries = (delivery,)
        # An earlier event of this series had the same key. Report its success first, or after a
        # crash it would run again behind the newer event.
        if repeats_key:
            self.flush()
        return True

    def flush(self) -> None:
        """Send the successes, so that the supervisor knows which attempt is the current one."""
        if not self._channel.is_in_fork:
            with self.lock:
                self._channel.write(self._take_unsent())

    def cut(self) -> None:
        """Give the following events back, while the current attempt goes on."""
        with self.lock:
            if self.is_open:
                self._channel.write(self.close() + pack(protocol.CUT, self._id))

    def cut_if_slow(self) -> None:
        began = self.began
        now = time.monotonic()
        if now >= self._start_by or (began is not None and now - began >= self._left_s):
            self.cut()

    def close(self) -> bytes:
        """Start no more attempts. Return the frame that must precede the last outcome."""
        with self.lock:
            self.is_open = False
            self._following.clear()
            return self._take_unsent()

    def _take_unsent(self) -> bytes:
        """Return the frame [NEXT, id, [outcome, ...]], built from the already packed outcomes."""
        unsent, self._unsent = self._unsent, []
        if not unsent:
            return b""
        head = array_header(3), self._packer.pack(protocol.NEXT), self._packer.pack(self._id)
        return b"".join((*head, array_header(len(unsent)), *unsent))


class SeriesWatch:
    """Cuts slow series from a thread of its own, because theirs are busy."""

    def __init__(self) -> None:
        self._open: deque[SeriesQueue] = deque()
        self._has_series = threading.Event()
        self._has_thread = False

    def add(self, series: SeriesQueue) -> None:
        self._open.append(series)
        self._has_series.set()
        if not self._has_thread:
            self._has_thread = True
            threading.Thread(target=self._run, name="tremula-series", daemon=True).start()

    def _run(self) -> None:
        while self._has_series.wait():
            self._has_series.clear()
            while self._open:
                time.sleep(_CHECK_INTERVAL_S)
                for _ in range(len(self._open)):
                    series = self._open.popleft()
                    series.cut_if_slow()
                    if series.is_open:
                        self._open.append(series)
