"""Compare the workers with Celery's prefork pool and with release 0.6.

    ./dev bench workers --celery /tmp/queues/bin/python

Each rate is the drain of a backlog, until the server has recorded all completions. Each comparison
starts only the processes that it needs, since idle nodes and workers use CPU time too. Its two
sides take turns. queues/README.md says how to install Celery and Redis. `--only release` needs
neither.
"""

import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import ExitStack, asynccontextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from statistics import median

import trio
import typer

from benchmarks.peers.queues.processes import Programs
from benchmarks.peers.queues.servers import RedisServer
from benchmarks.peers.queues.systems import SYSTEMS
from tests.harness.previous_release import previous_release
from tests.harness.processes import RealCluster
from tests.harness.waiting import until
from tests.harness.worker_processes import SUPERVISED, WorkerProcess
from tremula import TrioClient, start_workflow, submit
from tremula.effects import Effect

JOBS = """
import sys, time
from tremula import job, open_client, workflow
@job("node", concurrency=16)
def empty(job): pass
@job("node")
def busy(job):
    end = time.process_time() + 0.2
    while time.process_time() < end: pass
@job("node")
def spin(job): sum(range(10**15))
@workflow("node", concurrency=16)
def steps(run):
    for _ in range(3): run.step("empty", lambda: None)
if __name__ == "__main__":
    with open_client() as client:
        client.work("threads", {"empty": empty, "steps": steps}, concurrency=4)
"""
ON_NODES = '[hooks]\nmodules = ["bench_code"]\n'
PAYLOAD = "x" * 100
Rate = Callable[[], Awaitable[float]]


async def drain_rate(client: TrioClient, name: str, job: Effect, count: int) -> float:
    queue = client.queue(name)
    await (await client.submit(name, "empty")).wait(timeout="1m")
    await queue.pause()
    *_, last = await client.submit_many([job] * count)

    async def is_empty() -> bool:
        info = await queue.info()
        assert not info["dead"]
        return not info["waiting"] + info["running"]

    began = time.monotonic()
    await queue.resume()
    await last.wait(timeout="5m")  # polling would take CPU time from the workers
    await until(is_empty)
    return count / (time.monotonic() - began)


def celery_rate(programs: Programs, count: int) -> float:
    with programs.paused_workers():
        programs.submit(count)
    began = time.monotonic()
    return count / (programs.finish() - began)


async def slot_delay_s(client: TrioClient) -> float:
    """Return how long after the time limit and the grace period the next job has completed."""
    began = time.monotonic()
    await client.submit("one", "spin", timeout="500ms", max_attempts=1)
    await (await client.submit("one", "empty")).wait()
    return time.monotonic() - began - 1.0


@asynccontextmanager
async def open_cluster(
    folder: Path,
    code: str,
    *workers: list[str],
    settings: str = "",
    release: dict[str, str] | None = None,
    names: tuple[str, ...] = ("a", "b", "c"),
) -> AsyncIterator[TrioClient]:
    """Run the nodes and the workers, from this checkout unless `release` is given."""
    folder = Path(tempfile.mkdtemp(dir=folder))
    await trio.Path(folder / "bench_code.py").write_text(code)
    async with (
        RealCluster(folder, names=names, settings=settings, environment=release) as cluster,
        cluster.client() as client,
    ):
        # The leader comes first, so that an election does not decide which side has the extra hop.
        labels = dict.fromkeys([await cluster.leader(), *cluster.nodes])
        endpoints = cluster.cli_environment(labels)["TREMULA_ENDPOINTS"]
        with ExitStack() as stack:
            for arguments in workers:
                stack.enter_context(WorkerProcess(endpoints, folder, *arguments, **release or {}))
            yield client


def supervised(queue: str, processes: int) -> list[str]:
    flags = f"--queue={queue}", f"--concurrency={processes}", "--grace=500ms"
    return [*SUPERVISED, "bench_code", *flags]


async def take_turns(sides: Mapping[str, Rate], rounds: int) -> dict[str, list[float]]:
    """Measure each side once per round, in the opposite order in every other round."""
    rates: dict[str, list[float]] = {name: [] for name in sides}
    for number in range(rounds):
        for name in reversed(rates) if number % 2 else rates:
            rates[name].append(await sides[name]())
    return rates


def report(title: str, measured: list[float], baseline: list[float]) -> None:
    """Print the median rates, and the median and range of the rounds' ratios."""
    ratios = [ours / theirs for ours, theirs in zip(measured, baseline, strict=True)]
    print(
        f"{title}: {median(measured):,.1f}/s and {median(baseline):,.1f}/s,"
        f" ratio {median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})",
        flush=True,
    )


async def compare(title: str, measured: Rate, baseline: Rate, rounds: int) -> None:
    report(title, **await take_turns({"measured": measured, "baseline": baseline}, rounds))


async def compare_with_celery(folder: Path, celery: str, rounds: int) -> None:
    # Celery may prefetch the whole backlog, so that its limit does not slow it down.
    options = "--pool=prefork", "--concurrency=2", "--prefetch-multiplier=5000"
    prefork = replace(SYSTEMS["celery"], worker_options=options)
    async with open_cluster(folder, JOBS, supervised("two", 2)) as client:
        with (
            RedisServer(folder) as redis,
            Programs(prefork, redis, celery, folder / "celery.log") as programs,
        ):
            programs.start_submitters(1)
            programs.submit(100)
            programs.start_workers(1)
            programs.finish()
            ours = partial(drain_rate, client, "two", submit("two", "empty", PAYLOAD), 10_000)
            theirs = partial(trio.to_thread.run_sync, celery_rate, programs, 1_500)
            await compare("supervised, Celery", ours, theirs, rounds)


async def compare_with_release(folder: Path, rounds: int) -> None:
    release = previous_release(folder / "release", 13)
    places = {
        "threads": partial(open_cluster, folder, JOBS, ["bench_code.py"]),
        "node": partial(open_cluster, folder, JOBS, settings=ON_NODES),
        "supervised": partial(open_cluster, folder, JOBS, supervised("supervised", 2)),
    }
    for queue, open_place in places.items():
        async with open_place() as new, open_place(release=release) as old:
            for kind, effect, count in (
                ("jobs", submit(queue, "empty", PAYLOAD), 4_000),
                ("workflows", start_workflow(f"{queue}/steps"), 150),
            ):
                sides = [partial(drain_rate, client, queue, effect, count) for client in (new, old)]
                await compare(f"{kind}, {queue}, 0.6", *sides, rounds)


async def compare_processes(folder: Path, rounds: int) -> None:
    async with open_cluster(folder, JOBS, supervised("one", 1), supervised("two", 2)) as client:
        two = partial(drain_rate, client, "two", submit("two", "busy"), 30)
        one = partial(drain_rate, client, "one", submit("one", "busy"), 15)
        await compare("two processes, one", two, one, rounds)
        print(f"a slot is free after {await slot_delay_s(client):.2f} s")


async def measure(folder: Path, celery: str, rounds: int, only: str) -> None:
    if only in "celery":
        await compare_with_celery(folder, celery, rounds)
    if only in "release":
        # Single rounds vary by a third, and this comparison must show a difference of a tenth.
        await compare_with_release(folder, 3 * rounds)
    if only in "processes":
        await compare_processes(folder, rounds)


def main(celery: str = "/tmp/queues/bin/python", rounds: int = 5, only: str = "") -> None:
    with tempfile.TemporaryDirectory() as folder:
        trio.run(measure, Path(folder), celery, rounds, only)


if __name__ == "__main__":
    typer.run(main)
