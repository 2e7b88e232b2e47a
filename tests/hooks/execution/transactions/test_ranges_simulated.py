"""Ranges and collections in the hooks, jobs and steps of simulated nodes."""

import asyncio
from pathlib import Path
from typing import Any

import pytest

from tests.hooks.manual import load
from tremula import Index, UniqueViolation, current_step, hook, job, publish, workflow
from tremula.testing import Cluster, SimulatedCluster

pytestmark = pytest.mark.slow

EMAIL = [Index("email", lambda user: user["email"], unique=True)]


def test_the_hooks_of_the_guide_keep_their_limits(tmp_path: Path) -> None:
    """All events arrive at once, on three nodes."""

    async def scenario(cluster: Cluster) -> None:
        async with cluster.client() as client:
            events = [publish("guests.arrived", "blue", key=str(n)) for n in range(30)]
            events += [publish("tickets.opened", "ann", key=str(n % 4)) for n in range(12)]
            await client.batch(events)
            await cluster.settle()
            assert await client.count(prefix="rooms/blue/") == 5
            tickets = client.collection("tickets", [Index("owner", lambda each: each["owner"])])
            assert len(await tickets.lookup("owner", "ann")) == 3
            assert len([each async for each in tickets.scan()]) == 12

    SimulatedCluster(1).run(scenario, hooks=[*load("admit", tmp_path), *load("assign", tmp_path)])


def sign_up(store: Any, number: int) -> bool:
    try:
        store.collection("users", EMAIL).put(number, {"email": number % 2})
    except UniqueViolation:
        return False
    return True


@job("users")
def in_job(job: Any, number: int) -> bool:
    return sign_up(job.store, number)


@workflow("users")
async def in_step(run: Any, number: int) -> bool:
    return await run.step("sign up", lambda: sign_up(current_step().store, number))


@job("users", loop="asyncio")
async def rename(job: Any) -> list[int]:
    users = job.store.collection("users", EMAIL)
    (first,) = await users.scan("email", limit=1)
    updates = [users.update(first.id, lambda user: {"email": user["email"] + 5}) for _ in range(2)]
    await asyncio.gather(*updates)
    await users.delete((await users.lookup("email", 1))[0].id)
    return [user.value["email"] for user in await users.scan("email")]


def test_jobs_and_steps_share_a_unique_index() -> None:
    """Tasks of one attempt may also update the same record."""

    async def scenario(cluster: Cluster) -> None:
        async with cluster.client() as client:
            jobs = [await client.start_workflow(in_step, n) for n in range(3)]
            jobs += [await client.submit(in_job, n) for n in range(3, 6)]
            assert sum([await each.wait(timeout="1m") for each in jobs]) == 2
            assert await (await client.submit(rename)).wait(timeout="1m") == [10]
            assert await client.count(prefix="users#index#") == 1

    SimulatedCluster(1).run(scenario, hooks=[in_job, in_step, rename])


@hook("mixed")
async def counts_outside(context: Any) -> None:
    context.store.put("outside", await context.client.count())


@hook("mixed")
async def counts_inside(context: Any) -> None:
    await context.client.status()
    context.store.put("inside", [await context.store.count(), await context.store.get("other")])


def test_a_client_read_with_a_store_write_warns_once(caplog: pytest.LogCaptureFixture) -> None:
    """Other requests do not count, and neither do the store's own."""

    async def scenario(cluster: Cluster) -> None:
        async with cluster.client() as client:
            await client.batch([publish("mixed", "")] * 3)
            await cluster.settle()

    SimulatedCluster(1).run(scenario, hooks=[counts_outside, counts_inside])
    (warning,) = (each for each in caplog.messages if "reads keys with a client" in each)
    assert "counts_outside" in warning
