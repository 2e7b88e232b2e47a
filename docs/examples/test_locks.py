"""A worker that is paused loses its lock, and does not overwrite the next worker's result."""

from contextlib import suppress

import trio

from tremula import LockLost, TrioClient, put
from tremula.testing import Cluster, SimulatedCluster


async def write_report(client: TrioClient, text: str) -> None:
    with suppress(LockLost):
        async with client.lock("report", ttl="5s") as lock:
            await trio.sleep(1)  # the work
            await client.txn([lock.fence], [put("reports/latest", text)])


def test_a_paused_worker_writes_nothing(simulated_cluster: SimulatedCluster) -> None:
    async def scenario(cluster: Cluster) -> None:
        cluster.spawn("old", lambda client: write_report(client, "old"))
        await cluster.sleep(0.5)  # it holds the lock now
        cluster.freeze("old", 10)
        cluster.spawn("new", lambda client: write_report(client, "new"))
        await cluster.eventually(lambda: not cluster.is_running("old"))

        assert len(cluster.events("hooks.lock.lost")) == 1
        async with cluster.client() as client:
            assert (await client.get("reports/latest")).value == b"new"

    simulated_cluster.run(scenario)
