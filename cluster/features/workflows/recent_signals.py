"""The signals that this node has lately applied. The map needs them, and they are not events."""

from collections import deque
from typing import NamedTuple

from tremula.limits.events import MAP_EVENTS_MAX


class RecentSignal(NamedTuple):
    """A signal without its value."""

    queue: str
    workflow: str
    name: str
    source: str | None
    causation_id: int | str | None
    revision: int  # of the newest event at that time
    wall_ms: int


class RecentSignals(deque[RecentSignal]):
    """Oldest first. It is not state."""

    def __init__(self) -> None:
        super().__init__(maxlen=MAP_EVENTS_MAX)

    def drop_newest(self) -> None:
        if self:  # a transaction may have had more signals than fit
            self.pop()
