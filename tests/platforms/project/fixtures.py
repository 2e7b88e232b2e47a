"""The application's tests, with one for each fixture. test_macos.py runs them."""

import sys

import pytest
import shop

from tremula import open_client
from tremula.testing import Cluster, FakeCluster, LocalCluster, SimulatedCluster


def test_fake_cluster(fake_cluster: FakeCluster) -> None:
    """It runs a job in this process."""
    with open_client() as client:
        label = client.submit(shop.make_label, "tea")
        fake_cluster.run_jobs(shop.make_label)
        assert label.wait() == "tea"


@pytest.mark.local_cluster(hooks=[shop])
def test_local_cluster(local_cluster: LocalCluster) -> None:
    """Its node listens on the chosen ports, and starts processes for hooks and jobs."""
    client = local_cluster.client
    assert client.call(shop.deposit, 30, key="ann", timeout="90s") == 30
    assert client.submit(shop.make_label, "tea").wait(timeout="90s") == "tea"
    assert client.submit(shop.find_environment).wait(timeout="90s") == sys.prefix
    assert "Traceback" not in local_cluster.log()


@pytest.mark.simulated_cluster(nodes=1, seeds=1)
def test_simulated_cluster(simulated_cluster: SimulatedCluster) -> None:
    """It skips a day."""

    async def scenario(cluster: Cluster) -> None:
        async with cluster.client() as client:
            run = await client.start_workflow(shop.remind, "1d")
            await cluster.advance("1d")
            assert await run.wait() == "reminded"

    simulated_cluster.run(scenario, hooks=[shop])
