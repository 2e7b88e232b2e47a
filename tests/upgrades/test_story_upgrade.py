"""A story finds the runs that release 0.8 has begun."""

from pathlib import Path

import pytest

from tests.harness.previous_release import previous_release
from tests.harness.processes import RealCluster
from tests.tremula.workflows.workers import LONG, working
from tests.upgrades.releases import begin_runs, restart
from tests.upgrades.upgraded_flows import QUEUE
from tremula import Run, workflow


@workflow(QUEUE, name="keyed")
async def tagged(run: Run) -> None:
    run.add_tags("pay_1")
    await run.wait_for_signal("go")


@pytest.mark.slow
async def test_an_older_run_is_found_and_gets_its_tags(tmp_path: Path) -> None:
    """Its first replay after the upgrade adds them."""
    old = previous_release(tmp_path / "release", 15)
    async with RealCluster(tmp_path, "a", environment=old) as cluster:
        jobs = await begin_runs(cluster, "keyed", old)
        await restart(cluster, "a", {})
        async with working(str(cluster.endpoint("a")), tagged) as client:

            async def found(key: str) -> list[str]:
                return [job["run_id"] for job in (await client.hooks.story(key))["jobs"]]

            assert [await found(key) for key in ("old", "ann", "pay_1")] == [["old"], ["old"], []]
            run = client.job(QUEUE, jobs["keyed"])
            await run.signal("go")
            await run.wait(timeout=LONG)
            assert await found("pay_1") == ["old"]
