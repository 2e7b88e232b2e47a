"""A transaction that cannot commit harms only itself, and `doctor` names it."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest
import trio

from tremula import HookContext, Run, current_step, hook, job, publish, workflow
from tremula.client import TrioClient
from tremula.testing import Cluster, SimulatedCluster

pytestmark = pytest.mark.slow
RUN_S = 3


async def report(store: Any, is_slow: bool) -> None:
    if is_slow:
        await store.get("quiet", int)
        await store.get("busy", int)
        await trio.sleep(RUN_S)  # sleep: longer than writers can wait, in virtual time
    store.increment("slow" if is_slow else "quick")


@hook("report", start="earliest", max_attempts=1, concurrency=4, loop="trio")
async def report_hook(context: HookContext, is_slow: bool) -> None:
    await report(context.store, is_slow)


@job("reports", max_attempts=1, concurrency=4, loop="trio")
async def report_job(context: HookContext, is_slow: bool) -> None:
    await report(context.store, is_slow)


@workflow("runs", max_attempts=1, concurrency=4, loop="trio")
async def report_run(run: Run, is_slow: bool) -> None:
    async def step() -> None:
        assert current_step().attempt == 1
        await report(current_step().store, is_slow)

    await run.step("report", step, max_attempts=1)


@hook("update", start="earliest")
async def update(context: HookContext) -> None:
    context.store.put("quiet", (await context.store.get("quiet", int) or 0) + 1)


STARTS: dict[str, Any] = {
    "hook report_hook": lambda client, key, slow: client.publish("report", slow, key=key),
    "job reports/report_job": lambda client, _, slow: client.submit(report_job, slow),
    "job runs/report_run": lambda client, _, slow: client.start_workflow(report_run, slow),
}


@asynccontextmanager
async def busy_key(cluster: Cluster) -> AsyncIterator[None]:
    async def write() -> None:
        while True:
            with trio.fail_after(0.5):
                await client.increment("busy")
            await cluster.sleep(1)

    async with cluster.client() as client, trio.open_nursery() as nursery:
        nursery.start_soon(write)
        yield
        nursery.cancel_scope.cancel()


async def warnings(client: TrioClient) -> list[str]:
    found = await client.request("doctor.node")
    return [each["detail"] for each in found if each["check"] == "transactions"]


@pytest.mark.costly
@pytest.mark.parametrize("source", STARTS)
def test_stuck_transactions_hold_neither_keys_nor_slots(source: str) -> None:
    """There are more of them than slots. They commit once their key is quiet."""

    async def scenario(cluster: Cluster) -> None:
        async def reaches(key: str, count: int, within_s: float) -> None:
            deadline = trio.current_time() + within_s
            while not (entry := await client.get(key)) or int(entry.value) != count:
                assert trio.current_time() < deadline, f"{key} has not reached {count}"
                await cluster.sleep(within_s / 20)

        await cluster.settle()
        async with cluster.client() as client:
            async with busy_key(cluster):
                for number in range(5):
                    await STARTS[source](client, f"slow {number}", True)
                await cluster.sleep(RUN_S + 1)
                for number in range(50):
                    await STARTS[source](client, f"quick {number}", False)
                await reaches("quick", 50, 2 * RUN_S)
                for count in range(1, 20):
                    await client.publish("update", "")
                    await reaches("quiet", count, 1)
                    await cluster.sleep(2)
                (warning,) = await warnings(client)
                assert warning.startswith(f"{source}: ")
                assert warning.endswith("nor can 4 more")
            await reaches("slow", 5, 40)
            assert await warnings(client) == []

    SimulatedCluster(1).run(scenario, hooks=[report_hook, report_job, report_run, update], nodes=1)


def test_a_burst_of_reruns_does_not_overtake_other_keys() -> None:
    """They are not stuck yet, and only the oldest of them can win."""

    @hook("report", start="earliest", concurrency=4, loop="trio")
    async def contended(context: HookContext, is_slow: bool) -> None:
        if is_slow:
            count = await context.store.get("busy", int) or 0
            await trio.sleep(1.5)  # sleep: the function's work, in virtual time
            context.store.put("busy", count + 1)

    async def scenario(cluster: Cluster) -> None:
        await cluster.settle()
        async with cluster.client() as client:
            await client.batch([publish("report", True, key=str(n)) for n in range(12)])
            with trio.move_on_after(8) as wait:  # in virtual time; the first runs alone take 4.5 s
                await client.call("contended", False, key="other", timeout="1m")
            assert not wait.cancelled_caught

    SimulatedCluster(1).run(scenario, hooks=[contended], nodes=1)


@pytest.mark.full
def test_a_stuck_key_does_not_stop_its_partition() -> None:
    """Neither the events behind it nor the completions above it fill the partition's limits."""

    @hook("report", start="earliest", partitions=1, loop="trio")
    async def narrow(context: HookContext, is_slow: bool) -> None:
        await report(context.store, is_slow)

    async def scenario(cluster: Cluster) -> None:
        async with cluster.client() as client, busy_key(cluster):
            await client.batch([publish("report", True, key="slow")] * 200)
            for _ in range(3):
                await client.batch([publish("report", False, key=str(n)) for n in range(1_000)])
            await cluster.sleep(4 * RUN_S)
            assert int((await client.get("quick")).value) == 3_000

    SimulatedCluster(1).run(scenario, hooks=[narrow], nodes=1)
