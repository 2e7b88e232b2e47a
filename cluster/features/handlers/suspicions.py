"""Suspect the group members of a node that seems to have failed (docs/adr/0109-handovers.md).

Their partitions then move, but they keep the keys that they may have started. A member that was
suspected wrongly declares that itself.
"""

from contextlib import suppress
from typing import Final

import trio

from cluster.core.machine.machine import Machine
from cluster.core.node.node import Node
from cluster.core.node.timers import Poller
from hooks.ports import Unavailable
from pubsub.consumer_groups.handing_over import SUSPECTED_MAX, unsuspected

OPERATION: Final = "group.suspect"
SILENT_NODE_S: Final = 1.0
_CATCH_UP_POLL_S: Final = 0.1


class SilentNodes(Poller):
    """The leader suspects a node whose connection has closed, or that does not respond."""

    operation = OPERATION

    def __init__(self, node: Node) -> None:
        self._node = node

    def poll(self, machine: Machine, now: float, steady_ms: int) -> list[object]:
        core = self._node.core
        for name in core.silent_peers(SILENT_NODE_S) if core else ():
            if memberships := unsuspected(machine.connection, f"{name}/"):
                return [memberships[:SUSPECTED_MAX]]
        return []


async def suspect_previous_process(node: Node) -> None:
    """Suspect what this node has left behind, in case it was back before a leader missed it."""
    while not node.has_caught_up():  # noqa: ASYNC110
        await trio.sleep(_CATCH_UP_POLL_S)
    service = node.hooks.runtime.service
    own = [each.member for each in (service, *service.worker_services)] if service else []
    found = unsuspected(node.machine.connection, f"{node.name}/")
    left = [[group, member] for group, member in found if member not in own]
    with suppress(Unavailable):  # then their sessions expire
        for first in range(0, len(left), SUSPECTED_MAX):
            await node.client.submit(OPERATION, [left[first : first + SUSPECTED_MAX]])
