"""Workloads expect no progress of a handler whose selector matches no member."""

from dataclasses import replace

import pytest
import trio

from simulation.node.workloads.maintenance.operator import NUMBER, Operator
from simulation.node.world import World
from tests.simulation.mutants.webhook_mutants import QUIET


@pytest.mark.slow
def test_policies_pass_after_the_last_selected_node_is_removed() -> None:
    """Only the node `b` remains, which has no labels."""
    options = replace(World(0, 2).options, **QUIET, workloads=("policies",), limits={})
    world = World(0, 2, options=options)

    async def remove() -> None:
        await trio.sleep(1)  # sleep: on the simulator's clock
        async with world.open_client(NUMBER, world.fork_random()) as client:
            await Operator(world, world.fork_random()).remove(client, "a")

    world.workloads[1].tasks.append(remove)
    world.run()
