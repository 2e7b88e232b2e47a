"""A month of finished runs, as clients of a simulated cluster see it."""

import os
from typing import Any
from unittest import mock

import pytest

from simulation.testing import Cluster, SimulatedCluster
from tremula import GiveUp, JobContext, JobFailed, Rejected, Run, job, publish, workflow

pytestmark = pytest.mark.slow


@workflow("orders", on="orders.placed")
async def fulfil(run: Run, item: str) -> str:
    await run.step("charge", publish, "orders.charged", item)
    run.add_tags(f"pay-{run.id}")
    await run.sleep("ship", "1d")
    return item


@workflow("orders", keep="3d")
async def brief(run: Run) -> None:
    pass


@job("mail")
async def greet(context: JobContext) -> str:
    return "sent"


@workflow("orders")
async def daily(run: Run, restarts: int) -> None:
    if restarts:
        await run.restart(restarts - 1)


@job("bank")
async def pay(context: JobContext) -> str:
    if await context.client.get("bank/open") is None:
        raise GiveUp("closed")
    return "paid"


@workflow("orders")
async def parent(run: Run) -> Any:
    return await run.child("pay", pay)


def simulate(scenario: Any, **variables: str) -> None:
    with mock.patch.dict(os.environ, variables):
        SimulatedCluster(1).run(scenario, hooks=[fulfil, brief, greet, daily, parent, pay], nodes=1)


def test_a_late_event_charges_no_order_again() -> None:
    """Not even after its run was trimmed. After 30 days its id is free."""

    async def scenario(cluster: Cluster) -> None:
        async with cluster.client() as client:

            async def charges_after(wait: str) -> int:
                await cluster.advance(wait)
                await client.publish("orders.placed", '"book"', key="42")
                await cluster.settle()
                return len(cluster.events("orders.charged"))

            assert [await charges_after(wait) for wait in ("1s", "26h", "7d")] == [1, 1, 1]
            run = await client.find_run(fulfil, "42")
            assert await run.wait() == "book"
            await client.request("job.set_budget", [0])
            assert await charges_after("1m") == 1
            with pytest.raises(Rejected, match="its result was deleted"):
                await run.wait()
            with pytest.raises(Rejected, match="the status of run"):
                await run.status()
            shown = await run.timeline()
            assert (shown["is_trimmed"], shown["entries"], shown["ignored_starts"]) == (True, [], 3)
            (found,) = (await client.hooks.story("pay-42"))["jobs"]
            assert (found["kind"], found["run_id"], found["state"]) == ("run", "42", "completed")
            assert await charges_after("24d") == 2

    simulate(scenario)


@pytest.mark.parametrize(
    ("variables", "job_hours"),
    [({}, 24), ({"TREMULA_KEEP_JOBS": "2h"}, 2)],
)
def test_the_function_or_else_the_project_decides(
    variables: dict[str, str], job_hours: int
) -> None:
    """The error for a missing run names its `keep`."""

    async def scenario(cluster: Cluster) -> None:
        async with cluster.client() as client:
            for handle, hours in (
                (await client.submit(greet), job_hours),
                (await client.start_workflow(brief, id="1"), 72),
            ):
                await handle.wait()
                info = await handle.info()
                assert (info["forgotten_ms"] - info["ended_ms"]) / 3_600_000 == pytest.approx(hours)
            await cluster.advance("73h")
            with pytest.raises(Rejected, match="kept for 3d"):
                await client.find_run(brief, "1")

    simulate(scenario, **variables)


def test_an_explicit_unique_outlasts_a_restart() -> None:
    """Although it equals the default that clients send."""

    async def scenario(cluster: Cluster) -> None:
        async with cluster.client() as client:
            for _ in range(2):
                run = await client.start_workflow(daily, 1, id="report", unique="1d")
                assert run.is_new
                await cluster.advance("26h")

    simulate(scenario)


def test_a_retried_parent_gets_the_result_of_its_trimmed_child() -> None:
    """An operator has retried the child first."""

    async def scenario(cluster: Cluster) -> None:
        async with cluster.client() as client:
            run = await client.start_workflow(parent)
            with pytest.raises(JobFailed):
                await run.wait()
            await client.put("bank/open", "yes")
            (dead,) = await client.queue("bank").list()
            child = client.job("bank", dead["id"])
            await child.retry()
            await child.wait()
            budget = await client.request("job.budget")
            await client.request("job.set_budget", [budget["id_bytes"]])
            await cluster.advance("3h")
            assert (await child.info())["is_trimmed"]
            await run.retry()
            assert await run.wait() == "paid"

    simulate(scenario)
