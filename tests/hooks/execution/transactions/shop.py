"""Workflows whose steps compete for one key, for the simulator and for a node's handler host."""

from tremula import BlockingRun, Run, current_step, workflow


def take() -> int:
    store = current_step().store
    taken = (store.get("taken", int) or 0) + 1
    store.put("taken", taken)
    return taken


async def take_async() -> int:
    store = current_step().store
    taken = (await store.get("taken", int) or 0) + 1
    store.put("taken", taken)
    return taken


@workflow("shop", max_attempts=20)
def blocking(run: BlockingRun) -> list[int]:
    return [run.step("take", take, max_attempts=1)]


@workflow("shop", max_attempts=20)
async def mixed(run: Run) -> list[int]:
    first = await run.step("sync", take, max_attempts=1)
    return [first, await run.step("async", take_async, max_attempts=1)]
