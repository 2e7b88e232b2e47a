"""`after`: the effects of the handler that came first are there to be read."""

import pytest

from simulation.testing import Cluster, SimulatedCluster
from tests.hooks.execution.running import after_hooks

ORDERS = [f"order-{number}" for number in range(10)]


@pytest.mark.slow
@pytest.mark.parametrize("nodes", [1, 3])
@pytest.mark.parametrize("seed", range(3))
def test_a_handler_finds_the_effects_of_the_one_before(seed: int, nodes: int) -> None:
    """In the state of its own node, wherever the other one ran, and without waiting long."""

    async def scenario(cluster: Cluster) -> None:
        async with cluster.client() as client:
            for order in ORDERS:
                await client.publish("orders.placed", b"", key=order)
            await cluster.settle()
            found = await client.range(prefix="second/")
        assert [entry.value for entry in found.entries] == [b"found"] * len(ORDERS)

    SimulatedCluster(seed).run(scenario, hooks=[after_hooks], nodes=nodes)


@pytest.mark.slow
def test_it_works_after_the_state_file_was_replaced() -> None:
    """An erasure rewrites `state.db`, which closes the connection that the nodes began with."""

    async def scenario(cluster: Cluster) -> None:
        async with cluster.client() as client:
            await cluster.settle()
            erasure = await client.erasures.wait(await client.erasures.start(key="k"))
            assert erasure["state"] == "done"
            for order in ORDERS:
                await client.publish("orders.placed", b"", key=order)
            await cluster.settle()
            assert len((await client.range(prefix="second/")).entries) == len(ORDERS)

    SimulatedCluster(0).run(scenario, hooks=[after_hooks], nodes=3)
