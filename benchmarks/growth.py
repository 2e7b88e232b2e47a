"""Check that timers and ranges cost no more in a state of ten times the size."""

import time
from collections.abc import Iterable
from functools import partial
from pathlib import Path

import trio
import typer

from benchmarks.hooks import BATCH, wait_handled
from benchmarks.peers.figures import benchmark
from benchmarks.peers.targets import at_least
from benchmarks.workers import ON_NODES, open_cluster, record_rates, take_turns
from tests.harness.waiting import until
from tremula import TrioClient, publish, put

PER_EVENT = 100  # the timers that an event sets, or the keys that it reads
SAMPLES = 200  # events in a round
HOOKS = f"""
from tremula import hook, publish_later
@hook("timers")
def timers(context):
    names = map(str, range({PER_EVENT}))
    return [publish_later("timers", b"", key=context.key, delay="1d", name=n) for n in names]
@hook("ranges")
def ranges(context):
    assert len(context.store.range(prefix=context.key + "/")) == {PER_EVENT}
    context.store.put("last", context.key)
"""


async def keyed_rate(client: TrioClient, handler: str, keys: Iterable[int]) -> float:
    """Return the timers that are set, or the keys that are read, per second."""
    events = [publish(handler, b"", key=str(key)) for key in keys]
    began = time.monotonic()
    for start in range(0, len(events), BATCH):
        first, count = await client.publish_batch(events[start : start + BATCH])
    await wait_handled(client, handler, first + count - 1)
    return PER_EVENT * len(events) / (time.monotonic() - began)


async def add_timers(client: TrioClient, keys: range) -> None:
    await keyed_rate(client, "timers", keys)


async def add_ranges(client: TrioClient, keys: range) -> None:
    for key in keys:
        await client.batch([put(f"{key}/{number}", number) for number in range(PER_EVENT)])


FILLS = {"timers": add_timers, "ranges": add_ranges}


async def has_handlers(client: TrioClient) -> bool:
    return sum(each["registered"] for each in await client.hooks.list()) == len(FILLS)


async def measure(folder: Path, rounds: int, size: int) -> None:
    open_node = partial(open_cluster, folder, HOOKS, settings=ON_NODES, names=("a",))
    async with open_node() as large, open_node() as small:
        for client in (large, small):
            await until(partial(has_handlers, client))
        for handler, fill in FILLS.items():
            print(f"filling the nodes for {handler}", flush=True)
            sides = {}
            for client, count in ((large, size), (small, size // 10)):
                await fill(client, keys := range(count // PER_EVENT))
                sample = [number * len(keys) // SAMPLES for number in range(SAMPLES)]
                sides[f"among {count:,}"] = partial(keyed_rate, client, handler, sample)
            (name, rates), (peer, peer_rates) = (await take_turns(sides, rounds)).items()
            record_rates(f"{handler} {name}", rates, peer_rates, peer, at_least(1))


def main(rounds: int = 6, size: int = 900_000) -> None:
    with benchmark("growth") as folder:
        trio.run(measure, folder, rounds, size)


if __name__ == "__main__":
    typer.run(main)
