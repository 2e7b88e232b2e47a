"""Workflows that call hooks, for simulated nodes."""

import asyncio
import copy
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import trio

from tremula import (
    AsyncHookContext,
    BlockingRun,
    CallExpired,
    CallFailed,
    Decline,
    GiveUp,
    HookContext,
    Run,
    RunCancelled,
    Snooze,
    StepFailed,
    hook,
    workflow,
)

TIMEOUT_S = 0.1


@dataclass
class Balance:
    cents: int


@hook("money.added", partitions=1)
def add(context: HookContext, cents: int) -> Balance:
    balance = (context.store.get(str(context.key), int) or 0) + cents
    if cents == 7:
        raise GiveUp("broken")
    if cents == 8:
        raise Snooze("1h")
    if balance < 0:
        raise Decline("too little", {"missing": -balance})
    context.store.put(str(context.key), balance)
    return Balance(balance)


@hook("marks.set", partitions=1, concurrency=100, loop="asyncio")
async def mark(context: AsyncHookContext, takes_s: float) -> bytes:
    await asyncio.sleep(takes_s)
    context.store.put(str(context.key), 1)
    return b"\xff"


@workflow("q")
def outcomes(run: BlockingRun) -> list[Any]:
    seen: list[Any] = [run.call("typed", add, 5, key="a").cents]
    seen.append(run.call("named", "add", 1, key="a"))
    seen.append(run.call("bytes", mark, 1, key="slow").hex())
    for cents in (-10, 7, [1], 13):
        try:
            run.call("refused", "add", cents, key="a")
        except Decline as refusal:
            seen.append([refusal.reason, copy.copy(refusal).details])
        except CallFailed as failure:
            seen.append(failure.code)
    try:
        run.call("late", mark, 2, key="late", timeout="1s")
    except CallExpired as expiry:
        seen.append(expiry.code)
    run.sleep("replay", "2s")
    return seen


@workflow("q", loop="asyncio")
async def purchase(run: Run, takes_s: float) -> None:
    await run.call("debit", add, -30, key="ann")
    try:
        await run.call("deliver", mark, takes_s, key=run.id, timeout="3s")
    except StepFailed, RunCancelled:
        await run.call("refund", add, 30, key="ann")
        raise


@workflow("q", loop="asyncio")
async def race(run: Run, given: tuple[str, float]) -> list[bool]:
    """Return whether the function had the result right after a timeout, and in a replay."""
    shape, takes_s = given
    results = []

    async def call() -> None:
        results.append(await run.call("raced", mark, takes_s, key=run.id))
        await run.sleep("after", "1h")

    with suppress(TimeoutError):
        if shape == "wait_for":
            await asyncio.wait_for(call(), TIMEOUT_S)
        async with asyncio.timeout(TIMEOUT_S):
            if shape == "gather":
                await asyncio.gather(run.sleep("beside", "1h"), call())
            await call()
    has_result = bool(results)
    first = await run.step("note", lambda: has_result)
    await run.sleep("replay", "500ms")
    return [first, has_result]


@workflow("q", loop="asyncio")
async def gathered(run: Run, given: tuple[str, float]) -> list[bool]:
    """Return whether the function had the result when `gather` raised, and in a replay."""
    shape, takes_s = given
    results = []

    async def call() -> None:
        results.append(await run.call("raced", mark, takes_s, key=run.id))

    async def insist() -> None:
        while not results:
            with suppress(CallFailed):
                await call()

    async def fail() -> None:
        if shape == "expiry":
            await run.call("late", mark, 1, key=f"{run.id}/late", timeout="100ms")
        await run.step("check", asyncio.sleep, TIMEOUT_S)
        raise ValueError("not a recorded failure")

    task = asyncio.create_task(insist() if shape == "loop" else call())
    if shape == "later":
        await run.now()
    with suppress(CallExpired, ValueError):
        await asyncio.gather(fail(), asyncio.gather(task) if shape == "nested" else task)
    has_result = bool(results)
    if shape == "again":
        with suppress(CallFailed):
            await task
    first = await run.step("note", lambda: has_result)
    await run.sleep("replay", "500ms")
    return [first, has_result]


@workflow("q", loop="asyncio")
async def purchases(run: Run, buyers: list[str]) -> None:
    async def buy(buyer: str) -> None:
        await run.call(f"debit {buyer}", add, -30, key=buyer)
        try:
            await run.call(f"deliver {buyer}", mark, 1, key=f"goods/{buyer}")
        except StepFailed:
            await run.call(f"refund {buyer}", add, 30, key=buyer)
            raise

    await asyncio.gather(*map(buy, buyers))


@workflow("q", loop="asyncio")
async def pair(run: Run) -> None:
    await asyncio.gather(run.call("a", add, -1, key="cy"), run.call("b", mark, 1, key="pair"))


@workflow("q", loop="asyncio")
async def impatient(run: Run) -> int:
    with suppress(TimeoutError):
        await asyncio.wait_for(run.call("snoozed", add, 8, key="a"), 1)
    return (await run.call("next", add, 1, key="a", timeout="3s")).cents


@workflow("q", loop="asyncio")
async def payroll(run: Run, count: int) -> None:
    await asyncio.gather(*(run.call(f"pay {n}", add, 1, key=f"paid/{n}") for n in range(count)))


@workflow("q", loop="asyncio")
async def refused_in_time(run: Run, timeout_s: float) -> None:
    with suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            with suppress(Decline):
                await asyncio.gather(run.call("a", add, -1), run.call("b", mark, 1, key=run.id))
            await run.sleep("after", "1h")


@workflow("q", loop="asyncio")
async def timed_gather(run: Run, takes_s: float) -> bool:
    with suppress(TimeoutError):
        async with asyncio.timeout(TIMEOUT_S):
            return bool(await asyncio.gather(run.call("raced", mark, takes_s, key=run.id)))
    return False


@hook("echoed", partitions=1)
def echo(context: HookContext, value: int | str) -> str:
    return repr(value)


@workflow("q")
def echoes(run: BlockingRun, value: Any) -> str:
    return run.call("echo", echo, value)


@workflow("q", loop="asyncio")
async def refunded(run: Run, shape: str) -> None:
    """A task group cancels a branch during its refund."""

    async def refund() -> None:
        await run.call("refund", mark, 1, key=run.id, cancellable=shape != "finally")

    async def undo() -> None:
        if shape == "finally":
            await refund()
            return
        try:
            await run.call("debit", add, -1, key="empty")
        except Decline:
            await (asyncio.gather(refund()) if shape == "gather" else refund())

    async def fail() -> None:
        async with asyncio.timeout(3600 if shape == "timer" else None):
            await run.call("late", mark, 2, key=f"{run.id}/late", timeout="500ms")

    with suppress(ExceptionGroup):
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(undo())
            tasks.create_task(fail())
    await run.sleep("replay", "500ms")


async def _refund_slowly(run: Run, seen: list[str]) -> None:
    await run.call("refund", mark, 2, key=run.id, cancellable=False)
    seen.append("refunded")
    await run.sleep("after", "1h")


@workflow("q", loop="asyncio")
async def overdue_on_asyncio(run: Run) -> list[str]:
    seen: list[str] = []
    with suppress(TimeoutError):
        async with asyncio.timeout(1):
            await _refund_slowly(run, seen)
    await run.sleep("replay", "500ms")
    return seen


@workflow("q", loop="trio")
async def overdue_on_trio(run: Run) -> list[str]:
    seen: list[str] = []
    with trio.move_on_after(1):
        await _refund_slowly(run, seen)
    await run.sleep("replay", "500ms")
    return seen


@workflow("q", loop="asyncio")
async def collection(run: Run, count: int) -> None:
    """The first call can be declined while the others wait for their hook."""
    others = (run.call(f"mark {n}", mark, 0, key=f"marked/{n}") for n in range(count))
    await asyncio.gather(run.call("debit", add, -1, key="ann"), *others)


@workflow("single", concurrency=1, loop="asyncio")
async def deposit(run: Run) -> None:
    await run.call("deposit", mark, 0.05, key=run.id)


@workflow("q", loop="asyncio")
async def renamed(run: Run) -> None:
    """The name of its call is in a key, so a write acts like a deploy."""
    await run.call(await run.context.client.get("name", str) or "old", add, 1, key=run.id)


@workflow("q", loop="asyncio")
async def crowded(run: Run, count: int) -> None:
    """One branch has to compensate while the others wait for their hook."""

    async def undo() -> None:
        await run.sleep("later", "500ms")
        await run.call("refund", add, 1, key="ann", cancellable=False)

    await asyncio.gather(undo(), *(run.call(f"mark {n}", mark, 0) for n in range(count)))
