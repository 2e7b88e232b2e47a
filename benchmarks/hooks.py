"""Measure the rates of Python hooks, on the nodes and in a worker.

    ./dev bench hooks

Each rate is timed from the first publish until the cluster has recorded all completions. The two
clusters take turns, and the one that is not measured is idle. Further scenarios measure what is
served beside failing keys or an import, and under overload. See README.md.
"""

import math
import time
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from functools import partial
from pathlib import Path
from statistics import median
from typing import NamedTuple

import trio
import typer

from benchmarks.peers.figures import benchmark, record
from benchmarks.peers.targets import at_least, at_most
from benchmarks.workers import ON_NODES, open_cluster, record_rates, take_turns
from tests.harness.waiting import until
from tests.harness.worker_processes import SUPERVISED
from tremula import CallExpired, Rejected, TrioClient, publish
from tremula.limits.events import INDEX_LAG_EVENTS_MAX

HOOKS = """
from tremula import hook, put
@hook("empty")
def empty(context): pass
@hook("awaited", loop="trio")
async def awaited(context): pass
@hook("write")
def write(context): return put(f"seen/{context.key}", b"1")
@hook("batch", batch_max=128)
def batch(context): return put(f"sizes/{context.revision}", str(len(context.events)))
@hook("total")
def total(context):
    key = f"totals/{context.key}"
    context.store.put(key, (context.store.get(key, int) or 0) + 1)
@hook("shared")
def shared(context):
    key = f"shared/{context.key[-1]}"
    context.store.put(key, (context.store.get(key, int) or 0) + 1)
@hook("asyncio", loop="asyncio")
async def asyncio_write(context): return put(f"seen/{context.key}", b"1")
""" + "".join(f'@hook("ten")\ndef ten{number}(context): pass\n' for number in range(10))
HANDLERS = HOOKS.count("@hook")
BATCH = 100  # events per publish request
IN_FLIGHT = 8
SINGLES_IN_FLIGHT = 64


class Workload(NamedTuple):
    """Events for the handlers whose names begin with `topic`."""

    topic: str
    events: int
    keys: int = 1_000
    is_batched: bool = True
    prefix: str = "k"  # of the keys


WORKLOADS = {
    "an empty function": Workload("empty", 20_000),
    "an empty async function": Workload("awaited", 20_000),
    "a function that returns a `put`": Workload("write", 8_000),
    "the same under asyncio": Workload("asyncio", 8_000),
    "ten hooks on each event": Workload("ten", 2_500),
    "an empty function, with all events on one key": Workload("empty", 5_000, keys=1),
    "ten totals that all keys share": Workload("shared", 1_000),
}
TRACED = Workload("total", 5_000, keys=1, is_batched=False)
UNSAMPLED = f"00-{'1' * 32}-{'2' * 16}-00"
WORKER_TARGET = at_least(0.7)
BACKLOG = Workload("batch", 20_000)

TROUBLED_HOOKS = """
import time
from tremula import hook, put
@hook("mixed", retry_for="1h")
def mixed(context):
    if context.key.startswith("failing"):
        raise RuntimeError("this key always fails")
    return put(f"seen/{context.key}", b"1")
@hook("busy_key")
def busy_key(context): time.sleep(0.1)
@hook("busy_handler", concurrency=1, partitions=1)
def busy_handler(context): time.sleep(0.1)
@hook("imported")
def imported(context): time.sleep(0.01 if context.key.startswith("import") else 0)
"""
TROUBLED_NAMES = ("mixed", "busy_key", "busy_handler", "imported")
HEALTHY = Workload("mixed", 10_000)
FAILING = Workload("mixed", 5_000, keys=5_000, prefix="failing")
HEALTHY_S_MAX = 30  # a round ends then, even if the handler has stalled
ARRIVALS_PER_S = (15, 100)
CALL_TIMEOUT_S = 2
OVERLOAD_S = 7  # first to fill the queue until calls expire, and then to count
SERVED_TARGET = 8
IMPORTS = {  # with the seconds from their end until the calls begin
    "import of 100,000": (Workload("imported", 100_000, keys=5_000, prefix="import"), 0),
    "import of a million": (Workload("imported", 1_000_000, keys=1_000_000, prefix="import"), 30),
}
CALLS_BESIDE_IMPORT = 200  # twenty a second, each on a new key


async def publish_events(client: TrioClient, workload: Workload) -> int:
    """Publish the events, and return the newest revision."""
    starts = iter(range(0, workload.events, BATCH))
    events = [
        publish(workload.topic, bytes(100), key=f"{workload.prefix}{n}")
        for n in range(workload.keys)
    ]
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


async def publish_singly(client: TrioClient, workload: Workload) -> int:
    """Publish each event in a request of its own, and return the newest revision."""
    numbers = iter(range(workload.events))
    revisions: list[int] = []

    async def send() -> None:
        for number in numbers:
            key = f"{workload.prefix}{number % workload.keys}"
            revisions.append(await client.publish(workload.topic, bytes(100), key=key))

    async with trio.open_nursery() as nursery:
        for _ in range(SINGLES_IN_FLIGHT):
            nursery.start_soon(send)
    return max(revisions)


async def wait_handled(client: TrioClient, name: str, newest: int) -> None:
    async def has_no_lag() -> bool:
        (row,) = await client.hooks.metrics(name)
        assert not row["dead_letters"]
        return row["lag"] <= 1  # an estimate is never 0, until the idle floors have advanced

    await client.wait_handled(name, newest, timeout="5m")  # counting a long backlog is expensive
    await until(has_no_lag)


async def handling_rate(client: TrioClient, workload: Workload) -> float:
    names = [row["handler"] for row in await client.hooks.list()]
    began = time.monotonic()
    publish_all = publish_events if workload.is_batched else publish_singly
    newest = await publish_all(client, workload)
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


async def warm_up(client: TrioClient, workloads: Iterable[Workload]) -> None:
    async def has_handlers() -> bool:
        return len(await client.hooks.list()) == HANDLERS

    await until(has_handlers)
    for workload in workloads:
        await handling_rate(client, workload._replace(events=10 * BATCH))


async def compare_traced(client: TrioClient, rounds: int) -> None:
    await warm_up(client, [TRACED])
    sides = {
        "with": partial(handling_rate, client.with_meta(traceparent=UNSAMPLED), TRACED),
        "without": partial(handling_rate, client, TRACED),
    }
    rates = await take_turns(sides, rounds)
    name = "a total of one key, with an unsampled `traceparent`"
    record_rates(name, rates["with"], rates["without"], "without it", at_least(0.8))
    await check_totals(client)


async def healthy_rate(client: TrioClient) -> float:
    async def count_completed() -> int:
        return int((await client.group("hook.mixed").describe())["completed"])

    async def read_revision() -> int:
        return (await client.range(prefix="absent/")).revision

    before = await count_completed()
    last_revision = await read_revision() + 2 * HEALTHY.events  # each event causes a put
    began = time.monotonic()
    await publish_events(client, HEALTHY)
    # Polling `describe` would load the node, because it counts the waiting events each time.
    with trio.move_on_after(HEALTHY_S_MAX):
        while await read_revision() < last_revision:  # noqa: ASYNC110
            await trio.sleep(0.05)
    took_s = time.monotonic() - began
    return (await count_completed() - before) / took_s


async def compare_failing(rounds: int, client: TrioClient) -> None:
    """The first round of each side warms it up."""
    # The event index does no work until it lags, so the first side would be spared its cost.
    for _ in range(INDEX_LAG_EVENTS_MAX // (2 * HEALTHY.events)):  # each event causes a put
        await healthy_rate(client)
    alone = [await healthy_rate(client) for _ in range(1 + rounds)]
    await publish_events(client, FAILING)
    beside = [await healthy_rate(client) for _ in range(1 + rounds)]
    name = f"healthy keys beside {FAILING.keys:,} failing keys"
    record_rates(name, beside[1:], alone[1:], "alone", at_least(0.8))


async def served_rate(client: TrioClient, handler: str, keys: int, arrivals_per_s: int) -> float:
    """Make calls at a fixed rate, whether or not the earlier ones have returned."""
    served_s: list[float] = []
    began = trio.current_time()

    async def call(key: str) -> None:
        with suppress(CallExpired):
            await client.call(handler, key=key, timeout=f"{1_000 * CALL_TIMEOUT_S}ms")
            served_s.append(trio.current_time() - began)

    async with trio.open_nursery() as nursery:
        for number in range(2 * OVERLOAD_S * arrivals_per_s):
            await trio.sleep_until(began + number / arrivals_per_s)
            nursery.start_soon(call, f"k{number % keys}")
    return sum(OVERLOAD_S <= each < 2 * OVERLOAD_S for each in served_s) / OVERLOAD_S


async def overload(handler: str, keys: int, client: TrioClient) -> None:
    for arrivals_per_s in ARRIVALS_PER_S:
        served = await served_rate(client, handler, keys, arrivals_per_s)
        name = f"{handler} can serve 10/s, and {arrivals_per_s}/s arrive"
        record(name, "/s", served, target=at_least(SERVED_TARGET))


async def call_beside_import(workload: Workload, pause_s: int, client: TrioClient) -> None:
    took_s: list[float] = []

    async def call(key: str) -> None:
        began = time.monotonic()
        with suppress(CallExpired):
            await client.call(workload.topic, key=key, timeout="5s")
            took_s.append(time.monotonic() - began)

    await publish_events(client, workload)
    await trio.sleep(pause_s)
    async with trio.open_nursery() as nursery:
        for number in range(CALLS_BESIDE_IMPORT):
            nursery.start_soon(call, f"idle{number}")
            await trio.sleep(0.05)
    longest_s = max(took_s) if len(took_s) == CALLS_BESIDE_IMPORT else math.inf
    record(f"the longest call beside {workload.events:,} events", "s", longest_s, target=at_most(1))


async def run_troubled(folder: Path, scenario: Callable[[TrioClient], Awaitable[None]]) -> None:
    async def has_joined() -> bool:
        with suppress(Rejected):  # a group does not exist yet
            groups = [await client.group(f"hook.{name}").describe() for name in TROUBLED_NAMES]
            return all(len(each["members"]) == 3 for each in groups)
        return False

    async with open_cluster(folder, TROUBLED_HOOKS, settings=ON_NODES) as client:
        await until(has_joined)
        await scenario(client)


async def compare_rates(folder: Path, rounds: int, events_percent: int) -> None:
    async with (
        open_cluster(folder, HOOKS, settings=ON_NODES) as nodes,
        open_cluster(folder, HOOKS, [*SUPERVISED, "bench_code"]) as worker,
    ):
        for client in (nodes, worker):
            await warm_up(client, WORKLOADS.values())
        for name, full in WORKLOADS.items():
            workload = full._replace(
                events=max(full.events * events_percent // 100 // BATCH, 1) * BATCH
            )
            sides = {
                "nodes": partial(handling_rate, nodes, workload),
                "worker": partial(handling_rate, worker, workload),
            }
            rates = await take_turns(sides, rounds)
            record_rates(name, rates["worker"], rates["nodes"], "on the nodes", WORKER_TARGET)


async def measure(folder: Path, rounds: int, only: str, events_percent: int) -> None:
    if only in "rates":
        await compare_rates(folder, rounds, events_percent)
    if only in "traceparent and batches":
        async with open_cluster(folder, HOOKS, settings=ON_NODES) as client:
            await compare_traced(client, rounds)
            record("the median batch with `batch_max=128`", "events", await median_batch(client))
    scenarios = {
        "failing keys": partial(compare_failing, rounds),
        "busy_key": partial(overload, "busy_key", 1),
        "busy_handler": partial(overload, "busy_handler", 1_000),
        **{name: partial(call_beside_import, *each) for name, each in IMPORTS.items()},
    }
    for name, scenario in scenarios.items():
        if only in name:
            await run_troubled(folder, scenario)


def main(rounds: int = 4, only: str = "", events_percent: int = 100) -> None:
    with benchmark("hooks") as folder:
        trio.run(measure, folder, rounds, only, events_percent)


if __name__ == "__main__":
    typer.run(main)
