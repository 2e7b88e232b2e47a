"""Advance the stored positions of the handlers that get no events.

A partition's *floor* is the revision up to which all of its events are completed. Retention waits
for it, so it must also move past events that do not match the handler. One operation does that for
many idle handlers, instead of a checkpoint for each.
"""

from contextlib import suppress

import trio

from hooks.execution.reading.reader import EventReader
from hooks.limits import HookLimits
from hooks.ports import ClusterPort, Unavailable
from pubsub.consumer_groups import idle_floors
from tremula.limits.events import ADVANCED_GROUPS_MAX


async def advance_idle_floors(
    port: ClusterPort, reader: EventReader, member: str, limits: HookLimits
) -> None:
    """Move the floors of a member's idle handlers to the reader's position, until cancelled."""
    while True:
        await trio.sleep(limits.floor_checkpoint_ms / 1000)
        revision, idle = reader.idle_readers(member)
        while idle:
            lagging = idle_floors.behind(port.connection, revision, idle[:ADVANCED_GROUPS_MAX])
            idle = idle[ADVANCED_GROUPS_MAX:]
            if lagging:
                with suppress(Unavailable):  # the next round tries again
                    await port.submit(idle_floors.OPERATION, [revision, lagging])
