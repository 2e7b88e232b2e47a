"""Workloads: what clients and handlers do in a run of whole nodes, and the invariants to check.

Each module is one workload; `simulation/node/world.py` chooses some of them for a run.
"""

from __future__ import annotations

from collections.abc import Sequence
from random import Random
from typing import TYPE_CHECKING

import trio

from hooks.registry import Registry
from simulation.node.machine import Machine
from simulation.node.models import Model
from tremula.events.event import Event

if TYPE_CHECKING:
    from simulation.node.environment import Environment


class Workload:
    """The base class of workloads.

    Each has its own Random, and overrides only the steps it needs.
    """

    def __init__(self, world: Environment, random: Random) -> None:
        self.world = world
        self.random = random
        self.models: Sequence[Model] = ()  # checked against each committed operation

    def register(self, machine: Machine, registry: Registry) -> None:
        """Register the workload's in-process handlers on this machine."""

    def begin(self, nursery: trio.Nursery) -> None:
        """Start the clients."""

    def stop(self) -> None:
        """Finish the work in progress and start nothing new. Called when the faults are over."""

    def is_done(self) -> bool:
        """Return whether all work is finished and all readers have caught up.

        Polled after `stop`.
        """
        return True

    def check(self, events: Sequence[Event]) -> None:
        """Compare the observations with the whole log, and raise Violation if they differ."""
