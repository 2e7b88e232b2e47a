"""Functions that need another event loop than they declare. Each attempt leaves a line."""

import asyncio
import os
from typing import Any

import trio

from tremula import HookContext, JobContext, Run, hook, job, workflow


def note(name: str) -> None:
    with open(os.environ["ATTEMPTS"], "a") as attempts:
        print(name, file=attempts)


async def nap() -> None:
    note("nap")
    await trio.sleep(0.001)  # sleep: fails at once


@hook("asked")
async def on_asked(context: HookContext) -> None:
    await nap()


@hook("unused")
async def rule(context: HookContext) -> None:
    await nap()


@job("q", backoff="1ms", retry_on=RuntimeError)
async def opens_nursery(job: JobContext) -> None:
    note("opens_nursery")
    async with trio.open_nursery():
        pass


@job("q", backoff="1ms", loop="trio")
async def waits_for_queue(job: JobContext) -> None:
    note("waits_for_queue")
    await asyncio.Queue[None]().get()


@workflow("q", backoff="1ms")
async def in_step(run: Run) -> Any:
    try:
        await run.step("nap", nap, backoff="1ms", raises=RuntimeError)
    except Exception:
        await run.step("refund", note, "refund")


@workflow("q", backoff="1ms")
async def in_body(run: Run) -> Any:
    try:
        await nap()
    except Exception:
        await run.step("refund", note, "refund")
