"""Compare the workers with Celery's prefork pool and with release 0.4.

    python -m tests.peers.workers --celery /tmp/queues/bin/python

Each rate is the drain of a backlog, until the server has recorded all completions. The systems
take turns, and the medians are printed. queues/README.md says how to install Celery and Redis.
"""

import tempfile
import time
from collections import defaultdict
from contextlib import AsyncExitStack
from dataclasses import replace
from pathlib import Path
from statistics import median

import trio
import typer

from tests.peers.queues.processes import Programs
from tests.peers.queues.servers import RedisServer
from tests.peers.queues.systems import SYSTEMS
from tests.real.previous_release import previous_release
from tests.real.processes import RealCluster
from tests.waiting import until
from tests.worker.processes import SUPERVISED, WorkerProcess
from tremula import TrioClient, submit

JOBS = """
import sys, time
from tremula import job, open_client
@job("node", concurrency=16)
def empty(job): pass
@job("node")
def busy(job):
    end = time.process_time() + 0.2
    while time.process_time() < end: pass
@job("node")
def spin(job): sum(range(10**15))
if __name__ == "__main__":
    with open_client() as client:
        client.work("threads", lambda job: None, concurrency=4)
"""
RATIOS = (
    ("supervised", "Celery prefork"),
    ("threads", "threads of 0.4"),
    ("node", "node of 0.4"),
    ("CPU, two processes", "CPU, one process"),
)


async def drain_rate(client: TrioClient, name: str, job: str, count: int) -> float:
    queue = client.queue(name)
    await (await client.submit(name, "empty")).wait(timeout="1m")
    await queue.pause()
    await client.submit_many([submit(name, job, "x" * 100)] * count)

    async def is_empty() -> bool:
        info = await queue.info()
        assert not info["dead"]
        return not info["waiting"] + info["running"]

    began = time.monotonic()
    await queue.resume()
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


async def start_cluster(stack: AsyncExitStack, folder: Path, release: dict[str, str]) -> TrioClient:
    """Start three nodes and their workers, from this checkout unless `release` is given."""
    await trio.Path(folder).mkdir()
    await trio.Path(folder / "bench_jobs.py").write_text(JOBS)
    settings = '[hooks]\nmodules = ["bench_jobs"]\n'
    cluster = await stack.enter_async_context(
        RealCluster(folder, settings=settings, environment=release or None)
    )
    endpoints = cluster.cli_environment()["TREMULA_ENDPOINTS"]
    stack.enter_context(WorkerProcess(endpoints, folder, "bench_jobs.py", **release))
    for queue, processes in () if release else (("one", 1), ("two", 2)):
        flags = f"--queue={queue}", f"--concurrency={processes}", "--grace=500ms"
        stack.enter_context(WorkerProcess(endpoints, folder, *SUPERVISED, "bench_jobs", *flags))
    return await stack.enter_async_context(cluster.client())


async def measure(folder: Path, celery: str, rounds: int) -> None:
    rates = defaultdict(list)
    # Celery may prefetch the whole backlog, so that its limit does not slow it down.
    options = "--pool=prefork", "--concurrency=2", "--prefetch-multiplier=5000"
    prefork = replace(SYSTEMS["celery"], worker_options=options)
    async with AsyncExitStack() as stack:
        new = await start_cluster(stack, folder / "new", {})
        old = await start_cluster(stack, folder / "old", previous_release(folder / "release", 11))
        redis = stack.enter_context(RedisServer(folder))
        programs = stack.enter_context(Programs(prefork, redis, celery, folder / "celery.log"))
        programs.start_submitters(1)
        programs.submit(100)
        programs.start_workers(1)
        programs.finish()
        for _ in range(rounds):
            rates["Celery prefork"].append(
                await trio.to_thread.run_sync(celery_rate, programs, 1_500)
            )
            for queue, count in (("threads", 4_000), ("node", 4_000)):
                rates[queue].append(await drain_rate(new, queue, "empty", count))
                rates[f"{queue} of 0.4"].append(await drain_rate(old, queue, "empty", count))
            rates["CPU, one process"].append(await drain_rate(new, "one", "busy", 15))
            rates["CPU, two processes"].append(await drain_rate(new, "two", "busy", 50))
            # Last, so that no other row runs while only the new nodes index these events.
            rates["supervised"].append(await drain_rate(new, "two", "empty", 10_000))
            print("; ".join(f"{name}: {rates[name][-1]:.1f}/s" for name in rates), flush=True)
        print(f"a slot is free after {await slot_delay_s(new):.2f} s")
    for name, baseline in RATIOS:
        print(f"{name} / {baseline}: {median(rates[name]) / median(rates[baseline]):.2f}")


def main(celery: str = "/tmp/queues/bin/python", rounds: int = 3) -> None:
    with tempfile.TemporaryDirectory() as folder:
        trio.run(measure, Path(folder), celery, rounds)


if __name__ == "__main__":
    typer.run(main)
