"""A step knows that it may have run before. This module is also the hook module."""

import pytest
import trio

from simulation.testing import Cluster, SimulatedCluster
from tremula import Run, current_step, workflow


def note(start: tuple[str, int, bool]) -> None:
    raise AssertionError("replaced through `outside`")


def is_deployed() -> bool:
    raise AssertionError("replaced through `outside`")


async def work() -> None:
    step = current_step()
    note((step.name, step.attempt, step.may_have_run))
    step.store.put("copy", await step.async_store.get(step.name, int) or 0)
    await trio.sleep(1)
    if (step.name, step.attempt) == ("failure", 1):
        raise OSError("down")


@workflow("q", loop="trio")
async def flow(run: Run, is_restarted: bool) -> None:
    if is_restarted:
        await run.step("restarted", work)
        return
    for name in ("first", "conflict", "failure"):
        await run.step(name, work)
    await run.sleep("rest", "1s")
    await run.step("resumed", work)
    if is_deployed():
        await run.step("added", work)
        await run.sleep("added rest", "1s")
    await run.step("crash", work)
    await run.restart(True)


@pytest.mark.slow
def test_a_repeated_step_may_have_run() -> None:
    """A crash and a conflict leave `attempt` as it was. A deploy does not hide the crash."""
    starts: list[tuple[str, int, bool]] = []

    async def scenario(cluster: Cluster) -> None:
        async with cluster.client() as client:
            await client.queue("q").define(lease="3s", backoff=["1s"])
            handle = await client.start_workflow(flow, False)
            await cluster.eventually(lambda: len(starts) == 2)
            await cluster.sleep(0.2)
            await client.put("conflict", 1)
            await cluster.eventually(lambda: len(starts) == 7)
            cluster.crash(*cluster.names)
            cluster.restart(*cluster.names)
            await handle.wait(timeout="60s")

    SimulatedCluster(0).run(
        scenario,
        hooks=[__name__],
        nodes=1,
        outside={"note": starts.append, "is_deployed": lambda: len(starts) >= 7},
    )
    assert starts == [
        ("first", 1, False),
        ("conflict", 1, False), ("conflict", 1, True),
        ("failure", 1, False), ("failure", 2, True),
        ("resumed", 1, False),
        ("crash", 1, False), ("added", 1, True), ("crash", 1, True),
        ("restarted", 1, False),
    ]  # fmt: skip
