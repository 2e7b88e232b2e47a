"""`chaos` with the faults that last until it ends."""

import pytest

from simulation.node.lasting_faults import LASTING_KINDS
from simulation.testing import Cluster, SimulatedCluster
from simulation.testing.run import CHAOS_KINDS


def test_no_seed_draws_a_lasting_fault_by_itself() -> None:
    """A new kind in that list would change the faults of users' seeds."""
    assert set(CHAOS_KINDS).isdisjoint(LASTING_KINDS)


@pytest.mark.slow
def test_lasting_faults_spare_a_majority_and_end_with_the_block() -> None:
    """Of many strikes, only one takes a node. The next block can take one again."""

    async def scenario(cluster: Cluster) -> None:
        for kind in reversed(LASTING_KINDS):
            async with cluster.chaos(0.5, kinds=[kind], rate=20):
                pass
        async with cluster.chaos(1, kinds=["dead_node"], rate=20), cluster.client() as client:
            await cluster.sleep(4)
            await client.put("key", b"")
            assert sum(map(cluster.is_running, cluster.names)) == 2
        await cluster.settle()
        assert all(map(cluster.is_running, cluster.names))

    SimulatedCluster(0).run(scenario, hooks=[])
