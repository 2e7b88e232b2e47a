"""Slow down the disks of a simulated cluster, and write to it."""

from collections.abc import Sequence
from random import Random

from cluster.core.machine import operations
from cluster.core.node.node import Node
from simulation.testing import Cluster

FIRST_CHECKPOINT_S = 3.0
_NOTHING = operations.pack(0, 0, "group.keepalive", [""])


def a_follower(cluster: Cluster) -> str:
    return next(name for name in cluster.names if name != cluster.leader)


def node_of(cluster: Cluster, name: str) -> Node:
    node = cluster._machine(name).node
    assert node is not None
    return node


async def slow_down(cluster: Cluster, names: Sequence[str], fsync_s: float) -> None:
    """Raise the time of an fsync in steps that are too small for a commit to hang."""
    # Until its first checkpoint, a node may sync its state on the event loop, and lose its lead.
    await cluster.sleep(max(0.0, FIRST_CHECKPOINT_S - cluster.now))
    for step_s in [each for each in (0.11, 1.2) if each < fsync_s] + [fsync_s]:
        for name in names:
            cluster.slow_disk(name, step_s + 0.001)
        node_of(cluster, names[0]).submit(_NOTHING, lambda result: None)
        await cluster.sleep(step_s + 0.2)


async def write_for(cluster: Cluster, seconds: float, via: str | None = None) -> float:
    """Put keys, and return how long the last one took."""
    until = cluster.now + seconds
    async with cluster._run.open_client(100, Random(1), first=via) as client:
        while True:
            began = cluster.now
            await client.put("k", b"v", timeout="1m")
            if cluster.now >= until:
                return cluster.now - began
            await cluster.sleep(0.5)
