"""Decide how many bytes of a snapshot may be in flight. Pure code.

Heartbeats share the connection with the chunks, and wait behind those that the link has not
carried yet. So the window follows the measured rate of the link, and allows only a short queue.
"""

from collections import deque
from math import inf
from typing import Final, NamedTuple

WINDOW_BYTES_MAX: Final = 16 << 20
CHUNK_BYTES_MIN: Final = 32 << 10
QUEUE_S: Final = 0.02
"""The window holds the data of two round trips and this time, so that it can grow."""


class _Chunk(NamedTuple):
    end: int  # the offset after it
    wire_bytes: int  # after compression
    sent_at: float
    bytes_in_flight: int  # when it was sent, including its own


class SendWindow:
    """The unacknowledged chunks of one transfer."""

    def __init__(self, offset: int = 0) -> None:
        self.acknowledged = self.sent = offset
        self._chunks: deque[_Chunk] = deque()
        self._size = 0.0
        self._bytes_in_flight = 0  # after compression, like the size
        self._round_trip_s = inf

    @property
    def is_measured(self) -> bool:
        return self._round_trip_s < inf

    @property
    def chunk_bytes(self) -> int:
        """The largest chunk that suits the link."""
        return max(CHUNK_BYTES_MIN, int(self._size / 2))

    @property
    def has_space(self) -> bool:
        """Whether another chunk may be sent. One is always allowed."""
        is_bounded = self.sent - self.acknowledged <= WINDOW_BYTES_MAX
        return is_bounded and self._bytes_in_flight <= self._size

    def record_sent(self, now: float, size: int, wire_bytes: int) -> None:
        self.sent += size
        self._bytes_in_flight += wire_bytes
        self._chunks.append(_Chunk(self.sent, wire_bytes, now, self._bytes_in_flight))

    def record_reply(self, now: float, offset: int) -> None:
        """Record that the peer has everything before `offset`."""
        self.acknowledged, self.sent = offset, max(self.sent, offset)
        while self._chunks and self._chunks[0].end <= offset:
            chunk = self._chunks.popleft()
            self._bytes_in_flight -= chunk.wire_bytes
            took_s = max(now - chunk.sent_at, 1e-4)
            self._round_trip_s = min(self._round_trip_s, took_s)
            rate = chunk.bytes_in_flight / took_s
            self._size = rate * (2 * self._round_trip_s + QUEUE_S)
