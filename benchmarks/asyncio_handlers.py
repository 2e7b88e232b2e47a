"""Compare asyncio and trio handlers: `./dev bench asyncio-handlers [EVENTS] [ROUNDS]`.

Three nodes run the same work under both loops, in alternating rounds. A round lasts from the first
published batch until all events are checkpointed. The nodes load this module for its handlers.
"""

import asyncio
import sys
from statistics import median
from typing import Any

import trio

from tremula import HookContext, TrioClient, hook, publish

WORK = ("returns", "sleeps", "reads")
SLEEP = {"trio": trio.sleep, "asyncio": asyncio.sleep}
BATCH = 250


def make_handler(work: str, loop: Any) -> object:
    @hook(f"{work}-{loop}", name=f"{work}-{loop}", loop=loop, start="earliest")
    async def handler(context: HookContext) -> None:
        if work == "sleeps":
            await SLEEP[loop](0.001)
        elif work == "reads":
            await context.client.get("key")

    return handler


globals().update({work + loop: make_handler(work, loop) for work in WORK for loop in SLEEP})


async def rate(client: TrioClient, name: str, events: int) -> float:
    """Return how many events per second a handler completes."""
    (row,) = await client.hooks.metrics(name)
    batches, started = events // BATCH, trio.current_time()
    expected = row["completed"] + batches * BATCH + 1
    for _ in range(batches):
        await client.batch([publish(name, b"x", key=str(key)) for key in range(BATCH)])
    await client.hooks.wait(name, await client.publish(name, b"x"), timeout_ms=60_000)
    while row["completed"] < expected:
        await trio.sleep(0.02)
        (row,) = await client.hooks.metrics(name)
        assert not row["dead_letters"], row
    return batches * BATCH / (trio.current_time() - started)


async def measure(events: int = 20_000, rounds: int = 5) -> None:
    from tests.harness.cleanup import scratch_folder
    from tests.harness.processes import RealCluster
    from tests.harness.waiting import until

    async def are_registered() -> bool:
        return len(await client.hooks.metrics()) == len(WORK) * len(SLEEP)

    print(f"{'handler':<8} {'trio/s':>8} {'asyncio/s':>10} {'ratio':>6}")
    with scratch_folder("bench-") as folder:
        cluster = RealCluster(folder, settings='[hooks]\nmodules = ["benchmarks.asyncio_handlers"]')
        async with cluster, cluster.client("a") as client:
            await until(are_registered)
            for work in WORK:
                _, *pairs = [  # the first round warms up
                    [await rate(client, f"{work}-{loop}", count) for loop in SLEEP]
                    for count in (4 * BATCH, *[events] * rounds)
                ]
                of_trio, of_asyncio = map(median, zip(*pairs, strict=True))
                ratio = median(second / first for first, second in pairs)
                print(f"{work:<8} {of_trio:>8.0f} {of_asyncio:>10.0f} {ratio:>6.2f}")


if __name__ == "__main__":
    trio.run(measure, *map(int, sys.argv[1:]))
