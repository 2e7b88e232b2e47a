"""Jobs and steps of every kind whose first start writes output and fails.

The second start writes a value, waits for the key `go/JOB/STEP` if it has a client, and ends its
text. So a follower that puts this key upon the value proves that the output is live.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable
from typing import Any

import trio

from tremula import BlockingRun, JobContext, Run, current_step, job, workflow

RETRIES: dict[str, Any] = {"max_attempts": 2, "backoff": "0s"}
POLL_S = 0.01


def begin(context: Any, attempt: int, step: str) -> str | None:
    """Return the key to wait for."""
    context.output.write(f"{step} of attempt {attempt}")
    if attempt == 1:
        raise ValueError("a planned failure")
    context.output.write({"step": step})
    return f"go/{context.id}/{step}" if "waits" in context.headers else None


def write(context: Any, attempt: int, step: str) -> None:
    if key := begin(context, attempt, step):
        client = context.clients.of_sync(context.origin)
        while client.get(key) is None:
            time.sleep(POLL_S)  # sleep: polling
    print(" ends", file=context.output)


async def write_async(
    context: Any, attempt: int, step: str, sleep: Callable[[float], Awaitable[None]]
) -> None:
    key = begin(context, attempt, step)
    while key and await context.client.get(key) is None:
        await sleep(POLL_S)
    context.output.write(" ends\n")


@job("typed", **RETRIES)
def writes(job: JobContext) -> None:
    write(job, job.attempt, "job")


@job("typed", loop="trio", **RETRIES)
async def writes_on_trio(job: JobContext) -> None:
    await write_async(job, job.attempt, "job", trio.sleep)


@job("typed", loop="asyncio", **RETRIES)
async def writes_on_asyncio(job: JobContext) -> None:
    await write_async(job, job.attempt, "job", asyncio.sleep)


def sync_step(context: Any) -> None:
    write(context, current_step().attempt, current_step().name)


async def async_step(context: Any, sleep: Callable[[float], Awaitable[None]]) -> None:
    await write_async(context, current_step().attempt, current_step().name, sleep)


@workflow("typed")
def steps_write(run: BlockingRun) -> None:
    run.step("a", sync_step, run.context, **RETRIES)
    run.set_status("half")
    run.step("b", sync_step, run.context, timeout="60s", **RETRIES)


@workflow("typed", loop="trio")
async def steps_write_on_trio(run: Run) -> None:
    await run.step("a", async_step, run.context, trio.sleep, **RETRIES)
    run.set_status("half")
    await run.step("b", sync_step, run.context, **RETRIES)


@workflow("typed", loop="asyncio")
async def steps_write_on_asyncio(run: Run) -> None:
    run.set_status("half")
    await asyncio.gather(
        run.step("a", async_step, run.context, asyncio.sleep, **RETRIES),
        run.step("b", sync_step, run.context, **RETRIES),
    )


JOBS = ["writes", "writes_on_trio", "writes_on_asyncio"]
WORKFLOWS = ["steps_write", "steps_write_on_trio", "steps_write_on_asyncio"]
__all__ = [*JOBS, *WORKFLOWS]


def check_transcript(name: str, transcript: Any) -> None:
    assert (transcript.state, transcript.has_gap) == ("completed", False)
    assert transcript.status == (None if name in JOBS else "half")
    for step in [None] if name in JOBS else ["a", "b"]:
        assert transcript.text(step) == f"{step or 'job'} of attempt 2 ends\n"
        assert transcript.values(step) == [{"step": step or "job"}]
