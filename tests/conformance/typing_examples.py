"""Code that `mypy --strict` must accept and, on the lines with an ignore comment, reject."""

from datetime import date
from typing import Any, assert_type

import tremula
from tremula import (
    AsyncHookContext,
    AsyncioClient,
    AsyncJobContext,
    BlockingRun,
    Client,
    Effect,
    HookContext,
    Job,
    JobContext,
    Run,
    TrioClient,
    WithEffects,
    current_step,
    hook,
    job,
    outbox,
    put,
    submit,
    workflow,
)


@job("q", timeout="1s", retry_on=[OSError])
def send(job: JobContext, day: date, key: int = 0) -> str:
    return job.idempotency_key


@job("q")
async def count(job: JobContext, text: str) -> WithEffects[int]:
    return WithEffects(1, [])


@job("q", concurrency=2, loop="trio")
def released(context: HookContext) -> bytes:
    return b""


@workflow("q")
async def flow(run: Run, day: date) -> float:
    assert_type(await run.child("a", send, day), str)
    assert_type(await run.child("a", send.using(delay="1s"), day), str)
    assert_type(await run.map("b", count, ["x"]), list[int])
    assert_type(await run.child("c", released, {"any": "payload"}), bytes)
    await run.child("d", send, "today")  # type: ignore
    await run.map("e", count, [1])  # type: ignore
    return 1.0


@workflow("q")
async def with_default(run: Run, number: int = 1) -> str:
    assert_type(await run.step("a", put, "key", "value"), None)
    assert_type(await run.step("b", lambda: [number]), list[int])
    assert_type(await run.step("c", anything), Any)
    await run.child("d", flow)  # type: ignore
    return ""


def anything() -> Any:
    return 1


@job("q")
def loose(job: Any, data: dict[str, Any]) -> Any:
    return data


@job("q")
def mark(job: JobContext, data: dict[str, Any]) -> list[Effect]:
    return []


@job("q")
async def mark_one(job: JobContext) -> Effect | None:
    return None


@job("q")
async def store(job: JobContext, data: dict[str, Any]) -> None:
    pass


@job("q")
def rows(job: JobContext, day: date) -> list[Any]:
    return []


def without_results(client: Client, leased: Job, day: date) -> None:
    assert_type(client.submit(mark, {}).wait(), None)
    assert_type(client.submit(mark_one).wait(), None)
    assert_type(client.submit(store, {}).wait(), None)
    assert_type(mark(leased, {}), list[Effect])
    assert_type(client.submit(rows, day).wait(), list[Any])
    client.submit(store, 1)  # type: ignore


def children(run: BlockingRun, day: date) -> None:
    assert_type(run.child("e", with_default), str)
    assert_type(run.child("f", with_default, 2), str)
    assert_type(run.child("g", loose, {}), Any)
    assert len(run.step("i", rows, None, day)) == 0
    run.child("h", send)  # type: ignore
    assert_type(run.child("a", send, day), str)
    assert_type(run.map("b", count, ["x"]), list[int])
    run.child("d", send, "today")  # type: ignore


def effects(day: date, leased: Job) -> None:
    assert_type(send(leased, day), str)
    submit(send, day, key=1)
    outbox.submit(None, send, day)
    outbox.submit(None, "q", "send", {}, key="a")
    submit(send)  # type: ignore
    outbox.submit(None, send, 1)  # type: ignore
    send.using(dealy="1s")  # type: ignore
    job("q", max_attempts="3")  # type: ignore


def blocking(client: Client, day: date) -> None:
    assert_type(client.submit(send.using(key="a"), day, key=1).wait(), str)
    assert_type(client.submit(count, "x").wait(timeout="1s"), int)
    assert_type(client.submit("q", "send", {}, key="a").wait(), Any)
    assert_type(client.start_workflow(flow, day).wait(), float)
    assert_type(client.start_workflow("q/flow", 1).wait(), Any)
    assert_type(client.find_run(flow, "1").wait(), float)
    client.work("q", [send, count, flow])
    client.work("q", {"send": send, "flow": flow})  # type: ignore
    client.start_workflow(flow)  # type: ignore
    client.submit(send, day, key="a")  # type: ignore
    client.start_workflow(flow, "today")  # type: ignore


async def on_asyncio(client: AsyncioClient, day: date) -> None:
    assert_type(await (await client.submit(send, day)).wait(), str)
    assert_type(await (await client.start_workflow(flow, day)).wait(), float)
    assert_type(await (await client.find_run(flow, "1")).wait(), float)
    await client.submit(send, 1)  # type: ignore
    await client.start_workflow(flow, "today")  # type: ignore


async def on_trio(client: TrioClient, day: date) -> None:
    assert_type(await (await client.submit(send, day)).wait(), str)
    assert_type(await (await client.start_workflow(flow, day)).wait(), float)
    assert_type(await (await client.find_run(flow, "1")).wait(), float)
    await client.submit(send, 1)  # type: ignore
    await client.start_workflow(flow, "today")  # type: ignore


@job("mail")
def remind(job: JobContext, day: date, times: int, note: str = "") -> bytes:
    return b""


async def children_with_several_arguments(run: Run, blocking: BlockingRun, day: date) -> None:
    assert_type(await run.child("a", remind, day, 2), bytes)
    assert_type(blocking.child("b", remind.using(key="option"), day, times=2), bytes)
    await run.child("c", remind, day, "twice")  # type: ignore
    blocking.child("d", remind, day)  # type: ignore


async def typed_reads(blocking: Client, on_asyncio: AsyncioClient, on_trio: TrioClient) -> None:
    assert_type(blocking.get("k", date), date | None)
    assert_type(await on_asyncio.get("k", list[int], level="local"), list[int] | None)
    assert_type(await on_trio.get("k", date), date | None)
    blocking.get("k", int | str)
    print(blocking.get("k").value)  # type: ignore[union-attr]
    print(on_asyncio.get("k", date).year)  # type: ignore[attr-defined]


@hook("t")
def withdraw(context: HookContext, cents: int) -> int:
    return cents


@hook("t")
async def reserve(context: HookContext, day: date) -> WithEffects[list[str]]:
    return WithEffects([], [])


@hook("t")
async def balance(context: HookContext) -> int | None:
    return None


@hook("t")
def touch(context: HookContext) -> Effect:
    return put("k", 1)


async def calls(client: Client, on_asyncio: AsyncioClient, on_trio: TrioClient) -> None:
    assert_type(client.call(withdraw, 5, key="a", timeout="1s"), int)
    assert_type(await on_asyncio.call(reserve, date.min), list[str])
    assert_type(await on_trio.call(balance), int | None)
    assert_type(client.call(touch), None)
    assert_type(client.call("withdraw", 5), Any)
    client.call(withdraw, "five")  # type: ignore[arg-type]


def sends() -> None:
    assert_type(tremula.send(withdraw, 5, key="a"), Effect)
    tremula.send(reserve, date.min, key="a", delay="1h", name="hold")
    tremula.send(touch)
    tremula.send(withdraw, "five")  # type: ignore[arg-type]
    tremula.send(withdraw)  # type: ignore[arg-type]
    tremula.send(touch, 5)  # type: ignore[arg-type]


def reads_its_store(context: HookContext) -> None:
    day = context.store.get("day", date)
    print(day.year)  # type: ignore[union-attr]
    print(day and day.yeer)  # type: ignore[attr-defined]
    assert_type(context.store.range(prefix="days/", type=list[date]), dict[str, list[date]])
    print(context.client.get("day").value)  # type: ignore[union-attr]
    context.client.gett("day")  # type: ignore[attr-defined]
    context.store.collection("days").put(1, {})


async def awaits_its_store(context: AsyncHookContext, job: AsyncJobContext) -> None:
    assert_type(await context.store.get("day", date), date | None)
    assert_type(await job.store.count(prefix=job.queue), int)
    assert_type(await current_step().async_store.get("day", date), date | None)
    assert_type(await job.client.count(), int)
    print(context.store.get("day", date).year)  # type: ignore[attr-defined]
    context.store.put("day", 1)
    context.store.collection("days").put(1, {})  # type: ignore[unused-coroutine]
    context.client.put("day", 1)  # type: ignore[unused-coroutine]


async def calls_of_runs(run: Run, blocking: BlockingRun) -> None:
    assert_type(await run.call("a", withdraw, 5, key="a", timeout="1s"), int)
    assert_type(await run.call("b", reserve, date.min), list[str])
    assert_type(await run.call("c", touch), None)
    assert_type(blocking.call("d", balance), int | None)
    await run.call("e", withdraw, "five")  # type: ignore[arg-type]
    await run.call("f", withdraw, key="a")  # type: ignore[arg-type]
    await run.call("g", touch, 5)  # type: ignore[arg-type]
    blocking.call("h", withdraw, key="a")  # type: ignore[arg-type]
    blocking.call("i", balance, 5)  # type: ignore[arg-type]


async def contexts_of_runs(run: Run, blocking: BlockingRun) -> None:
    assert_type(run.context.attempt, int)
    assert_type(await run.context.client.count(), int)
    await run.step("sync", lambda: 1 + run.context.store.get("a", int))
    assert_type(blocking.context.client.count(), int)
    print(run.context.atempt)  # type: ignore[attr-defined]
