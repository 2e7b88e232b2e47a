"""Jobs of release 0.5 do not get back the options that their program has removed."""

import os
import sys
from pathlib import Path

import pytest
import trio

from tests.harness.previous_release import previous_release
from tests.harness.processes import RealCluster
from tests.harness.worker_processes import SUPERVISED, WorkerProcess
from tests.upgrades import older_submitter
from tests.upgrades.older_submitter import DECLARED, WAYS
from tests.upgrades.releases import restart
from tremula import submit


@pytest.mark.slow
async def test_every_job_of_an_older_program_runs(tmp_path: Path) -> None:
    """It has submitted them, and defined schedules, before the upgrade."""
    release = previous_release(tmp_path / "release", 12)
    async with RealCluster(tmp_path, "a", environment=release) as cluster:
        command = [sys.executable, older_submitter.__file__, str(cluster.endpoint("a")), "old"]
        await trio.run_process(command, env=os.environ | release)
        await restart(cluster, "a", {})
        async with cluster.client() as client:
            by_name = await client.submit("older", "placed")
            with WorkerProcess(
                str(cluster.endpoint("a")), tmp_path, *SUPERVISED, older_submitter.__name__
            ):
                await by_name.wait(timeout="90s")
                for name in DECLARED:
                    await client.schedules.run(f"old-{name}")
                queue = client.queue("older")
                assert await queue.find(tag="declared") == [by_name.id]
                jobs = await queue.find()
                assert len(jobs) == 1 + (WAYS + 1) * len(DECLARED)
                for job_id in jobs:
                    await client.job("older", job_id).wait(timeout="90s")
            assert not await client.schedules.add(
                "old-placed", "@yearly", submit("older", "placed")
            )
            await client.schedules.run("old-placed")
            assert len(await queue.find(tag="declared")) == 2
