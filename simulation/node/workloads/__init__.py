"""Workloads: what clients and handlers do in a run of whole nodes, and the invariants to check.

Each folder has the workloads of one subject, and `simulation/node/world.py` chooses some of them
for a run. The modules beside the folders serve all subjects.
"""

from collections.abc import Awaitable, Callable, Iterable, Sequence
from random import Random
from typing import Any

import trio

from simulation.node.environment import Environment
from simulation.node.machine import Machine
from simulation.node.models import Model
from tremula.events.event import Event
from tremula.runtime.loading.registry import Registry


class Workload:
    """The base class of workloads.

    Each has its own Random, and overrides only the steps it needs.
    """

    def __init__(self, world: Environment, random: Random) -> None:
        self.world = world
        self.random = random
        self.models: Sequence[Model] = ()  # checked against each committed operation
        self.tasks: list[Callable[[], Awaitable[None]]] = []  # started by `begin`
        self.has_certificates = False  # whether it needs each client's host to be a principal
        self.stopping = False

    def fork_random(self) -> Random:
        """Return an independent Random for a part of the workload."""
        return Random(self.random.getrandbits(64))

    def create[T](
        self, make: Callable[[Environment, int, Random, Any], T], numbers: Iterable[int]
    ) -> list[T]:
        """Create a client for each number."""
        return [make(self.world, number, self.fork_random(), self) for number in numbers]

    def register(self, machine: Machine, registry: Registry) -> None:
        """Register the workload's in-process handlers on this machine."""

    def begin(self, nursery: trio.Nursery) -> None:
        """Start the clients."""
        self.world.site.links.has_certificates |= self.has_certificates
        for task in self.tasks:
            nursery.start_soon(task)

    def stop(self) -> None:
        """Finish the work in progress and start nothing new. Called when the faults are over."""
        self.stopping = True

    def is_done(self) -> bool:
        """Return whether all work is finished and all readers have caught up.

        Polled after `stop`.
        """
        return True

    def check(self, events: Sequence[Event]) -> None:
        """Compare the observations with the whole log, and raise Violation if they differ."""
