"""A node's job handler whose queue has lost its name to a consumer group."""

import pytest

from simulation.testing import Cluster, SimulatedCluster
from tremula import JobContext, job


@job("mail")
async def greet(context: JobContext) -> str:
    return "sent"


@pytest.mark.slow
def test_the_node_waits_until_the_name_is_free() -> None:
    """It keeps serving meanwhile."""

    async def scenario(cluster: Cluster) -> None:
        async with cluster.client() as client:
            await client.request("queue.remove", ["mail"])
            await client.request("group.define", ["job.mail", "t", 1, "latest", 1])
            await cluster.sleep(15)
            await client.request("group.remove", ["job.mail"])
            await cluster.sleep(5)
            assert await (await client.submit(greet)).wait() == "sent"

    SimulatedCluster(1).run(scenario, hooks=[greet], nodes=1)
