"""Compare the rates of Python hooks with the last release, and those of a worker with the nodes'.

    ./dev bench hooks

Each rate is timed from the first publish until the cluster has recorded all completions. The three
clusters take turns, and those that are not measured are idle. See README.md.
"""

import time
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path
from statistics import median
from typing import NamedTuple

import trio
import typer

from benchmarks.workers import ON_NODES, open_cluster, report, take_turns
from tests.cleanup import scratch_folder
from tests.real.previous_release import previous_release
from tests.waiting import until
from tests.worker.processes import SUPERVISED
from tremula import TrioClient, publish

HOOKS = """
from tremula import hook, put
@hook("empty")
def empty(context): pass
@hook("awaited")
async def awaited(context): pass
@hook("write")
def write(context): return put(f"seen/{context.key}", b"1")
@hook("batch", batch_max=128)
def batch(context): return put(f"sizes/{context.revision}", str(len(context.events)))
@hook("total")
def total(context):
    key = f"totals/{context.key}"
    if not hasattr(context, "store"):  # 0.5
        return put(key, b"1")
    context.store.put(key, (context.store.get(key, int) or 0) + 1)
""" + "".join(f'@hook("ten")\ndef ten{number}(context): pass\n' for number in range(10))
HANDLERS = HOOKS.count("@hook")
BATCH = 100  # events per publish request
IN_FLIGHT = 8


class Workload(NamedTuple):
    """Events for the handlers whose names begin with `topic`."""

    topic: str
    events: int
    target: float  # the least ratio to the release
    keys: int = 1_000


WORKLOADS = {
    "empty": Workload("empty", 40_000, 1.5),
    "empty, async": Workload("awaited", 40_000, 1.5),
    "returned put": Workload("write", 16_000, 1.4),
    "ten handlers": Workload("ten", 5_000, 2),
    "one key": Workload("empty", 5_000, 4, keys=1),
    "exact total": Workload("total", 16_000, 1),
    "exact total, one key": Workload("total", 5_000, 1, keys=1),
}
WORKER_TARGET = 0.7
BACKLOG = Workload("batch", 20_000, 1)


async def publish_events(client: TrioClient, workload: Workload) -> int:
    """Publish the events, and return the newest revision."""
    starts = iter(range(0, workload.events, BATCH))
    events = [publish(workload.topic, bytes(100), key=f"k{n}") for n in range(workload.keys)]
    revisions: list[int] = []

    async def send() -> None:
        for start in starts:
            batch = [events[number % workload.keys] for number in range(start, start + BATCH)]
            first, count = await client.publish_batch(batch)
            revisions.append(first + count - 1)

    async with trio.open_nursery() as nursery:
        for _ in range(IN_FLIGHT):
            nursery.start_soon(send)
    return max(revisions)


async def wait_handled(client: TrioClient, name: str, newest: int) -> None:
    async def has_no_lag() -> bool:
        (row,) = await client.hooks.metrics(name)
        assert not row["dead_letters"]
        return not row["lag"]

    await client.hooks.wait(name, newest, timeout="5m")  # counting a long backlog is expensive
    await until(has_no_lag)


async def handling_rate(client: TrioClient, workload: Workload) -> float:
    names = [row["handler"] for row in await client.hooks.list()]
    began = time.monotonic()
    newest = await publish_events(client, workload)
    for name in names:
        if name.startswith(workload.topic):
            await wait_handled(client, name, newest)
    return workload.events / (time.monotonic() - began)


async def median_batch(client: TrioClient) -> float:
    await client.hooks.disable("batch")
    newest = await publish_events(client, BACKLOG)
    await client.hooks.enable("batch")
    await wait_handled(client, "batch", newest)
    return median([int(entry.value) async for entry in client.every_key("sizes/")])


async def check_totals(client: TrioClient) -> None:
    described = await client.group("hook.total").describe()
    counted = sum([int(entry.value) async for entry in client.every_key("totals/")])
    assert counted == described["completed"], f"the totals add up to {counted}"


async def warm_up(client: TrioClient) -> None:
    async def has_handlers() -> bool:
        return len(await client.hooks.list()) == HANDLERS

    await until(has_handlers)
    for workload in WORKLOADS.values():
        await handling_rate(client, workload._replace(events=10 * BATCH))


async def measure(folder: Path, rounds: int, only: str) -> None:
    release = previous_release(folder / "release", 12)
    async with AsyncExitStack() as stack:
        enter = stack.enter_async_context
        new = await enter(open_cluster(folder, HOOKS, settings=ON_NODES))
        old = await enter(open_cluster(folder, HOOKS, settings=ON_NODES, release=release))
        worker = await enter(open_cluster(folder, HOOKS, [*SUPERVISED, "bench_code"]))
        sides = {"nodes": new, "0.5": old, "worker": worker}
        for client in sides.values():
            await warm_up(client)
        for name, workload in WORKLOADS.items():
            if only in name:
                rates = {
                    label: partial(handling_rate, client, workload)
                    for label, client in sides.items()
                }
                found = await take_turns(rates, rounds)
                report(
                    f"{name}: nodes, 0.5 (target {workload.target})", found["nodes"], found["0.5"]
                )
                report(
                    f"{name}: worker, nodes (target {WORKER_TARGET})",
                    found["worker"],
                    found["nodes"],
                )
        for client in (new, worker):
            await check_totals(client)
        for label, client in sides.items():
            print(f"median batch of 128: {label} {await median_batch(client):.0f}", flush=True)


def main(rounds: int = 4, only: str = "") -> None:
    with scratch_folder("hooks-") as folder:
        trio.run(measure, folder, rounds, only)


if __name__ == "__main__":
    typer.run(main)
