"""Keeps the next slots of schedules where their time zones have them now.

Governments change the rules of time zones, and machines learn of it with their updates. The leader
looks at all schedules when it begins to lead, and again every minute, a few at a time.
"""

from __future__ import annotations

from typing import Any, Final
from zoneinfo import ZoneInfo

import apsw

from hooks.schedules import firing

LOOK_EVERY_S: Final = 60.0


class Slots:
    """Of one node. Says what is to be moved; the timekeeper proposes it."""

    def __init__(self) -> None:
        self._after = ""  # the name that was looked at last
        self._next_look = 0.0

    def followed(self) -> None:
        """This node does not lead: when it does, it looks at once."""
        self._after, self._next_look = "", 0.0

    def moves(self, connection: apsw.Connection, now: float, wall_ms: int) -> list[list[Any]]:
        """The argument of `schedule.move`; mostly empty."""
        if now < self._next_look:
            return []
        if not self._after:
            ZoneInfo.clear_cache()  # the files may be newer
        found, self._after = firing.moves(connection, self._after, wall_ms)
        if not self._after:
            self._next_look = now + LOOK_EVERY_S
        return found
