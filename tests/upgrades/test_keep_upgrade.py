"""The `keep` of functions, from release 0.8 to a confirmed upgrade."""

from pathlib import Path

import pytest
import trio

from tests.harness.cli_node import run_at
from tests.harness.previous_release import previous_release
from tests.harness.processes import RealCluster
from tests.harness.waiting import until
from tests.tremula.workflows.workers import LONG, working
from tests.upgrades.releases import restart
from tremula import Client, Run, workflow
from tremula.client.api.jobs import registration

pytestmark = pytest.mark.slow


@workflow("orders", keep="7d")
async def fulfil(run: Run) -> None:
    await run.step("charge", int)


async def kept_hours(client: Client) -> int:
    handle = await client.start_workflow(fulfil)
    await handle.wait(timeout=LONG)
    info = await handle.info()
    return round((info["forgotten_ms"] - info["ended_ms"]) / 3_600_000)


async def test_keep_applies_once_the_upgrade_is_confirmed(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Until then the worker warns. The budget survives a crash."""
    monkeypatch.setattr(registration, "RETRY_S", 0.2)
    old = previous_release(tmp_path / "release", 15)
    async with RealCluster(tmp_path, "a", environment=old) as cluster:
        endpoint = str(cluster.endpoint("a"))
        async with working(endpoint, fulfil) as client:
            assert await kept_hours(client) == 1
        await restart(cluster, "a", {"TREMULA__CLUSTER__HOLD_ENTRY_VERSION": "15"})
        async with working(endpoint, fulfil) as client:

            async def is_kept() -> bool:
                return await kept_hours(client) == 7 * 24

            assert await kept_hours(client) == 1
            await client.request("upgrade.confirm")
            await until(is_kept)
        command = (endpoint, "retention", "jobs", "--json")
        before = await trio.to_thread.run_sync(run_at, *command, "--max-bytes", "2GiB")
        assert (before.json["bytes_max"], before.json["id_bytes"] > 0) == (2**31, True)
        await cluster.kill("a")
        await cluster.start("a")
        assert (await trio.to_thread.run_sync(run_at, *command)).json == before.json
        reset = await trio.to_thread.run_sync(run_at, *command, "--reset")
        assert reset.json["bytes_max"] == 2**30
    assert caplog.text.count("kept only as in 0.8") == 2
