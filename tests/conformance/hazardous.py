"""A hook and a job with a hazard each, and workflows without. As a program, it runs them itself."""

import asyncio
import sys
from typing import Any

from tremula import (
    Change,
    HookContext,
    JobContext,
    Run,
    current_step,
    hook,
    job,
    open_client,
    workflow,
)


@hook(keys="users/")
def complete(context: HookContext, change: Change[dict]) -> None:
    if change.new is not None and "plan" not in change.new:
        context.client.increment("runs")
        context.store.put(change.key, {**change.new, "plan": "free"})


@job("chores", retry_on=Exception)
def clear(job: JobContext) -> None:
    job.store.put("before", 1)
    job.client.get("cleared")


def count() -> None:
    store = current_step().store
    store.put("steps", 1 + (store.get("steps", int) or 0))


async def count_async() -> None:
    store: Any = current_step().store
    store.put("steps", 1 + (await store.get("steps", int) or 0))


@workflow("chores")
def correct(run: Run) -> None:
    run.step("sync", count, max_attempts=1)


@workflow("chores", loop="asyncio")
async def correct_async(run: Run) -> None:
    await run.step("sync", count, max_attempts=1)
    await asyncio.gather(
        run.step("async", count_async, max_attempts=1),
        run.step("beside", run.context.client.count, max_attempts=1),
    )


@hook("unused")
def optional(context: HookContext, payload: dict | None = None) -> None:
    """Its declaration causes a warning that is no hazard."""


if __name__ == "__main__":
    with open_client() as client, client.hook_worker(sys.modules[__name__]):
        client.work("chores", [clear, correct, correct_async])
