"""A removal that a new leader rolls back gives the name back to the member's data directory."""

import pytest

from simulation.testing import Cluster, SimulatedCluster


@pytest.mark.slow
def test_a_wiped_node_that_connected_during_its_removal_is_disconnected() -> None:
    """It lacks the entries that the member has stored, so it must never vote in its place."""

    async def scenario(cluster: Cluster) -> None:
        await cluster.settle()
        await cluster.sleep(2)
        leader = cluster._machine(cluster.leader).node
        assert leader is not None
        wiped, *others = (name for name in cluster.names if name != leader.name)
        machine = cluster._machine(wiped)
        cluster.crash(wiped)
        await machine.wait_exited()
        machine.wipe()
        await cluster.eventually(lambda: not leader.transport.uid_of(wiped))
        for other in others:
            cluster.slow_link(leader.name, other, 2)
        leader.core.change_members("removed", wiped, "", "", lambda result: None)
        assert wiped not in leader.core.members.voters
        cluster.restart(wiped)
        await cluster.eventually(lambda: leader.transport.uid_of(wiped))
        # It still leads when the entries of its successor arrive.
        await cluster.eventually(lambda: wiped in leader.core.members.voters)
        cluster.heal()
        await cluster.sleep(2)
        assert not leader.transport.uid_of(wiped)
        cluster.crash(wiped)

    SimulatedCluster(0).run(scenario, nodes=5)
