"""Jobs and workflows that record their start in the folder GATES, and wait there for a file."""

import asyncio
import os
import time
from pathlib import Path

from tremula import JobContext, Run, job, workflow

QUEUE = os.environ.get("GATED_QUEUE", "gated")
POLL_S = 0.05


def begin(gate: str) -> Path:
    """Record this process as one that has reached a gate, and return the file that opens it."""
    folder = Path(os.environ["GATES"])
    with (folder / f"{gate}.begun").open("a") as record:
        record.write(f"{os.getpid()}\n")
    return folder / gate


def block_at(gate: str) -> None:
    opened = begin(gate)
    while not opened.exists():
        time.sleep(POLL_S)


async def wait_at(gate: str) -> None:
    opened = begin(gate)
    while not opened.exists():  # noqa: ASYNC110 - another process opens it
        await asyncio.sleep(POLL_S)


@job(QUEUE)
def blocks(job: JobContext, gate: str) -> int:
    block_at(gate)
    return job.attempt


@job(QUEUE, loop="asyncio")
async def waits(job: JobContext, gate: str) -> int:
    await wait_at(gate)
    return job.attempt


@job(QUEUE, loop="asyncio", concurrency=3)
async def limited(job: JobContext, gate: str) -> int:
    await wait_at(gate)
    return job.attempt


@job(QUEUE, loop="asyncio", max_attempts=1)
async def once(job: JobContext, gate: str) -> int:
    await wait_at(gate)
    return job.attempt


@job(QUEUE, loop="asyncio")
async def blocks_loop(job: JobContext, gate: str) -> None:
    block_at(gate)


@job(QUEUE, loop="asyncio")
async def idles(job: JobContext, gate: str) -> None:
    """Reach the gate only after yielding the loop, and never take it again."""
    asyncio.get_running_loop().call_soon(begin, gate)
    await asyncio.Event().wait()


@workflow(QUEUE, loop="asyncio")
async def agent(run: Run, gate: str) -> None:
    await run.step("async", wait_at, f"{gate}-async")
    await run.step("sync", block_at, f"{gate}-sync")
