"""The fixture runs handlers of every scope."""

import pytest

from simulation.testing import Cluster, SimulatedCluster
from tests.simulation.testing import scoped_hooks


@pytest.mark.slow
@pytest.mark.costly
@pytest.mark.parametrize("seed", range(3))
def test_a_handler_runs_where_its_scope_says(seed: int) -> None:
    """Also when the leader dies: `settle` waits for all of them, on all of their nodes."""

    async def scenario(cluster: Cluster) -> None:
        async with cluster.client() as client:
            first = await client.publish("orders.placed", b"", key="1")
            await cluster.settle()
            leader = cluster.leader
            assert leader is not None
            cluster.crash(leader)
            second = await client.publish("orders.placed", b"", key="2")
        await cluster.settle()
        for revision in (first, second):
            nodes = {
                handler: sorted(a.node for a in cluster.attempts(handler) if a.revision == revision)
                for handler in ("somewhere", "everywhere", "leading", "chosen")
            }
            assert len(nodes["somewhere"]) == 1
            assert nodes["everywhere"] == ["a", "b", "c"]
            assert len(nodes["leading"]) == 1
            assert nodes["chosen"] == ["b"]
            if revision == first:
                assert nodes["leading"] == [leader]
            else:
                assert nodes["leading"] != [leader]

    labels = {"b": {"disk": "ssd"}, "c": {"disk": "hdd"}}
    SimulatedCluster(seed).run(scenario, hooks=[scoped_hooks], labels=labels)
