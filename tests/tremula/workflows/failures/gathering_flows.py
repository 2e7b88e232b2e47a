"""asyncio workflows whose branches fail together. The tests replace `is_open`."""

import asyncio
from collections.abc import Awaitable
from contextlib import suppress
from typing import Any

from tremula import Decline, GiveUp, HookContext, Run, StepFailed, hook, workflow

COUNT = 20


def is_open(name: str) -> bool:
    raise NotImplementedError


def enter(name: str) -> str:
    if not is_open(name):
        raise GiveUp("closed")
    return name


@hook("doors")
def door(context: HookContext, name: str) -> str:
    if not is_open(name):
        raise Decline("closed")
    return name


@workflow("doors")
async def visit(run: Run, number: int) -> str:
    await run.sleep("walk", f"{100 * number + 1}ms")
    return await run.step("enter", enter, str(number))


@workflow("doors")
async def together(run: Run, shape: str) -> Any:
    def step(name: object) -> Awaitable[str]:
        return run.step(str(name), enter, str(name))

    def steps(first: int = 0, end: int = COUNT) -> list[Awaitable[str]]:
        return [step(number) for number in range(first, end)]

    async def half(first: int) -> list[str]:
        return await asyncio.gather(*steps(first, first + COUNT // 2))

    async def compensated() -> None:
        try:
            await step(1)
        except StepFailed:
            await run.step("undo", int)
            raise

    match shape:
        case "steps":
            await asyncio.gather(*steps())
        case "calls":
            await asyncio.gather(
                *(run.call(str(n), door, str(n), key=str(n)) for n in range(COUNT))
            )
        case "children":
            await asyncio.gather(*(run.child(str(n), visit, n) for n in range(COUNT)))
        case "nested":
            await asyncio.gather(half(0), half(COUNT // 2))
        case "in a task group":
            async with asyncio.TaskGroup() as group:
                group.create_task(half(0))
                group.create_task(half(COUNT // 2))
        case "tasks":
            for task in list(map(asyncio.ensure_future, steps())):
                await task
        case "results":
            results = await asyncio.gather(*steps(1), return_exceptions=True)
            await step(0)
            return sum(isinstance(each, StepFailed) for each in results)
        case "handled":
            with suppress(StepFailed):
                await asyncio.gather(*steps(2))
            await asyncio.gather(*steps(0, 2))
        case "compensated":
            await asyncio.gather(step(0), compensated())
    return None
