"""`member.health` counts only the members that were alive after the request arrived."""

import pytest

from simulation.testing import Cluster, SimulatedCluster


@pytest.mark.slow
@pytest.mark.parametrize("is_suspended", [False, True])
def test_only_a_new_response_shows_that_a_member_is_alive(is_suspended: bool) -> None:
    """On a slow link, responses keep arriving after their sender has stopped."""

    async def scenario(cluster: Cluster) -> None:
        await cluster.settle()
        slow, other = (name for name in cluster.names if name != cluster.leader)
        async with cluster.client() as client:
            await client.put("connected", "")
            if client.node == slow:
                slow, other = other, slow
            cluster.slow_link(slow, cluster.leader, "200ms")
            await cluster.sleep(1)
            if is_suspended:
                cluster.freeze(slow, 5)
            health = await client.request("member.health", [[other]])
        assert health["ok_to_stop"] is not is_suspended, health

    SimulatedCluster(0).run(scenario, nodes=3)
