"""The `keep` of functions and its budget, on a real node."""

from pathlib import Path

import pytest
import trio

from tests.harness.cli_node import run_at
from tests.harness.processes import RealCluster
from tests.harness.waiting import until
from tests.tremula.workflows.workers import LONG, working
from tremula import Client, Run, workflow

pytestmark = pytest.mark.slow


@workflow("orders", keep="7d")
async def fulfil(run: Run) -> None:
    await run.step("charge", int)


async def kept_hours(client: Client) -> int:
    handle = await client.start_workflow(fulfil)
    await handle.wait(timeout=LONG)
    info = await handle.info()
    return round((info["forgotten_ms"] - info["ended_ms"]) / 3_600_000)


async def test_keep_applies_and_its_budget_survives_a_crash(tmp_path: Path) -> None:
    """A reset returns to the default budget."""
    async with RealCluster(tmp_path, "a") as cluster:
        endpoint = str(cluster.endpoint("a"))
        async with working(endpoint, fulfil) as client:

            async def is_kept() -> bool:
                return await kept_hours(client) == 7 * 24

            await until(is_kept)
        command = (endpoint, "retention", "jobs", "--json")
        before = await trio.to_thread.run_sync(run_at, *command, "--max-bytes", "2GiB")
        assert (before.json["bytes_max"], before.json["id_bytes"] > 0) == (2**31, True)
        await cluster.kill("a")
        await cluster.start("a")
        assert (await trio.to_thread.run_sync(run_at, *command)).json == before.json
        reset = await trio.to_thread.run_sync(run_at, *command, "--reset")
        assert reset.json["bytes_max"] == 2**30
