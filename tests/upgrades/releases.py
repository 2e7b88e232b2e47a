"""Restart a real node with another release, and check which entries the cluster writes."""

from tests.harness.processes import RealCluster
from tremula import TrioClient


async def restart(cluster: RealCluster, label: str, environment: dict[str, str]) -> None:
    await cluster.stop(label)
    cluster.nodes[label].environment = environment
    await cluster.start(label)


async def uses_new_entries(client: TrioClient) -> bool:
    return bool((await client.status())["entry_version"] > 11)
