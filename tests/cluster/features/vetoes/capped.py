"""Hooks, a job and a workflow that add to the keys below capped/."""

from contextlib import suppress

from tremula import (
    Effect,
    HookContext,
    JobContext,
    Run,
    Vetoed,
    current_step,
    hook,
    job,
    workflow,
)


@hook("add")
def read_and_put(context: HookContext, amount: int) -> None:
    context.store.put("capped/put", (context.store.get("capped/put", int) or 0) + amount)


@hook("add")
def count(context: HookContext, amount: int) -> None:
    context.store.increment("capped/increment", amount)


@hook("add")
async def with_client(context: HookContext, amount: int) -> None:
    with suppress(Vetoed):
        await context.client.increment("capped/client", amount)


@hook("write")
def write(context: HookContext, ttl_ms: int) -> Effect:
    return Effect("put", ("capped/written", b"1", ttl_ms, None))


@job("capped")
def add_in_job(job: JobContext, amount: int) -> None:
    job.store.increment("capped/job", amount)


@workflow("capped")
async def add_in_step(run: Run, amount: int) -> None:
    async def add() -> None:
        current_step().store.increment("capped/step", amount)

    await run.step("add", add)
