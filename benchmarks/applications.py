"""Check that groups, timers, ranges and conflicts cost no more as an application grows.

    ./dev bench applications

See README.md.
"""

import time
from collections.abc import Iterable
from functools import partial
from pathlib import Path

import trio
import typer

from benchmarks.hooks import BATCH, wait_handled
from benchmarks.workers import ON_NODES, compare, open_cluster, supervised
from tests.harness.cleanup import scratch_folder
from tests.harness.waiting import until
from tremula import Effect, TrioClient, publish, put, submit

PER_EVENT = 100  # the timers that an event sets, or the keys that it reads
HOOKS = f"""
from tremula import HookGroup, hook, publish_later
@hook("single.*")
def single(context): pass
@hook("timers")
def timers(context):
    names = map(str, range({PER_EVENT}))
    return [publish_later("timers", b"", key=context.key, delay="1d", name=n) for n in names]
@hook("ranges")
def ranges(context):
    assert len(context.store.range(prefix=context.key + "/")) == {PER_EVENT}
    context.store.put("last", context.key)
group = HookGroup("group")
""" + "".join(f'@group.hook("group.{n}")\ndef function{n}(context): pass\n' for n in range(10))
HANDLERS = 4
SAMPLES = 200  # events in a round of timers or ranges
CONFLICTS = """
import time
from tremula import hook, job
@job("q", max_attempts=1)
def add(context):
    with open(context.content(), "a") as runs: runs.write(".")
    context.store.put("total", (context.store.get("total", int) or 0) + 1)
@job("q", max_attempts=1)
def slow(context):
    context.store.put("copy", context.store.get("busy", int) or 0)
    time.sleep(3)
@hook("update", start="earliest")
def update(context):
    context.store.put("busy", (context.store.get("busy", int) or 0) + 1)
"""


async def handling_rate(client: TrioClient, handler: str, events: list[Effect]) -> float:
    began = time.monotonic()
    for start in range(0, len(events), BATCH):
        first, count = await client.publish_batch(events[start : start + BATCH])
    await wait_handled(client, handler, first + count - 1)
    return len(events) / (time.monotonic() - began)


async def ten_topics_rate(client: TrioClient, handler: str) -> float:
    events = [publish(f"{handler}.{n % 10}", bytes(100), key=str(n % 999)) for n in range(10_000)]
    return await handling_rate(client, handler, events)


async def keyed_rate(client: TrioClient, handler: str, keys: Iterable[int]) -> float:
    """Return the timers that are set, or the keys that are read, per second."""
    events = [publish(handler, b"", key=str(key)) for key in keys]
    return PER_EVENT * await handling_rate(client, handler, events)


async def add_timers(client: TrioClient, keys: range) -> None:
    await keyed_rate(client, "timers", keys)


async def add_ranges(client: TrioClient, keys: range) -> None:
    for key in keys:
        await client.batch([put(f"{key}/{number}", number) for number in range(PER_EVENT)])


async def wait_until_ready(client: TrioClient) -> None:
    async def has_handlers() -> bool:
        return sum(each["registered"] for each in await client.hooks.list()) == HANDLERS

    await until(has_handlers)


async def report_contended_jobs(client: TrioClient, folder: Path, count: int) -> None:
    """Count the runs of jobs that all get and put one key. None may die."""
    path = trio.Path(folder / f"runs-{count}")
    await client.put("total", 0)
    began = time.monotonic()
    jobs = await client.submit_many([submit("q", "add", str(path))] * count)
    for job in reversed(jobs):  # most have finished by the time of their request
        await job.wait(timeout="30m")
    rate = count / (time.monotonic() - began)
    total = await client.get("total")
    assert total is not None
    assert int(total.value) == count
    runs = len(await path.read_text()) / count
    print(f"{count:,} contended jobs: {runs:.2f} runs each (target 2.5), {rate:.0f}/s", flush=True)


async def report_slow_job(client: TrioClient) -> None:
    """Time a job of 3 s whose key a hook keeps updating, and a client writes in its second run."""

    async def update() -> None:
        while True:
            await client.publish("update", "")
            await trio.sleep(0.2)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(update)
        await until(partial(client.get, "busy"))
        began = time.monotonic()
        job = await client.submit("q", "slow")
        await trio.sleep(4.5)
        written_at = time.monotonic()
        await client.put("busy", -1)
        write_ms = 1000 * (time.monotonic() - written_at)
        await job.wait(timeout="5m")
        took_s = time.monotonic() - began
        print(f"a job of 3 s: {took_s:.1f} s (target 10), the write {write_ms:.0f} ms", flush=True)
        nursery.cancel_scope.cancel()


async def measure_conflicts(folder: Path, jobs: int) -> None:
    worker = [*supervised("q", 2), "--hook=update"]
    async with open_cluster(folder, CONFLICTS, worker, names=("a",)) as client:
        await report_slow_job(client)
        for count in (jobs // 10, jobs):
            await report_contended_jobs(client, folder, count)


async def measure(folder: Path, rounds: int, size: int, only: str) -> None:
    open_node = partial(open_cluster, folder, HOOKS, settings=ON_NODES, names=("a",))
    async with open_node() as large, open_node() as small:
        for client in (large, small):
            await wait_until_ready(client)
        if only in "group":
            sides = [partial(ten_topics_rate, small, each) for each in ("group", "single")]
            await compare("a group of ten functions, one hook (target 0.9)", *sides, rounds)
        for handler, fill in (("timers", add_timers), ("ranges", add_ranges)):
            if only not in handler:
                continue
            print(f"filling the nodes for {handler}", flush=True)
            sides = []
            for client, count in ((large, size), (small, size // 10)):
                await fill(client, keys := range(count // PER_EVENT))
                sample = [number * len(keys) // SAMPLES for number in range(SAMPLES)]
                sides.append(partial(keyed_rate, client, handler, sample))
            await compare(f"{handler}: {size:,} stored, {size // 10:,} (target 1)", *sides, rounds)


def main(rounds: int = 6, size: int = 900_000, jobs: int = 10_000, only: str = "") -> None:
    with scratch_folder("applications-") as folder:
        if only != "conflicts":
            trio.run(measure, folder, rounds, size, only)
        if only in "conflicts":
            trio.run(measure_conflicts, folder, jobs)


if __name__ == "__main__":
    typer.run(main)
