"""Time a hook's healthy keys beside many keys that a failing event holds.

Three nodes run an empty function, which raises for the held keys. Each rate is the drain of a
backlog with one event for each key. Memory is the largest node's.
"""

import time
from pathlib import Path
from statistics import median

import trio
import typer

from benchmarks.peers.figures import benchmark, record
from benchmarks.peers.peer_cluster import resident_mib
from benchmarks.workers import ON_NODES
from tests.harness.processes import RealCluster
from tests.harness.waiting import until
from tremula import TrioClient, publish

HOOK = """
from tremula import hook
@hook("orders")
async def ship(context):
    if context.key.startswith("held"):
        raise LookupError("no address")
"""
BATCH = 500
LAST_KEYS = 64  # so that each partition has one


async def handle(client: TrioClient, prefix: str, keys: int) -> float:
    """Publish an event for each key, and return the seconds until later events are handled."""
    began = time.monotonic()
    for start in range(0, keys, BATCH):
        numbers = range(start, min(keys, start + BATCH))
        await client.batch([publish("orders", bytes(100), key=f"{prefix}{n}") for n in numbers])
    last = await client.batch([publish("orders", b"", key=f"last{n}") for n in range(LAST_KEYS)])
    for revision in range(last.first_revision, last.first_revision + last.number):
        await client.wait_handled("ship", revision, timeout="10m")
    return time.monotonic() - began


async def measure(folder: Path, held: int, events: int, rounds: int) -> None:
    await trio.Path(folder / "bench_code.py").write_text(HOOK)
    async with RealCluster(folder, settings=ON_NODES) as cluster, cluster.client() as client:
        await until(client.hooks.list)

        async def rate_and_memory() -> tuple[float, float]:
            rates = [events / await handle(client, "healthy", events) for _ in range(rounds)]
            return median(rates), max(resident_mib(node.pid) for node in cluster.nodes.values())

        await rate_and_memory()  # until the partitions are spread
        rate_before, mib_before = await rate_and_memory()
        record(
            f"the first attempts of {held:,} failing keys", "s", await handle(client, "held", held)
        )
        rate, mib = await rate_and_memory()
        record("events of healthy keys beside them", "/s", rate, rate_before, "before")
        record("the largest node's memory", "MiB", mib, mib_before, "before")


def main(held: int = 100_000, events: int = 20_000, rounds: int = 3) -> None:
    with benchmark("held-keys") as folder:
        trio.run(measure, folder, held, events, rounds)


if __name__ == "__main__":
    typer.run(main)
