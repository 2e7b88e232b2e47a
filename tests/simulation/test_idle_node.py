"""A healthy node with job handlers."""

import pytest

from tests.cluster.workflows import prompt_flows
from tremula.testing import Cluster, SimulatedCluster


def test_its_job_loop_logs_no_warning(caplog: pytest.LogCaptureFixture) -> None:
    """The loop has no connection there, so its subscription to cancellations never starts."""

    async def scenario(cluster: Cluster) -> None:
        await cluster.sleep(10)

    SimulatedCluster(0).run(scenario, hooks=[prompt_flows.__name__], nodes=1)
    assert [each.message for each in caplog.records if each.name == "tremula.client"] == []
