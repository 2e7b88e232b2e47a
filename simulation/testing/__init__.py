"""Test your own hooks on a simulated cluster, with pytest (docs/guides/testing-hooks.md).

    def test_each_order_is_charged_once(simulated_cluster):
        bank = Bank()

        async def scenario(cluster):
            ...

        simulated_cluster.run(scenario, hooks=[payments], outside={"charge": bank.charge})

This package is public. The rest of `simulation` is internal and may change in any release.
"""

from simulation.testing.cluster import Cluster
from simulation.testing.handlers import Attempt
from simulation.testing.simulated import SimulatedCluster

__all__ = ["Attempt", "Cluster", "SimulatedCluster"]
