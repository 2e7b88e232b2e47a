"""Time the first pass of a hook on keys.

Three nodes run an empty function. Meanwhile a client writes to another prefix with 64 requests in
flight, and its rate is compared with that before the pass. Memory is the largest node's.
"""

import time
from collections.abc import Awaitable, Callable
from functools import partial
from itertools import count
from pathlib import Path

import trio
import typer

from benchmarks.peers.figures import benchmark, record
from benchmarks.peers.peer_cluster import resident_mib
from benchmarks.workers import ON_NODES
from tests.harness.processes import RealCluster
from tests.harness.waiting import until
from tremula import TrioClient, put

HOOK = """
from tremula import hook
@hook(keys="rows/")
def mirror(context, change): pass
"""
BATCH = 500
IN_FLIGHT = 64
IDLE_S = 2.0


async def fill(client: TrioClient, keys: int) -> None:
    starts = iter(range(0, keys, BATCH))

    async def send() -> None:
        for start in starts:
            await client.batch(
                [put(f"rows/{n:08}", bytes(100)) for n in range(start, start + BATCH)]
            )

    async with trio.open_nursery() as nursery:
        for _ in range(4):
            nursery.start_soon(send)


async def write_rate(client: TrioClient, meanwhile: Callable[[], Awaitable[None]]) -> float:
    numbers = count()

    async def send() -> None:
        while True:
            await client.put(f"other/{next(numbers) % 1_000}", bytes(100))

    began = time.monotonic()
    async with trio.open_nursery() as nursery:
        for _ in range(IN_FLIGHT):
            nursery.start_soon(send)
        await meanwhile()
        nursery.cancel_scope.cancel()
    return next(numbers) / (time.monotonic() - began)


async def measure(folder: Path, keys: int) -> None:
    code = trio.Path(folder / "bench_code.py")
    await code.write_text("")
    async with RealCluster(folder, settings=ON_NODES) as cluster, cluster.client() as client:
        await fill(client, keys)
        peak_mib = 0.0

        async def run_pass() -> None:
            nonlocal peak_mib
            while True:
                await trio.sleep(1)  # sleep: each request for the progress counts keys
                sizes = [resident_mib(node.pid) for node in cluster.nodes.values()]
                peak_mib = max(peak_mib, *sizes)
                info = await client.hooks.info("mirror")
                passes = info.get("key_progress")
                if passes and not passes[0]["is_listing"] and not info["lag"]:
                    return

        before = await write_rate(client, partial(trio.sleep, IDLE_S))
        await code.write_text(HOOK)
        await until(client.hooks.list)
        began = time.monotonic()
        during = await write_rate(client, run_pass)
        record(f"a new hook's first pass over {keys:,} keys", "s", time.monotonic() - began)
        record("puts meanwhile", "/s", during, before, "before")
        record("the largest node's memory meanwhile", "MiB", peak_mib)


def main(keys: int = 100_000) -> None:
    with benchmark("first-pass") as folder:
        trio.run(measure, folder, keys)


if __name__ == "__main__":
    typer.run(main)
