"""The simulator runs asyncio code on virtual time. This module is also the hook module."""

import asyncio
from collections import Counter
from contextlib import suppress
from typing import Any

import pytest
import trio

from simulation.testing import Cluster, SimulatedCluster
from tremula import (
    AsyncioClient,
    HookContext,
    LockLost,
    Run,
    hook,
    job,
    on_shutdown,
    on_startup,
    workflow,
)

pool: Any = None


def note(what: str) -> None:
    raise AssertionError("replaced through `outside`")


async def bank(what: str) -> None:
    raise AssertionError("replaced through `outside`")


@on_startup
async def open_pool() -> None:
    global pool
    await asyncio.sleep(0.1)
    pool = asyncio.Semaphore(2)
    note("opened")


@on_shutdown
async def close_pool() -> None:
    async with pool:
        await asyncio.sleep(0.1)
    note("closed")


async def charge(what: str) -> str:
    async with pool, asyncio.timeout(5):
        await asyncio.sleep(0.1)
        await bank(what)
    return what


async def hang(what: str) -> None:
    try:
        await asyncio.Event().wait()
    finally:
        note(what)


@hook("orders.placed", start="earliest")
async def handle(context: HookContext) -> None:
    for each in asyncio.as_completed([charge(f"{context.key}/{n}") for n in range(4)]):
        await each
    with suppress(TimeoutError):
        async with asyncio.timeout(0.1), asyncio.TaskGroup() as tasks:
            for number in range(8):
                tasks.create_task(hang(f"cancelled {number}"))
    assert isinstance(context.client, AsyncioClient)
    await context.client.put(f"done/{context.key}", await asyncio.to_thread(str, 1))


@job("orders", timeout="2s")
async def slow(context: HookContext) -> None:
    await hang("cleaned up")


@workflow("orders")
async def fulfil(run: Run) -> list[str]:
    first = await asyncio.gather(run.step("a", charge, "a"), run.step("b", charge, "b"))
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(run.sleep("rest", "2d"))
        tasks.create_task(run.step("sync", note, "sync"))
    await asyncio.sleep(0.5)
    with suppress(TimeoutError):
        async with asyncio.timeout(0.5):
            await run.sleep("cut short", "30d")
    return [*first, await run.step("c", charge, "c")]


def play(scenario: Any, seed: int = 0, crash_steps: bool = False, **options: Any) -> list[str]:
    """Run `scenario(cluster, calls)` under asyncio, and return the external calls."""
    calls: list[str] = []

    async def fake_bank(what: str) -> None:
        await asyncio.sleep(0.05)
        calls.append(what)

    async def main(cluster: Cluster) -> None:
        await scenario(cluster, calls)

    outside = {"note": calls.append, "bank": fake_bank} | options.pop("outside", {})
    simulated = SimulatedCluster(seed, crash_steps=crash_steps)
    options = {"nodes": 1, "loop": "asyncio"} | options
    simulated.run(main, hooks=[__name__], outside=outside, **options)
    return calls


@pytest.mark.slow
@pytest.mark.parametrize(("crash_steps", "loop"), [(False, "trio"), (True, "asyncio")])
def test_a_workflow_skips_time_and_survives_crashes(crash_steps: bool, loop: str) -> None:
    """It uses gather, a task group, sleep, a timeout, and a pool that each crash destroys."""

    async def scenario(cluster: Cluster, calls: list[str]) -> None:
        async with cluster.client() as client:
            run = await client.start_workflow(fulfil)
            await cluster.advance("1d")
            assert "c" not in calls
            await cluster.advance("1d")
            assert await run.wait() == ["a", "b", "c"]

    counts = Counter(play(scenario, crash_steps=crash_steps, loop=loop))
    assert {counts[name] > 1 for name in ("a", "b", "c", "sync", "opened")} == {crash_steps}


@pytest.mark.slow
@pytest.mark.costly
@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(seed, marks=pytest.mark.full) for seed in range(1, 10))]
)
def test_one_seed_gives_one_run_under_faults(seed: int) -> None:
    """This includes the order in which asyncio starts and cancels the members of a set."""

    async def scenario(cluster: Cluster, calls: list[str]) -> None:
        cluster.crash_at("bank", restart_s=0.5)
        async with cluster.client() as client:
            run = await client.start_workflow(fulfil)
            await asyncio.gather(*(client.publish("orders.placed", b"", key=k) for k in "xyz"))
            async with cluster.chaos(2):
                pass
            await cluster.settle(120)
            assert await client.count(prefix="done/") == 3
            calls.append(f"{cluster.now} {await run.timeline()}")

    assert play(scenario, seed, nodes=3) == play(scenario, seed, nodes=3)


@pytest.mark.slow
def test_a_timeout_and_a_stop_clean_up_but_a_crash_does_not() -> None:
    """A restarted node runs its start-up callback again."""

    async def scenario(cluster: Cluster, calls: list[str]) -> None:
        async with cluster.client() as client:
            await client.submit("orders", "slow", max_attempts=1)
            await cluster.eventually(lambda: cluster.dead_letters("slow"))
            cluster.stop("a")
            await cluster.eventually(lambda: not cluster.is_running("a"))
            cluster.restart("a")
            await client.submit("orders", "slow", max_attempts=1)
            await cluster.eventually(lambda: len(cluster.attempts("slow")) == 2)
            await asyncio.sleep(0.1)
            cluster.crash("a")
            await asyncio.sleep(3)

    assert play(scenario) == ["opened", "cleaned up", "closed", "opened"]


@pytest.mark.slow
def test_a_fake_pool_replaces_its_callbacks() -> None:
    """Otherwise the callback would overwrite the fake."""

    async def scenario(cluster: Cluster, calls: list[str]) -> None:
        cluster.stop("a")
        await cluster.eventually(lambda: not cluster.is_running("a"))

    assert play(scenario, outside={"pool": object()}) == []
    assert play(scenario, callbacks=False) == []
    with pytest.raises(ValueError, match="callback open_pool on node a"):
        play(scenario, outside={"note": int})


def test_an_asyncio_handler_can_call_a_trio_fake() -> None:
    """Users' tests have such fakes."""

    async def scenario(cluster: Cluster, calls: list[str]) -> None:
        async with cluster.client() as client, client.watch("done/", "earliest") as changes:
            await client.publish("orders.placed", b"", key="x")
            assert (await anext(changes)).key == "done/x"

    play(scenario, outside={"bank": lambda what: trio.sleep(0.1)})  # noqa: ASYNC105


@pytest.mark.slow
def test_asyncio_programs_hold_locks_and_work() -> None:
    """The loops are detected, and that of a frozen program stands still."""
    lost_at: list[float] = []

    async def hold(client: AsyncioClient) -> None:
        with suppress(LockLost):
            async with client.lock("report", ttl="3s"):
                await asyncio.sleep(100)
        lost_at.append(asyncio.get_running_loop().time())

    @job("numbers")
    async def double(context: Any, number: int) -> int:
        return await asyncio.sleep(1, 2 * number)

    async def scenario(cluster: Cluster) -> None:
        cluster.spawn("holder", hold)
        cluster.spawn("worker", lambda client: client.work("numbers", [double]))
        await asyncio.sleep(1)
        thaws_at = cluster.now + 8
        cluster.freeze("holder", 8)
        async with cluster.client() as client:
            assert await (await client.submit(double, 21)).wait() == 42
        assert await cluster.eventually(lambda: lost_at) >= [thaws_at]

    SimulatedCluster(0).run(scenario, nodes=1)


@pytest.mark.slow
def test_a_socket_and_an_endless_scenario_fail_the_test() -> None:
    """Both errors say what has happened."""
    with pytest.raises(NotImplementedError, match="through `outside`"):
        play(lambda *_: asyncio.open_connection("127.0.0.1", 0))
    with pytest.raises(AssertionError, match="did not finish within 2 virtual s"):
        play(lambda *_: asyncio.sleep(3), within_s=2)


@pytest.mark.slow
def test_sets_of_futures_have_the_same_order_in_every_run() -> None:
    """`asyncio.wait` returns such sets."""
    kept: list[object] = []  # so that the second run gets other addresses

    async def scenario(cluster: Cluster, calls: list[str]) -> None:
        loop = asyncio.get_running_loop()
        futures = [loop.run_in_executor(None, str, number) for number in range(20)]
        done, _ = await asyncio.wait([*futures, *map(asyncio.gather, futures)])
        kept.append(done)
        calls.extend(str(each.result()) for each in done)

    assert play(scenario) == play(scenario)
