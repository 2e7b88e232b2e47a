"""The committed entries of a run, for models that need the clocks that the leader stamped."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

import msgpack

from cluster.machine.operations import REGULAR

if TYPE_CHECKING:
    from simulation.node.world import World


class Committed(NamedTuple):
    """The clocks of an entry, and its packed operations."""

    steady_ms: int
    elapsed_ms: int
    operations: bytes


def committed_entries(world: World) -> dict[int, Committed]:
    """Return the stamped entries that any node was seen to apply, by log index."""
    found = {}
    for index, (_, command) in world.observer.invariants.applied.items():
        if len(command) > 1:
            _, steady_ms, elapsed_ms, *rest = msgpack.unpackb(command[1:])
            operations = b"".join(rest[0]) if command[0] == REGULAR else b""
            found[index] = Committed(steady_ms, elapsed_ms, operations)
    return found
