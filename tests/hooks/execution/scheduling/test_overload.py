"""Overload costs only the excess, and contention only a few runs for each commit."""

from contextlib import suppress

import pytest
import trio

from tremula import CallExpired, HookContext, hook, publish
from tremula.testing import Cluster, SimulatedCluster

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(("keys", "rate"), [(1, 15), (1_000, 40)], ids=["key", "handler"])
def test_an_overloaded_queue_keeps_serving_calls(keys: int, rate: int) -> None:
    """It can serve ten in a second. The others expire at their timeout, and change nothing."""
    served: list[int] = []

    @hook("serve", concurrency=8 if keys == 1 else 1, loop="trio")
    async def serve(context: HookContext) -> None:
        await trio.sleep(0.1)  # sleep: the function's work, in virtual time
        context.store.increment("served")

    async def scenario(cluster: Cluster) -> None:
        async def call(number: int) -> None:
            started = trio.current_time()
            with suppress(CallExpired):
                await client.call("serve", key=str(number % keys), timeout="1s")
                served.append(number // rate)
                return
            assert trio.current_time() - started > 0.95

        await cluster.settle()
        async with cluster.client() as client:
            async with trio.open_nursery() as nursery:
                for number in range(6 * rate):
                    nursery.start_soon(call, number)
                    await trio.sleep(1 / rate)  # sleep: the rate of arrivals, in virtual time
                (row,) = await client.hooks.list()
                assert [each["reason"] for each in row["long_waits"]] == ["overload"]
            assert int((await client.get("served")).value) == len(served)

    SimulatedCluster(1).run(scenario, hooks=[serve], nodes=1)
    assert min(served.count(second) for second in (3, 4, 5)) >= 8


@pytest.mark.parametrize(
    ("slots", "rate", "timeout"), [(8, 15, "500ms"), (1, 30, "160ms")], ids=["contended", "urgent"]
)
def test_overload_outlasts_a_moment_without_ready_keys(slots: int, rate: int, timeout: str) -> None:
    """The others wait in a conflict queue, or were all skipped. It can serve ten in a second."""
    served: list[int] = []

    @hook("add", concurrency=slots, loop="trio")
    async def add(context: HookContext) -> None:
        total = await context.store.get("total", int) or 0
        await trio.sleep(0.1)  # sleep: the function's work, in virtual time
        context.store.put("total", total + 1)

    async def scenario(cluster: Cluster) -> None:
        async def call(number: int) -> None:
            with suppress(CallExpired):
                await client.call("add", key=str(number), timeout=timeout)
                served.append(number // rate)

        await cluster.settle()
        async with cluster.client() as client, trio.open_nursery() as nursery:
            for number in range(3 * rate):
                nursery.start_soon(call, number)
                await trio.sleep(1 / rate)  # sleep: the rate of arrivals, in virtual time

    SimulatedCluster(1).run(scenario, hooks=[add], nodes=1)
    assert served.count(2) >= 8


@pytest.mark.parametrize("count", [100, pytest.param(1_000, marks=pytest.mark.full)])
@pytest.mark.parametrize(("keys", "run_s"), [(1_000, 0.02), (10, 0.02), (1_000, 0)])
def test_reruns_do_not_grow_with_the_backlog(count: int, keys: int, run_s: float) -> None:
    """All events update one stored key."""
    runs: list[int] = []

    @hook("add", loop="trio")
    async def add(context: HookContext) -> None:
        runs.append(context.revision)
        total = await context.store.get("total", int) or 0
        await trio.sleep(run_s)  # sleep: the function's work, in virtual time
        context.store.put("total", total + 1)

    async def scenario(cluster: Cluster) -> None:
        await cluster.settle()
        async with cluster.client() as client:
            await client.batch([publish("add", "", key=str(n % keys)) for n in range(count)])
            await cluster.settle()
            assert int((await client.get("total")).value) == count

    SimulatedCluster(1).run(scenario, hooks=[add], nodes=1)
    assert len(runs) <= 2.5 * count
