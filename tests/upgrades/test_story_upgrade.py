"""Stories and the tags of runs, from release 0.8 to a confirmed upgrade."""

from pathlib import Path

import pytest
import trio

from tests.harness.cli_node import run_at
from tests.harness.previous_release import previous_release
from tests.harness.processes import RealCluster
from tests.harness.waiting import until
from tests.tremula.workflows.workers import LONG, suspended, working
from tests.upgrades.releases import restart
from tremula import Run, workflow

pytestmark = pytest.mark.slow


@workflow("orders")
async def fulfil(run: Run) -> None:
    run.add_tags("pay_1")
    await run.wait_for_signal("go")


async def test_older_runs_are_found_and_get_their_tags(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """A run continues without its tags, and its first replay after the confirmation adds them."""
    old = previous_release(tmp_path / "release", 15)
    async with RealCluster(tmp_path, "a", environment=old) as cluster:
        endpoint = str(cluster.endpoint("a"))
        async with working(endpoint, fulfil) as client:
            await suspended(await client.start_workflow(fulfil, id="old", key="ann"))
            shown = await trio.to_thread.run_sync(run_at, endpoint, "hook", "story", "old")
            assert (shown.code, "does not search runs and jobs" in shown.err) == (0, True)
        await restart(cluster, "a", {"TREMULA__CLUSTER__HOLD_ENTRY_VERSION": "15"})
        async with working(endpoint, fulfil) as client:

            async def found(key: str) -> list[str]:
                return [job["run_id"] for job in (await client.hooks.story(key))["jobs"]]

            async def is_confirmed() -> bool:
                return bool((await client.status())["entry_version"] > 15)

            await suspended(await client.start_workflow(fulfil, id="held"))
            assert [await found(key) for key in ("old", "ann", "pay_1")] == [["old"], ["old"], []]
            await client.request("upgrade.confirm")
            await until(is_confirmed)
            for run_id in ("old", "held"):
                handle = await client.find_run(fulfil, run_id)
                await handle.signal("go")
                await handle.wait(timeout=LONG)
            assert await found("pay_1") == ["held", "old"]
    assert caplog.text.count("upgrade to 0.9 is not confirmed") == 2
