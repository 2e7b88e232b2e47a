"""What clients and handlers do in a run of whole nodes, and what must be true of it.

Each module is one workload; `simulation/node/world.py` draws some of them for a run.
"""

from __future__ import annotations

from collections.abc import Sequence
from random import Random
from typing import TYPE_CHECKING

import trio

from hooks.registry import Registry
from pubsub.events import Event
from simulation.node.machine import Machine
from simulation.node.models import Model

if TYPE_CHECKING:
    from simulation.node.environment import Environment


class Workload:
    """Made with the world and a Random of its own. What one does not need it leaves out."""

    def __init__(self, world: Environment, random: Random) -> None:
        self.world = world
        self.random = random
        self.models: Sequence[Model] = ()  # checked against each committed operation

    def register(self, machine: Machine, registry: Registry) -> None:
        """Add the in-process handlers that it needs on this machine."""

    def begin(self, nursery: trio.Nursery) -> None:
        """Start its clients."""

    def stop(self) -> None:
        """The faults are over: finish what was begun, and begin nothing."""

    def is_done(self) -> bool:
        """Whether all is finished and everybody has caught up; asked now and then after `stop`."""
        return True

    def check(self, events: Sequence[Event]) -> None:
        """Hold what was seen against the whole log; raises Violation."""
