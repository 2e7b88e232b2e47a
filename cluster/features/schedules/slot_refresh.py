"""Keep the next slot of each schedule consistent with the current time zone data.

Governments change time zone rules, and machines receive the changes through updates. The leader
checks all schedules, a page at a time, when it is elected and then every minute.
"""

from typing import Final

from cluster.core.machine.machine import Machine
from cluster.core.node.timers import Poller
from hooks import zone_data
from hooks.schedules import firing

CHECK_EVERY_S: Final = 60.0


class SlotRefresh(Poller):
    """Finds the slots that need to move."""

    operation = "schedule.move"

    def __init__(self) -> None:
        self._after = ""  # the last schedule name checked
        self._next_check = 0.0

    @property
    def is_busy(self) -> bool:
        """Whether the current check has more pages."""
        return bool(self._after)

    def reset(self) -> None:
        """Reset while this node is not the leader, so that it checks as soon as it is elected."""
        self._after, self._next_check = "", 0.0

    def poll(self, machine: Machine, now: float, steady_ms: int) -> list[object]:
        """Check the next page if that is due."""
        if now < self._next_check:
            return []
        if not self._after:
            zone_data.reload()  # the time zone files may have been updated
        wall_ms = machine.to_wall_ms(steady_ms)
        found, self._after = firing.moves(machine.connection, self._after, wall_ms)
        if not self._after:
            self._next_check = now + CHECK_EVERY_S
        return [found] if found else []
