"""When members change their addresses, the others find them without an operator."""

from pathlib import Path

import pytest

from tests.harness.ports import HOST, free_ports
from tests.harness.processes import RealCluster
from tests.harness.waiting import until


def move(cluster: RealCluster, *labels: str) -> None:
    """Give each node a new peer port for its next start."""
    for label in labels:
        node = cluster.nodes[label]
        node.ports = node.ports._replace(peer=free_ports().peer)


async def all_follow(cluster: RealCluster) -> None:
    """Wait until the membership has the current address of every node."""
    expected = {name: f"{HOST}:{node.ports.peer}" for name, node in cluster.nodes.items()}

    async def ask() -> bool:
        async with cluster.client() as client:
            return {row[0]: row[2] for row in await client.members()} == expected

    await until(ask, f"the members are {expected}")


@pytest.mark.slow
@pytest.mark.parametrize("tls", [False, True], ids=["plain", "tls"])
async def test_members_that_move_are_followed(tmp_path: Path, tls: bool) -> None:
    """One node, and then two at once, restart at new addresses that no other node's file lists."""
    async with RealCluster(tmp_path, tls=tls) as cluster, cluster.client() as client:
        for moving in (["c"], ["a", "b"]):
            await cluster.kill(*moving)
            move(cluster, *moving)
            await cluster.start(*moving)
            assert await client.put("moved", ",".join(moving).encode()) > 0
            await all_follow(cluster)
        await cluster.until_converged()
        doctor = await cluster.cli("doctor", "--json")
        assert f"c: a is at {HOST}:{cluster.nodes['a'].ports.peer}" in doctor.stdout


@pytest.mark.slow
async def test_a_cluster_moves_as_a_whole(tmp_path: Path) -> None:
    """It is enough to put the new addresses in the configuration files."""
    async with RealCluster(tmp_path) as cluster, cluster.client() as client:
        await client.put("before", b"1")
        await cluster.kill("a", "b", "c")
        move(cluster, "a", "b", "c")
        peers = {name: node.ports.peer for name, node in cluster.nodes.items()}
        for node in cluster.nodes.values():
            node.peers = peers
        await cluster.start("a", "b", "c")
        assert await client.get("before") is not None
        await all_follow(cluster)
