"""Tremula: a worker program, whose client also starts the runs."""

import resource
from functools import partial

import trio
from commands import serve

from tremula import (
    HookContext,
    Run,
    TrioClient,
    current_step,
    hook,
    job,
    open_trio_client,
    start_workflow,
    workflow,
)

BATCH = 1000


@job("bench")
async def empty(context: object = None) -> int:
    return 1


@workflow("bench")
async def steps(run: Run, count: int) -> int:
    return sum([await run.step("empty", empty) for _ in range(count)])


@workflow("bench")
async def fan_out(run: Run, count: int) -> int:
    return sum(await run.map("children", "bench/empty", range(count)))


@workflow("bench")
async def waiter(run: Run) -> None:
    """Half of the runs wait for a key, which makes every put a candidate."""
    if run.job_id % 2:
        await run.wait_for("payments.received", key=str(run.job_id), timeout="3d")
    else:
        await run.wait_for_key(f"paid/{run.job_id}", timeout="3d")


@hook("bench.called")
async def callee(context: HookContext) -> int:
    context.store.increment("calls")
    return 1


@workflow("bench")
async def run_calls(run: Run, count: int) -> int:
    return sum([await run.call("call", callee, key="k") for _ in range(count)])


@workflow("bench")
async def client_calls(run: Run, count: int) -> int:
    async def call() -> int:
        key = current_step().idempotency_key
        return await run.context.client.call(callee, key="k", idempotency_key=key)

    return sum([await run.step("call", call, cancellable=False) for _ in range(count)])


async def execute(client: TrioClient, name: str, count: int) -> object:
    return await (await client.start_workflow(f"bench/{name}", count)).wait(timeout="10m")


async def alone(client: TrioClient, steps: int, seconds: float, name: str = "steps") -> float:
    """Return the rate of one caller. As with DBOS, it is in the thread that executes the runs."""
    began, count = trio.current_time(), 0
    while not count or trio.current_time() < began + seconds:
        assert await execute(client, name, steps) == steps
        count += 1
    return count / (trio.current_time() - began)


async def calls(client: TrioClient, count: int, seconds: float, turns: int) -> list[list[float]]:
    """Return the milliseconds per call of `run.call` and of `client.call`, in each turn."""
    names = ("run_calls", "client_calls")
    async with client.hook_worker(callee):
        return [
            [1000 / count / await alone(client, count, seconds, name) for name in names]
            for _ in range(turns)
        ]


async def suspend(client: TrioClient, count: int) -> int:
    """Add waiting runs, and return the peak memory of this process."""
    queue = client.queue("bench")
    for first in range(0, count, BATCH):
        await client.submit_many([start_workflow(waiter)] * min(BATCH, count - first))
        while await queue.list(state="ready", limit=1) or (await queue.info())["running"]:  # noqa: ASYNC110
            await trio.sleep(0.1)
    assert not (await queue.info())["dead"]
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss


async def main() -> None:
    functions = [empty, steps, fan_out, waiter, run_calls, client_calls]
    call = partial(trio.from_thread.run, trio_token=trio.lowlevel.current_trio_token())
    async with open_trio_client() as client, trio.open_nursery() as nursery:
        nursery.start_soon(partial(client.work, "bench", functions, concurrency=64))
        await trio.to_thread.run_sync(
            lambda: serve(
                partial(call, execute, client, "steps"),
                alone=partial(call, alone, client),
                calls=partial(call, calls, client),
                fan_out=partial(call, execute, client, "fan_out"),
                suspend=partial(call, suspend, client),
            )
        )


trio.run(main)
