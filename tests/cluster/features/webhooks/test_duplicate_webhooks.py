"""A program that creates the same webhook at every start."""

from pathlib import Path

import pytest

from tests.harness.ports import HOST, free_ports
from tests.harness.processes import RealCluster


@pytest.mark.slow
async def test_a_repeated_unnamed_webhook_is_reported(tmp_path: Path) -> None:
    """A webhook for other events is no duplicate."""
    url = f"http://{HOST}:{free_ports().client}/hook"
    async with RealCluster(tmp_path, "a") as cluster, cluster.client() as client:
        for pattern in ("orders.>", "bills.>", "orders.>"):
            await client.request("webhook.create", [{"url": url, "pattern": pattern}])
        await cluster.until_logged("a", "duplicates another")
        assert cluster.nodes["a"].log().count("duplicates another") == 1
