"""A slow transaction keeps its reservation after a single plain write."""

from typing import Any

import pytest
import trio

from tremula import HookContext, Run, current_step, hook, job, workflow
from tremula.testing import Cluster, SimulatedCluster

pytestmark = pytest.mark.slow


async def copy(store: Any) -> None:
    total = await store.get("total", int)
    await trio.sleep(3)  # sleep: longer than writers can wait, in virtual time
    store.put("copy", total or 0)


@hook("copy", max_attempts=1, loop="trio")
async def copy_hook(context: HookContext) -> None:
    await copy(context.store)


@job("copies", max_attempts=1, loop="trio")
async def copy_job(context: HookContext) -> None:
    await copy(context.store)


@workflow("runs", max_attempts=1, loop="trio")
async def copy_run(run: Run) -> None:
    async def step() -> None:
        await copy(current_step().store)

    await run.step("copy", step, max_attempts=1)


@hook("update")
async def update(context: HookContext) -> None:
    context.store.put("total", (await context.store.get("total", int) or 0) + 1)


STARTS: dict[str, Any] = {
    "hook": lambda client: client.publish("copy", ""),
    "job": lambda client: client.submit(copy_job),
    "step": lambda client: client.start_workflow(copy_run),
}


@pytest.mark.parametrize("place", STARTS)
def test_one_plain_write_costs_one_run(place: str) -> None:
    """The first run loses to a hook, and the second to the write, which does not wait."""

    async def scenario(cluster: Cluster) -> None:
        await cluster.settle()
        async with cluster.client() as client:
            await STARTS[place](client)
            for tick in range(5):
                await cluster.sleep(0.9)
                await client.publish("update", "")
                if tick == 2:
                    with trio.fail_after(0.2):
                        await client.put("total", 100)
                await cluster.sleep(1)
            assert await client.get("copy")

    SimulatedCluster(1).run(scenario, hooks=[copy_hook, copy_job, copy_run, update], nodes=1)
