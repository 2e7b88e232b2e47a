"""The runs that jobs and steps need on a contended key, in workers and on nodes."""

from typing import Any

import pytest
import trio

from tremula import HookContext, Run, current_step, job, start_workflow, submit, workflow
from tremula.client import TrioClient
from tremula.testing import Cluster, SimulatedCluster

pytestmark = pytest.mark.slow
JOBS = 30


@pytest.mark.parametrize(
    ("kind", "workers"), [("job", 0), ("job", 2), ("range", 1), ("step", 0), ("step", 2)]
)
def test_each_needs_about_two_runs(kind: str, workers: int) -> None:
    """Commits take 50 ms, and all of them together longer than a lease."""
    runs = 0

    async def add(store: Any) -> int:
        nonlocal runs
        runs += 1
        if kind == "range":
            count: int = await store.count(prefix="seats/")
            store.put(f"seats/{count}", "")
        else:
            count = await store.get("total", int) or 0
            store.put("total", count + 1)
        return count

    @job("q", max_attempts=1, concurrency=8, loop="trio")
    async def add_job(context: HookContext) -> int:
        return await add(context.store)

    @workflow("q", max_attempts=1, concurrency=8, loop="trio")
    async def add_run(run: Run) -> int:
        async def step() -> int:
            assert current_step().attempt == 1
            return await add(current_step().store)

        return await run.step("add", step, max_attempts=1)

    functions: list[Any] = [add_job, add_run]

    async def work(client: TrioClient) -> None:
        await client.work("q", functions, concurrency=8)

    async def scenario(cluster: Cluster) -> None:
        await cluster.settle()
        async with cluster.client() as client:
            await client.queue("q").define(lease="2s")
            cluster.slow_disk("a", 0.05)
            effect = start_workflow(add_run) if kind == "step" else submit(add_job)
            jobs = await client.submit_many([effect] * JOBS)
            for number in range(workers):
                cluster.spawn(f"worker-{number}", work)
            assert sorted([await each.wait(timeout="1m") for each in jobs]) == [*range(JOBS)]

    SimulatedCluster(1).run(scenario, hooks=[] if workers else functions, nodes=1)
    assert JOBS < runs <= 2.5 * JOBS


def test_parallel_steps_of_one_run_take_turns() -> None:
    """They share their run's age and reservations."""
    seen: list[int] = []

    async def step() -> None:
        seen.append(count := await current_step().store.get("total", int) or 0)
        current_step().store.put("total", count + 1)

    @workflow("q", max_attempts=1, loop="trio")
    async def branches(run: Run) -> None:
        async with trio.open_nursery() as nursery:
            for number in range(8):
                nursery.start_soon(run.step, f"add {number}", step)

    async def scenario(cluster: Cluster) -> None:
        async with cluster.client() as client:
            await (await client.start_workflow(branches)).wait(timeout="5s")
            assert (await client.get("total")).value == b"8"

    SimulatedCluster(1).run(scenario, hooks=[branches], nodes=1)
    assert len(seen) <= 2.5 * 8


def test_settle_waits_for_a_step_behind_a_reservation() -> None:
    """Its run is suspended, but continues without any help from the test."""

    async def step() -> None:
        store = current_step().store
        store.put("total", (await store.get("total", int) or 0) + 1)

    @workflow("q", loop="trio")
    async def add(run: Run) -> None:
        await run.step("add", step)

    async def scenario(cluster: Cluster) -> None:
        await cluster.settle()
        async with cluster.client() as client:
            (older,) = await client.submit_many([submit("other", "add")])
            worker = ["job.other", "w"]
            await client.request("group.join", [*worker, 60_000])
            token, *_ = await client.request("group.fetch", [*worker, 1, 1 << 20, 0])
            unit = [older.id, [["kv.check", [[["total", b"stale"]], 5_000]]]]
            ack = [older.id, token, "ack", None]
            assert await client.request("group.settle", [*worker, [ack], [unit]])
            await client.start_workflow(add)
            await cluster.settle()
            assert await client.get("total") is not None

    SimulatedCluster(1).run(scenario, hooks=[add], nodes=1)


def test_work_before_the_read_overlaps() -> None:
    """All jobs but one lose their first run. One at a time, they would need 6 virtual seconds."""

    @job("q", max_attempts=1, concurrency=JOBS, loop="trio")
    async def add(context: HookContext) -> None:
        await trio.sleep(0.2)  # sleep: work, in virtual time
        context.store.put("total", 1 + (await context.store.get("total", int) or 0))

    async def scenario(cluster: Cluster) -> None:
        await cluster.settle()
        async with cluster.client() as client:
            await client.submit_many([submit(add)] * JOBS)
            await cluster.sleep(2)
            assert int((await client.get("total")).value) == JOBS

    SimulatedCluster(1).run(scenario, hooks=[add], nodes=1)
