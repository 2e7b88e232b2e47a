"""A quick function gets prefetched jobs despite its `concurrency`, and they take no slots."""

import sys

import pytest
import trio

from simulation.testing import Cluster, SimulatedCluster
from tremula import JobContext, job, submit


@job("shared", concurrency=1, loop="trio")
async def limited(job: JobContext, seconds: float) -> None:
    await trio.sleep(seconds)


@job("shared", concurrency=3)
async def other(job: JobContext) -> None:
    pass


@pytest.mark.slow
def test_a_function_that_turns_slow_returns_its_prefetched_jobs() -> None:
    """They keep their order and their attempts."""

    async def scenario(cluster: Cluster) -> None:
        async with cluster.client() as client:
            queue = client.queue("shared")
            quick = await client.submit_many([submit(limited, 0.005)] * 100)
            await quick[-1].wait()
            slow = await client.submit_many([submit(limited, 2)] * 12)
            await (await client.submit(other)).wait()
            assert len(await queue.find(state="running")) == 12
            await cluster.sleep(1)
            assert await queue.find(state="running") == [slow[0].id]
            assert len(await queue.find(state="held")) == 11
            await slow[-1].wait(timeout="1m")
            started = [(each.revision, each.number) for each in cluster.attempts("limited")]
            assert started == [(each.id, 1) for each in (*quick, *slow)]

    SimulatedCluster(0).run(scenario, hooks=[sys.modules[__name__]], nodes=1)
