"""A transaction commits although others keep writing the key that it reads."""

from collections.abc import Awaitable, Callable
from typing import Any

import pytest
import trio

from tests.hooks.workers.teams import PACK, SHOP, Teams, simulated
from tremula import HookContext, Run, current_step, hook, increment, job, put, submit, workflow
from tremula.client import TrioClient
from tremula.effects import Effect
from tremula.errors import Rejected
from tremula.limits.keys import WRITE_DELAY_CONFLICTS, WRITE_DELAY_MS_MAX
from tremula.runtime.calls.outcomes import Outcome, Succeeded
from tremula.testing import Cluster, SimulatedCluster
from tremula.values.read_sets import CHECK

pytestmark = pytest.mark.slow
Action = Callable[[TrioClient], Awaitable[object]]


async def copy(store: Any) -> None:
    total = await store.get("busy", int)
    await trio.sleep(0.3)  # sleep: a slow transaction, in virtual time
    store.put("copy", total or 0)


@hook("copy", start="earliest", max_attempts=1, loop="trio")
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


@hook("add", start="earliest")
async def add_hook(context: HookContext) -> Effect:
    return increment("busy")


@job("sums")
async def add_job(context: HookContext) -> Effect:
    return increment("busy")


@job("copies")
async def add_in_same_queue(context: HookContext) -> Effect:
    return increment("busy")


@job("copies")
async def read_in_same_queue(context: HookContext) -> None:
    await context.store.get("busy", int)


@workflow("runs")
async def add_run(run: Run) -> None:
    async def step() -> None:
        current_step().store.increment("busy")

    await run.step("add", step)


STARTS: dict[str, Action] = {
    "hook": lambda client: client.publish("copy", ""),
    "job": lambda client: client.submit(copy_job),
    "step": lambda client: client.start_workflow(copy_run),
}
WRITES: dict[str, Action] = {
    "increment": lambda client: client.increment("busy"),
    "batch": lambda client: client.batch([increment("busy"), put("other", "")]),
    "hook": lambda client: client.publish("add", ""),
    "job": lambda client: client.submit(add_job),
    "same queue": lambda client: client.submit_many(
        [submit("copies", "read_in_same_queue"), submit("copies", "add_in_same_queue")]
    ),
    "step": lambda client: client.start_workflow(add_run),
}


@pytest.mark.parametrize(
    ("place", "writer"),
    [("hook", "increment"), ("job", "batch"), ("step", "increment"), ("job", "hook"),
     ("hook", "job"), ("job", "same queue"), ("step", "step")],
)  # fmt: skip
def test_a_busy_writer_does_not_starve_a_transaction(place: str, writer: str) -> None:
    """The writes do not wait for each other. None fails, and each is applied once."""

    async def scenario(cluster: Cluster) -> None:
        await cluster.settle()
        async with cluster.client() as client, cluster.client() as other:
            await STARTS[place](client)
            sent = 0
            async with trio.open_nursery() as nursery:
                while not await client.get("copy"):
                    assert sent < 60, "the transaction has not committed"
                    sent += 1
                    nursery.start_soon(WRITES[writer], other)
                    await cluster.sleep(0.1)
            await cluster.settle()
            assert sent == int((await client.get("busy")).value)

    functions = [copy_hook, copy_job, copy_run, add_hook, add_job, add_run]
    functions += add_in_same_queue, read_in_same_queue
    SimulatedCluster(1).run(scenario, hooks=functions, nodes=3 if writer == "batch" else 1)


@hook("guests.*", start="earliest", max_attempts=1, loop="trio")
async def guests(context: HookContext) -> None:
    if context.topic == "guests.count":
        context.store.put("count", await context.store.count(prefix="guests/"))
        await trio.sleep(float(context.content()))  # sleep: a slow transaction, in virtual time
    elif await context.store.get(context.key) is None:
        context.store.put(context.key, "")


@pytest.mark.parametrize(("is_plain", "run_s"), [(True, 0.5), (False, 3)])
def test_new_keys_do_not_starve_a_range(is_plain: bool, run_s: float) -> None:
    """Against transactions, even of its own handler, it may take longer than a write can wait."""

    async def scenario(cluster: Cluster) -> None:
        await cluster.settle()
        async with cluster.client() as client:
            await client.publish("guests.count", run_s)
            for number in range(20):
                key = f"guests/{number}"
                await (
                    client.put(key, "") if is_plain else client.publish("guests.new", "", key=key)
                )
                assert await seconds(client.put("hosts", "")) < 0.2
                await cluster.sleep(run_s / 3)
                if await client.get("count"):
                    return
        raise AssertionError("the transaction has not committed")

    SimulatedCluster(1).run(scenario, hooks=[guests], nodes=1)


async def seconds(request: Awaitable[object]) -> float:
    start = trio.current_time()
    await request
    return trio.current_time() - start


def stale_reads(key: str, *missing: str, reserve_ms: int = 4_000) -> Effect:
    return Effect(CHECK, ([[key, b"stale"], *([each, None] for each in missing)], reserve_ms, []))


async def lose(client: TrioClient, check: Effect) -> None:
    """Let a job conflict until its keys would delay writes."""
    await client.submit("q", "lose", b"")
    async with client.jobs("q") as jobs:
        for _ in range(WRITE_DELAY_CONFLICTS):
            with pytest.raises(Rejected, match="another writer"):
                await (await anext(jobs)).complete(effects=[check])


@simulated()
async def test_a_delay_is_bounded_and_keeps_the_order_of_a_key(teams: Teams) -> None:
    """It ends before a short timeout. Writes to other keys pass, also within a series."""
    admin, other = teams.admin, await teams.connect(await teams.token("other", "admin"))
    await lose(admin, stale_reads("busy"))
    assert 0.1 < await seconds(admin.put("busy", "", timeout="300ms")) < 0.3
    took: dict[str, float] = {}

    async def send(name: str, request: Awaitable[object]) -> None:
        took[name] = await seconds(request)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(send, "first", other.batch([put("busy", "1"), put("second", "1")]))
        await trio.sleep(0.1)  # sleep: these writes come later, in virtual time
        for key in ("busy", "second", "free"):
            nursery.start_soon(send, key, other.put(key, "2"))
    assert took.pop("free") < 0.2
    assert all(1 < each < WRITE_DELAY_MS_MAX / 1000 for each in took.values())
    assert [(await admin.get(key)).value for key in ("busy", "second")] == [b"2", b"2"]
    assert await seconds(admin.put("busy", "")) < 0.2


@simulated()
async def test_a_function_that_outlasts_the_delay_causes_none(teams: Teams) -> None:
    """The writers would wait in vain."""
    await lose(teams.admin, stale_reads("busy", reserve_ms=20_000))
    assert await seconds(teams.admin.put("busy", "")) < 0.2


@simulated()
async def test_a_job_reserves_only_keys_that_its_token_may_write(teams: Teams) -> None:
    """The node decides which those are, whatever the client has sent."""
    grants = "jobs.submit:q", "jobs.work:q", "keys.read:", "keys.write:own"
    await lose(await teams.connect(await teams.token("team", *grants)), stale_reads("own", "read"))
    assert await seconds(teams.admin.put("read", "")) < 0.2
    assert await seconds(teams.admin.put("own", "")) > 1


@simulated()
async def test_a_worker_s_hook_reserves_only_keys_that_it_may_write(teams: Teams) -> None:
    """Its checkpoints take another path than a client's requests."""

    async def handle(*_: object) -> Outcome:
        await trio.sleep(0.1)  # sleep: a slow handler, in virtual time
        return Succeeded((stale_reads("shop/own", "read"),))

    token = await teams.token("shop", *SHOP, "keys.read:read")
    worker = await teams.start(token, PACK, handle=handle)
    await teams.order()
    await teams.eventually(lambda: len(worker.revisions) > WRITE_DELAY_CONFLICTS)
    assert await seconds(teams.admin.delete("read")) < 0.2  # a change would end the reservation
    assert await seconds(teams.admin.put("shop/own", "")) > 1
