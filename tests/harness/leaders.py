"""Choose the leader of a real cluster, and keep it while processes stall."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Any, Final

from tests.harness.processes import RealCluster
from tests.harness.waiting import until
from tremula.errors import TremulaError

SLOW_ELECTIONS: Final = {
    "TREMULA__RAFT__ELECTION_TIMEOUT_MIN": "4s",
    "TREMULA__RAFT__ELECTION_TIMEOUT_MAX": "6s",
}


def slow_down_elections(cluster: RealCluster) -> None:
    """Give all nodes but a, including later ones, election timeouts that outlast a stall.

    Node a keeps the first election fast. It cannot replace another leader, because the others
    refuse to vote until their own timeouts have passed.
    """
    cluster.environment = {**cluster.environment, **SLOW_ELECTIONS}
    for label, node in cluster.nodes.items():
        if label != "a":
            node.environment = {**node.environment, **SLOW_ELECTIONS}


@asynccontextmanager
async def stable_leader(cluster: RealCluster) -> AsyncIterator[RealCluster]:
    """Run a cluster whose leader is b until the test changes that."""
    slow_down_elections(cluster)
    async with cluster:
        await make_leader(cluster, "b")
        await cluster.ready(*cluster.initial_members)
        async with cluster.client("b") as client:

            async def are_healthy() -> bool:
                health = await client.request("member.health")
                return all(member["state"] == "healthy" for member in health["members"])

            # A slow follower may be ready because it still follows the previous leader.
            await until(are_healthy, "all members have responded to b")
        yield cluster


async def make_leader(cluster: RealCluster, label: str) -> None:
    """Transfer leadership until the node leads. A transfer fails after one election timeout."""
    async with cluster.client(label) as client:

        async def leads() -> bool:
            with suppress(TremulaError):
                await client.request("leader.transfer", [label])
            return bool((await client.status())["role"] == "leader")

        await until(leads, f"{label} leads")


async def status_of(cluster: RealCluster, label: str) -> dict[str, Any]:
    """Return the status of a node that must respond. `cluster.status` gives up during a stall."""
    async with cluster.client(label) as client:
        return await client.status()
