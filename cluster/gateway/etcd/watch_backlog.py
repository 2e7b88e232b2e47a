"""Bound the changes that all watch streams of the process hold for their clients.

Each stream has a window, but there may be thousands of streams. When the backlog is full, a stream
drops what arrives and reads it again later. To free memory, streams whose clients have stopped
reading are closed.
"""

import asyncio
from time import monotonic
from typing import Final, Protocol

WATCH_BACKLOG_BYTES_MAX: Final = 64 * 1024 * 1024
"""Encoding and sending a message takes about three times its size."""
SMALL_BYTES: Final = 8 * 1024
"""A stream that holds nothing may always take this much, so that others cannot delay it."""
STALLED_S: Final = 5.0
CHECK_S: Final = 0.05


class Holder(Protocol):
    """A stream of watches."""

    def resume(self) -> None: ...
    def close_stalled(self) -> None: ...


class WatchBacklog:
    """The unsent changes, by stream."""

    def __init__(self) -> None:
        self._held: dict[Holder, tuple[int, float]] = {}  # bytes, and since when; oldest first
        self._paused: dict[Holder, int] = {}  # the size that each was refused
        self._total = 0
        self._is_check_due = False

    def admit(self, holder: Holder, size: int) -> bool:
        """Count changes, or return False and call `resume` when there is room for them."""
        held, since = self._held.get(holder) or (0, monotonic())
        if self._total >= WATCH_BACKLOG_BYTES_MAX and held + size > SMALL_BYTES:
            self._paused[holder] = size
            self._check_soon()
            return False
        self._held[holder] = held + size, since
        self._total += size
        return True

    def sent(self, holder: Holder, size: int) -> None:
        held, _ = self._held.pop(holder)
        self._total -= size
        if held > size:
            self._held[holder] = held - size, monotonic()

    def remove(self, holder: Holder) -> None:
        self._paused.pop(holder, None)
        self._total -= self._held.pop(holder, (0,))[0]

    def _check_soon(self) -> None:
        if self._paused and not self._is_check_due:
            self._is_check_due = True
            asyncio.get_running_loop().call_later(CHECK_S, self._check)

    def _check(self) -> None:
        """Close stalled streams while memory is short, then resume the paused ones that fit."""
        self._is_check_due, wanted = False, sum(self._paused.values())
        for holder, (_, since) in list(self._held.items()):
            if self._total + wanted > WATCH_BACKLOG_BYTES_MAX and monotonic() > since + STALLED_S:
                holder.close_stalled()
        room = WATCH_BACKLOG_BYTES_MAX - self._total
        while self._paused and room > 0:
            holder = next(iter(self._paused))
            room -= self._paused.pop(holder)
            holder.resume()
        self._check_soon()
