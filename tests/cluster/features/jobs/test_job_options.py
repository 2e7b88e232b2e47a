"""The timed options of jobs, through the client and in skipped time."""

import sys

import pytest

from simulation.testing import Cluster, SimulatedCluster
from tremula import JobFailed, Run, effects, workflow


@workflow("naps")
async def nap(run: Run) -> str:
    await run.sleep("nap", "3h")
    return "rested"


@pytest.mark.slow
def test_the_options_follow_skipped_time() -> None:
    """A run needs a token only for its start, and does not expire afterwards."""

    async def scenario(cluster: Cluster) -> None:
        async with cluster.client() as client:
            for queue in ("naps", "idle"):
                await client.queue(queue).define(keep="9d")
            runs = [
                await client.start_workflow("naps/nap", rate="1/1h", expires="90m")
                for _ in range(3)
            ]
            await client.schedules.add("tick", "2h", effects.submit("idle", "tick", expires="10m"))
            debounced = await client.submit("idle", "index", debounce="4h", debounce_max="5h")
            await cluster.advance("3h30m")
            assert [(await run.info())["state"] for run in runs[:2]] == ["completed", "scheduled"]
            assert (await client.submit("idle", "index", debounce="4h")).id == debounced.id
            await cluster.advance("1h")
            assert (await runs[1].info())["state"] == "completed"
            with pytest.raises(JobFailed, match="Expired"):
                await runs[2].wait()
            assert (await debounced.info())["state"] == "scheduled"
            await cluster.advance("31m")
            assert await client.queue("idle").find(state="ready") == [debounced.id]
            assert len(await client.queue("idle").find(error="Expired")) >= 2

    SimulatedCluster(0).run(scenario, hooks=[sys.modules[__name__]])
