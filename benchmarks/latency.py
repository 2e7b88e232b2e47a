"""Time each path from a request to its visible result, to find fixed waits.

    ./dev bench latency [--only TEXT]

Requests are sent one at a time, in turn with a plain put. A timer may start with a request or with
the one before it, so each path is timed both back to back and after a pause.
"""

import random
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from secrets import token_hex
from typing import Any, NamedTuple

import trio
import typer

from benchmarks.peers.figures import benchmark, record
from benchmarks.peers.targets import at_least
from benchmarks.workers import ON_NODES, open_cluster
from tests.harness.worker_processes import SUPERVISED
from tremula import TrioClient, put, submit
from tremula.errors import JobFailed

CODE = """
import asyncio
from tremula import hook, job, publish, put, respond, workflow

def done(key): return put(f"seen/{key}", b"")
async def hang(client, key):
    await client.put(f"seen/{key}", b"")
    await asyncio.sleep(60)

@hook("write", start="earliest")
def write(context): return done(context.key)
@hook("call", start="earliest")
def call(context): return respond(context.event, b"")
@hook("chain", start="earliest")
def chain(context, left: int):
    return publish("chain", left - 1, key=context.key) if left else done(context.key)
@hook(keys="source/")
def derive(context, change): return done(change.key.removeprefix("source/"))
@hook("quiet", start="earliest")
def quiet(context): pass
@hook("pair", start="earliest")
def first(context): pass
@hook("pair", start="earliest", after=["first"])
def second(context): return done(context.key)

@job("q")
def empty(job): pass
@job("q")
def writes(job): return done(job.content())
@job("q")
async def hangs(job):
    await job.client.put(f"seen/{job.content()}", b"")
    while not job.cancelled: await asyncio.sleep(0.002)

@workflow("q")
async def steps(run):
    for _ in range(3): await run.step("empty", asyncio.sleep, 0)
@workflow("q")
async def parent(run): await run.child("child", empty)
@workflow("q")
async def waits(run):
    await run.step("ready", done, run.id)
    await run.wait_for_signal("go")
@workflow("q")
async def busy(run):
    step = asyncio.ensure_future(run.step("hang", hang, run.context.client, run.id))
    await run.wait_for_signal("go")
    step.cancel()
"""
NODE_CODE = """
@hook("long", start="earliest", execution_mode="job")
def long(context): return done(context.key)
"""
PAUSE_S = 0.06  # on average; random, so that the requests do not keep step with a timer
DELAY_MS = 100


class Trial:
    """One request, with a key of its own."""

    def __init__(self, client: TrioClient, changes: AsyncIterator[Any], pause_s: float) -> None:
        self.client = client
        self.key = token_hex(8)
        self.began = time.perf_counter()
        self.ended: float | None = None  # if the cleanup is not to be timed
        self._changes = changes
        self._pause_s = pause_s

    async def begin(self) -> None:
        """Pause and start the clock. A path calls this again after any preparation."""
        await trio.sleep(self._pause_s)
        self.began = time.perf_counter()

    async def seen(self, request: Awaitable[Any]) -> Any:
        """Return a request's result once a watch has seen the write that it causes."""
        result = await request
        while (await anext(self._changes)).key != f"seen/{self.key}":
            pass
        return result


async def plain_put(trial: Trial) -> None:
    await trial.client.put(trial.key, b"")


async def watched_put(prefix: str, trial: Trial) -> None:
    await trial.seen(trial.client.put(prefix + trial.key, b""))


async def hook_write(topic: str, trial: Trial) -> None:
    await trial.seen(trial.client.publish(topic, 4, key=trial.key))


async def reply(trial: Trial) -> None:
    await trial.client.emit_and_wait("call", b"", key=trial.key)


async def handled(name: str, trial: Trial) -> None:
    await trial.client.wait_handled(name, await trial.client.publish(name, b"", key=trial.key))


async def job_result(trial: Trial) -> None:
    await (await trial.client.submit("q", "empty")).wait()


async def job_write(trial: Trial) -> None:
    await trial.seen(trial.client.submit("q", "writes", trial.key))


async def job_beside_another(trial: Trial) -> None:
    other = await trial.seen(trial.client.submit("q", "hangs", trial.key))
    await trial.begin()
    await job_result(trial)
    trial.ended = time.perf_counter()
    await cancel(other)


async def keyed_jobs(trial: Trial) -> None:
    *_, last = await trial.client.submit_many([submit("q", "empty", key=trial.key)] * 5)
    await last.wait()


async def cancel(handle: Any) -> None:
    await handle.cancel()
    with suppress(JobFailed):
        await handle.wait()


async def job_cancel(trial: Trial) -> None:
    job = await trial.seen(trial.client.submit("q", "hangs", trial.key))
    await trial.begin()
    await cancel(job)


async def run_result(name: str, trial: Trial) -> None:
    await (await trial.client.start_workflow(f"q/{name}")).wait()


async def signal(run: Any) -> None:
    await run.signal("go")
    await run.wait()


async def end_run(name: str, end: Callable[[Any], Awaitable[None]], trial: Trial) -> None:
    run = await trial.seen(trial.client.start_workflow(f"q/{name}", id=trial.key))
    await trial.begin()
    await end(run)


async def consume(client: TrioClient, mode: Any) -> None:
    """Acknowledge each event with an effect, after as many nacks as its payload says."""
    group = client.group(mode)
    await group.create(mode, mode=mode, start="earliest")
    async with group.consume(auto_ack=False) as deliveries:
        async for delivery in deliveries:
            if delivery.attempt <= int(delivery.event.payload):
                await delivery.nack(delay="0s")
            else:
                delivery.ack_nowait([put(f"seen/{delivery.event.key}", b"")])


async def consumer_write(mode: str, trial: Trial, nacks: int = 0) -> None:
    await trial.seen(trial.client.publish(mode, nacks, key=trial.key))


async def lock_handover(trial: Trial) -> None:
    async def contend() -> None:
        async with trial.client.lock(trial.key):
            trial.ended = time.perf_counter()

    async with trio.open_nursery() as nursery, trial.client.lock(trial.key):
        nursery.start_soon(contend)
        while len(await trial.client.contenders(trial.key)) < 2:
            pass
        await trial.begin()


async def delayed_job(trial: Trial) -> None:
    trial.began += DELAY_MS / 1000
    await (await trial.client.submit("q", "empty", delay=f"{DELAY_MS}ms")).wait()


class Row(NamedTuple):
    name: str
    path: Callable[[Trial], Awaitable[object]]
    target_puts: float | None = None
    is_main: bool = False  # `--main-paths` selects it


ROWS = [
    Row("hook: write", partial(hook_write, "write"), 3.5, is_main=True),
    Row("hook: reply", reply, 3.5, is_main=True),
    Row("hook on keys: write", partial(watched_put, "source/"), 3.5),
    Row("hook: chain of five", partial(hook_write, "chain"), 10, is_main=True),
    Row("hook: wait_handled", partial(handled, "write")),
    Row("hook: wait_handled, no effects", partial(handled, "quiet")),
    Row("hook: after, no effects", partial(hook_write, "pair")),
    Row("job: result", job_result, is_main=True),
    Row("job: write", job_write),
    Row("job: result beside a long job", job_beside_another),
    Row("job: five of one key", keyed_jobs),
    Row("job: cancel", job_cancel),
    Row("workflow: three steps", partial(run_result, "steps")),
    Row("workflow: child", partial(run_result, "parent")),
    Row("workflow: signal", partial(end_run, "waits", signal)),
    Row("workflow: cancel", partial(end_run, "waits", cancel)),
    Row("workflow: signal during a step", partial(end_run, "busy", signal)),
    Row("workflow: cancel during a step", partial(end_run, "busy", cancel)),
]
NODE_ROWS = [
    Row("hook in job mode: write", partial(hook_write, "long")),
    Row("job: result beyond its delay", delayed_job),
    Row("partitioned consumer: write", partial(consumer_write, "partitioned")),
    Row("partitioned consumer: nack, write", partial(consumer_write, "partitioned", nacks=1)),
    Row("competing consumer: write", partial(consumer_write, "competing")),
    Row("competing consumer: nack, write", partial(consumer_write, "competing", nacks=1)),
    Row("watch", partial(watched_put, "seen/")),
    Row("lock: handover", lock_handover),
]


async def time_ms(path: Callable[[Trial], Awaitable[object]], trial: Trial) -> float:
    with trio.fail_after(60):
        await trial.begin()
        await path(trial)
    return 1000 * ((trial.ended or time.perf_counter()) - trial.began)


async def measure_row(
    place: str, row: Row, new_trial: Callable[[float], Trial], rounds: int
) -> None:
    await time_ms(row.path, new_trial(0))  # loads the code
    target = at_least(round(1 / row.target_puts, 3)) if row.target_puts else None
    for mean_pause_s, suffix in ((0, ""), (PAUSE_S, ", after a pause")):
        for _ in range(rounds):
            pause_s = mean_pause_s * random.uniform(0.5, 1.5)
            put_ms = await time_ms(plain_put, new_trial(pause_s))
            path_ms = await time_ms(row.path, new_trial(pause_s))
            name = f"{row.name}, {place}{suffix}"
            record(name, "ms", path_ms, put_ms, "a put", ratio_target=target)


async def measure_rows(client: TrioClient, place: str, rows: list[Row], rounds: int) -> None:
    async with client.watch("seen/") as changes, trio.open_nursery() as nursery:
        for mode in ("partitioned", "competing"):
            nursery.start_soon(consume, client, mode)
        for row in rows:
            await measure_row(place, row, partial(Trial, client, changes), rounds)
        nursery.cancel_scope.cancel()


async def measure(folder: Path, rounds: int, only: str, main_paths: bool) -> None:
    on_nodes = partial(open_cluster, folder, CODE + NODE_CODE, settings=ON_NODES)
    in_worker = partial(open_cluster, folder, CODE, [*SUPERVISED, "bench_code", "--concurrency=2"])
    for place, open_place, rows in (
        ("on the nodes", on_nodes, ROWS + NODE_ROWS),
        ("in a worker", in_worker, ROWS),
    ):
        selected = [row for row in rows if only in row.name and (row.is_main or not main_paths)]
        if selected:
            async with open_place() as client:
                await measure_rows(client, place, selected, rounds)


def main(rounds: int = 9, only: str = "", main_paths: bool = False) -> None:
    with benchmark("latency") as folder:
        trio.run(measure, folder, rounds, only, main_paths)


if __name__ == "__main__":
    typer.run(main)
