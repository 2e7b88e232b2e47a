"""An operator who defragments one node after another, amid the other workloads and the faults.

It needs no checks of its own: the states of all nodes must stay equal, and nothing may be lost.
"""

from random import Random
from typing import Final

import trio

from simulation.node.environment import Environment
from simulation.node.workloads.clients import ClientsWorkload, LoopingClient
from tremula.client import TrioClient
from tremula.values.units import as_duration

NUMBER: Final = 1_710  # each client number identifies a simulated host


class Defrags(ClientsWorkload):
    """Runs one operator."""

    def __init__(self, world: Environment, random: Random) -> None:
        super().__init__(world, random, Defragmenting, [NUMBER])


class Defragmenting(LoopingClient[Defrags]):
    """Starts a defragmentation of the node that it is connected to."""

    async def operate(self, client: TrioClient) -> None:
        await self.call(
            "defrag", client.request("defrag.start", timeout=as_duration(self.timeout_ms()))
        )
        await trio.sleep(self.random.uniform(0.5, 3))
        self.disconnect()
