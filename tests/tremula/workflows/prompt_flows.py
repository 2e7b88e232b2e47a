"""Jobs and workflows that wait for a client."""

import asyncio

import trio

from tremula import JobContext, Run, job, workflow

HOUR_S = 3_600


@job("q")
async def endless(context: JobContext) -> None:
    await asyncio.sleep(HOUR_S)


@workflow("q")
async def suspended(run: Run) -> None:
    await run.wait_for("go")


@workflow("q")
async def in_step(run: Run) -> None:
    await run.step("long", asyncio.sleep, HOUR_S)


@workflow("q")
async def in_late_step(run: Run) -> None:
    await asyncio.sleep(0.12)
    await run.step("long", asyncio.sleep, HOUR_S)


@workflow("q")
async def busy_on_asyncio(run: Run) -> None:
    step = asyncio.ensure_future(run.step("long", asyncio.sleep, HOUR_S))
    await run.wait_for("go")
    step.cancel()


@workflow("q", loop="trio")
async def busy_on_trio(run: Run) -> None:
    async def step() -> None:
        await run.step("long", trio.sleep, HOUR_S)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(step)
        await run.wait_for("go")
        nursery.cancel_scope.cancel()
