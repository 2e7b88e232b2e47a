"""Decide which status a member declares for one handler (docs/adr/0109). This does no I/O."""

from typing import Final

from pubsub.group_state.handovers import Status

STALL_MS: Final = 500
"""A member that cannot run code for this long hands over its partitions."""
BUSY_MS_MAX: Final = 4_000
"""A member that keeps recovering from stalls of up to half this time is merely busy."""
RETURN_MS_FIRST: Final = 500
"""How long a member stays aside after its first relapse. That doubles with each further one."""
RETURN_MS_MAX: Final = 60_000
CALM_MS: Final = 120_000
"""After serving for this long, a member forgets its earlier trouble."""


class Availability:
    """The recent trouble of one member."""

    def __init__(self) -> None:
        self.stalled_since_ms: int | None = None
        self._failed_after_ms = STALL_MS
        self._busy_ms = STALL_MS
        self._is_silent = False
        self._return_delay_ms = 0
        self._returns_ms: int | None = None  # set while it is not serving
        self._troubled_ms = 0

    @property
    def has_stalled(self) -> bool:
        """Whether it is stalled, or has lately been."""
        return self.stalled_since_ms is not None or self._failed_after_ms > STALL_MS

    def stalled_ms(self, now_ms: int) -> int:
        return 0 if self.stalled_since_ms is None else now_ms - self.stalled_since_ms

    def record(self, now_ms: int, *, is_stalled: bool, is_silent: bool) -> None:
        self._is_silent = is_silent
        if now_ms - self._troubled_ms >= CALM_MS and self._returns_ms is None:
            self._failed_after_ms = STALL_MS
            self._busy_ms = STALL_MS
            self._return_delay_ms = 0
        if not is_stalled:
            if self.stalled_ms(now_ms) >= STALL_MS:
                self._troubled_ms = now_ms
                self._busy_ms = min(self._failed_after_ms, BUSY_MS_MAX)  # from the second stall on
                # The function itself may stall its member. With `overlap`, it could never commit.
                self._failed_after_ms = max(self._failed_after_ms, 2 * self.stalled_ms(now_ms))
            self.stalled_since_ms = None
        elif self.stalled_since_ms is None:
            self.stalled_since_ms = now_ms

    def status(self, stored: int | None, now_ms: int, *, is_needed: bool) -> Status:
        """Return the status to declare. It `is_needed` if no other member is serving."""
        stalled_ms = self.stalled_ms(now_ms)
        if stalled_ms >= (STALL_MS if self._is_silent else self._busy_ms):
            self._returns_ms = now_ms + (self._return_delay_ms if self._is_silent else 0)
            self._troubled_ms = now_ms
            return Status.FAILED if stalled_ms >= self._failed_after_ms else Status.ASIDE
        if self._returns_ms is None:
            if stored != Status.FAILED:
                return Status.SERVING
            self._returns_ms = now_ms + self._return_delay_ms
        self._troubled_ms = now_ms
        if now_ms < self._returns_ms and not is_needed:
            return Status(stored or Status.ASIDE)
        self._returns_ms = None
        self._return_delay_ms = min(2 * self._return_delay_ms, RETURN_MS_MAX) or RETURN_MS_FIRST
        return Status.SERVING
