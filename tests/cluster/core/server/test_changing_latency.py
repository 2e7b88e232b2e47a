"""A cluster that becomes slower under load still takes all the writes that it can carry."""

from collections import Counter
from collections.abc import Callable
from itertools import permutations
from random import Random

import pytest

from simulation.testing import Cluster, SimulatedCluster


def slow_disks(cluster: Cluster) -> None:
    for name in cluster.names:
        cluster.slow_disk(name, 0.1)


def slow_followers(cluster: Cluster) -> None:
    for name in cluster.names:
        if name != cluster.leader:
            cluster.slow_disk(name, 0.1)


def slow_links(cluster: Cluster) -> None:
    for sender, receiver in permutations(cluster.names, 2):
        cluster.slow_link(sender, receiver, 0.1)


@pytest.mark.slow
@pytest.mark.costly
@pytest.mark.parametrize("slow_down", [slow_disks, slow_followers, slow_links])
def test_no_write_is_refused(slow_down: Callable[[Cluster], None]) -> None:
    """The smallest window would hold only one of them."""

    async def scenario(cluster: Cluster) -> None:
        results: list[object] = []
        async with cluster._run.open_client(100, Random(1), first=cluster.leader) as client:
            for number in range(150):
                if number == 10:
                    slow_down(cluster)
                args = ["k", bytes(40_000), None, None]
                client.request_nowait("put", args, results.append, timeout_ms=3_000)
                await cluster.sleep(0.03)
            await cluster.eventually(lambda: len(results) == 150)
        assert Counter(map(type, results)) == {int: 150}

    SimulatedCluster(0).run(scenario)
