"""Steps are transactions, in each kind of workflow and worker."""

import asyncio
from typing import Any

import pytest
import trio

import tremula
from tests.tremula.workflows.workers import LONG, fails, run_on_asyncio, working
from tremula import BlockingRun, GiveUp, Run, StepFailed, current_step, increment, workflow


def take(key: str) -> int:
    store = current_step().store
    left: int = store.get(key, int)
    store.put(key, left - 1)
    return left


async def take_async(key: str) -> int:
    store = current_step().store
    left: int = await store.get(key, int)
    store.put(key, left - 1)
    return left


@workflow("take")
def take_blocking(run: BlockingRun, key: str) -> list[int]:
    return [
        run.step("plain", take, key, max_attempts=1),
        run.step("in a thread", take, key, max_attempts=1, timeout=LONG),
    ]


@workflow("take")
async def take_on_trio(run: Run, key: str) -> list[int]:
    return [
        await run.step("sync", take, key, max_attempts=1),
        await run.step("async", take_async, key, max_attempts=1),
        await run.step("returned", lambda: take_async(key), max_attempts=1),
    ]


@pytest.mark.slow
async def test_concurrent_runs_take_each_item_once(endpoint: str) -> None:
    """No conflict uses an attempt."""
    async with working(endpoint, take_blocking, take_on_trio) as client:
        await client.put("items", 15)
        functions: list[Any] = [take_blocking, take_on_trio] * 3
        runs = [await client.start_workflow(each, "items") for each in functions]
        taken = [item for run in runs for item in await run.wait(timeout=LONG)]
        assert sorted(taken) == list(range(1, 16))


def test_branches_on_asyncio_conflict_with_each_other(endpoint: str) -> None:
    """The store of the run's context is that of the calling step."""

    @workflow("branches")
    async def branches(run: Run) -> list[int]:
        await run.step("fill", lambda: run.context.store.put("shared", 4))
        functions: list[Any] = [take, take_async] * 2
        steps = [run.step(f"s{n}", f, "shared", max_attempts=1) for n, f in enumerate(functions)]
        return sorted(await asyncio.gather(*steps))

    assert run_on_asyncio(endpoint, branches) == [1, 2, 3, 4]


async def test_a_conflict_repeats_the_same_attempt(endpoint: str) -> None:
    """Nothing of the first run is applied or recorded, not even its returned effects."""
    seen = []

    async def double() -> Any:
        step = current_step()
        value = await step.store.get("doubled", int)
        seen.append((value, step.attempt, step.idempotency_key))
        if value == 1:
            await client.put("doubled", 5)
        step.store.put("doubled", 2 * value)
        return increment("doublings")

    @workflow("conflict")
    async def flow(run: Run) -> None:
        await run.step("double", double, max_attempts=1)

    async with working(endpoint, flow) as client:
        await client.put("doubled", 1)
        handle = await client.start_workflow(flow)
        await handle.wait(timeout=LONG)
        assert seen == [(1, 1, seen[0][2]), (5, 1, seen[0][2])]
        entries = (await client.range(prefix="doubl")).entries
        assert [entry.value for entry in entries] == [b"10", b"1"]
        assert [entry["attempts"] for entry in (await handle.timeline())["entries"]] == [1]


@pytest.mark.parametrize("is_consistent", [False, True])
async def test_a_failure_counts_only_if_its_reads_hold(endpoint: str, is_consistent: bool) -> None:
    """A failed step writes nothing."""
    a, b, mark = (f"{is_consistent}/{name}" for name in "abm")

    async def compare() -> str:
        store = current_step().store
        first = await store.get(a, int)
        if first == 1 and not is_consistent:
            await client.batch([tremula.put(a, 2), tremula.put(b, 2)])
        if first != await store.get(b, int):
            store.put(mark, "")
            raise GiveUp("they differ")
        return "equal"

    @workflow(f"failure-{is_consistent}")
    async def flow(run: Run) -> str:
        try:
            return await run.step("compare", compare)
        except StepFailed as failure:
            return failure.error

    async with working(endpoint, flow) as client:
        await client.batch([tremula.put(a, 1), tremula.put(b, 7 if is_consistent else 1)])
        result = await (await client.start_workflow(flow)).wait(timeout=LONG)
        assert result == ("GiveUp: they differ" if is_consistent else "equal")
        assert await client.get(mark) is None


async def test_an_interrupted_step_writes_nothing(endpoint: str) -> None:
    """Its store is closed, and the next step gets a new one."""
    stores = []
    has_written = trio.Event()

    async def write() -> None:
        stores.append(current_step().store)
        stores[0].put("interrupted", 1)
        has_written.set()
        await trio.sleep_forever()

    def read() -> Any:
        with pytest.raises(RuntimeError, match="has ended"):
            stores[0].put("interrupted", 2)
        return current_step().store.get("interrupted")

    @workflow("interrupted")
    async def flow(run: Run) -> Any:
        async with trio.open_nursery() as tasks:
            tasks.start_soon(run.step, "write", write)
            await run.step("wait", has_written.wait)
            tasks.cancel_scope.cancel()
        return await run.step("read", read, max_attempts=1)

    async with working(endpoint, flow) as client:
        assert await (await client.start_workflow(flow)).wait(timeout=LONG) is None


async def test_a_veto_of_stale_writes_is_a_conflict(endpoint: str) -> None:
    """Only the refusal of a step whose reads hold counts."""

    async def withdraw() -> None:
        store = current_step().store
        balance = await store.get("guarded", int)
        if balance == 0:
            await client.put("guarded", 5)
        store.put("guarded", balance - 3)

    @workflow("vetoed")
    async def flow(run: Run) -> None:
        await run.step("first", withdraw, max_attempts=1)
        await run.step("second", withdraw, max_attempts=1)

    async with working(endpoint, flow) as client:
        await client.vetoes.set("covered", "json >= 0", keys="guarded")
        await client.put("guarded", 0)
        await fails(await client.start_workflow(flow), 'step "second" failed: effects refused')
        entries = (await client.range(prefix="guarded")).entries
        assert [entry.value for entry in entries] == [b"2"]
        assert [rule["refused"] for rule in await client.vetoes.list()] == [1]


async def test_the_workflow_function_has_no_store(endpoint: str) -> None:
    """The error names the alternative."""

    @workflow("body")
    async def flow(run: Run) -> None:
        run.context.store.put("body", 1)

    async with working(endpoint, flow) as client:
        await fails(await client.start_workflow(flow), r"use current_step\(\).store inside")


@pytest.mark.slow
async def test_steps_read_ranges_and_indexes(endpoint: str) -> None:
    """Each run takes the next number, in a sync and in an async step."""
    indexes = [tremula.Index("number", int, unique=True)]

    def append() -> None:
        numbers = current_step().store.collection("numbers", indexes)
        numbers.put(current_step().idempotency_key, len(numbers.scan("number")))

    async def append_async() -> None:
        numbers = current_step().async_store.collection("numbers", indexes)
        await numbers.put(current_step().idempotency_key, len(await numbers.scan("number")))

    @workflow("append")
    def blocking(run: BlockingRun) -> None:
        run.step("append", append)

    @workflow("append")
    async def on_trio(run: Run) -> None:
        await run.step("append", append_async)

    async with working(endpoint, blocking, on_trio) as client:
        for run in [await client.start_workflow(each) for each in [blocking, on_trio] * 2]:
            await run.wait(timeout=LONG)
        numbers = client.collection("numbers", indexes).scan("number")
        assert [each.value async for each in numbers] == [0, 1, 2, 3]
