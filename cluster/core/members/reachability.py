"""Decide when the leader reports a member as unreachable, or as healthy again.

Not every lost connection is reported: a restarting node or a brief link failure recovers before an
operator could react. Pure code, no I/O.
"""

from collections.abc import Collection, Mapping
from typing import Final, NamedTuple

from hooks.replicated.reports import HEALTHY, UNREACHABLE

UNREACHABLE_AFTER_S: Final = 2.5
"""Added to the half second that detection takes. Longer than several elections or a restart."""
HEALTHY_AFTER_S: Final = 1.0
"""How long a member must stay connected, so that a flapping link does not fill the log."""


class HealthChange(NamedTuple):
    """A change in a member's health that the leader should report."""

    node: str
    state: str
    reason: str


class Reachability:
    """Tracks how long each member has been connected to this leader, or disconnected."""

    def __init__(self) -> None:
        self._since: dict[str, tuple[bool, float]] = {}

    def due(
        self,
        now: float,
        leader: str,
        connected: Mapping[str, bool],
        unhealthy: Collection[str],
    ) -> list[HealthChange]:
        """Return the changes that are not in the log yet.

        `connected` has every other member, and `unhealthy` those that the log marks as unhealthy.
        Call this often: a change that reverts between two calls is missed.
        """
        changes: list[HealthChange] = []
        if leader in unhealthy:
            changes.append(HealthChange(leader, HEALTHY, "it leads"))
        for gone in [node for node in self._since if node not in connected]:
            del self._since[gone]
        for node in sorted(connected):
            is_connected, since = self._since.get(node, (None, now))
            if is_connected is not connected[node]:
                since = now
                self._since[node] = (connected[node], now)
            if connected[node]:
                if node in unhealthy and now - since >= HEALTHY_AFTER_S:
                    changes.append(
                        HealthChange(node, HEALTHY, f"{leader} is connected to it again")
                    )
            elif node not in unhealthy and now - since >= UNREACHABLE_AFTER_S:
                changes.append(HealthChange(node, UNREACHABLE, f"{leader} has no answer from it"))
        return changes

    def forget(self) -> None:
        """Reset when the node stops leading; its observations would be stale in a later term."""
        self._since.clear()
