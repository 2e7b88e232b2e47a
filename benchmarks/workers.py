"""Compare jobs in two worker processes with Celery, RQ and procrastinate.

    ./dev bench workers --python /tmp/peers/bin/python

Each rate is the drain of a backlog, until the server has recorded all completions. The sides take
turns. See peers/queues/README.md.
"""

import sys
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import ExitStack, asynccontextmanager
from functools import partial
from pathlib import Path
from statistics import median

import trio
import typer

from benchmarks.peers.figures import benchmark, record
from benchmarks.peers.queues.processes import Programs
from benchmarks.peers.queues.systems import SYSTEMS, System
from benchmarks.peers.targets import Target, at_least
from tests.harness.processes import RealCluster
from tests.harness.waiting import until
from tests.harness.worker_processes import SUPERVISED, WorkerProcess
from tremula import TrioClient, submit
from tremula.effects import Effect

JOBS = """
import time
from tremula import job
@job("node")
def empty(job): pass
@job("node")
def clock(job): return time.monotonic()
"""
ON_NODES = '[hooks]\nmodules = ["bench_code"]\n'
OURS = "Tremula"
PAYLOAD = "x" * 100
SINGLES, SINGLES_PAUSE_S = 40, 0.02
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


def peer_rate(programs: Programs, count: int) -> float:
    with programs.paused_workers():
        programs.submit(count)
    began = time.monotonic()
    return count / (programs.finish() - began)


async def start_delay_ms(client: TrioClient, queue: str) -> float:
    """Return the median time from the submission of a single job to its start."""
    delays_s = []
    for _ in range(SINGLES):
        await trio.sleep(SINGLES_PAUSE_S)
        began = time.monotonic()
        delays_s.append(await (await client.submit(queue, "clock")).wait() - began)
    return 1000 * median(delays_s)


def peer_start_delay_ms(programs: Programs) -> float:
    delays_s = programs.single_job_latencies(SINGLES)
    programs.finish()
    return 1000 * median(delays_s)


@asynccontextmanager
async def open_cluster(
    folder: Path,
    code: str,
    *workers: list[str],
    settings: str = "",
    environment: dict[str, str] | None = None,
    names: tuple[str, ...] = ("a", "b", "c"),
) -> AsyncIterator[TrioClient]:
    """Run the nodes and the workers. `environment` is for the nodes."""
    folder = Path(tempfile.mkdtemp(dir=folder))
    await trio.Path(folder / "bench_code.py").write_text(code)
    async with (
        RealCluster(folder, names=names, settings=settings, environment=environment) as cluster,
        cluster.client() as client,
    ):
        # The leader comes first, so that an election does not decide which side has the extra hop.
        labels = dict.fromkeys([await cluster.leader(), *cluster.nodes])
        endpoints = cluster.cli_environment(labels)["TREMULA_ENDPOINTS"]
        with ExitStack() as stack:
            for arguments in workers:
                stack.enter_context(WorkerProcess(endpoints, folder, *arguments))
            yield client


async def take_turns(sides: Mapping[str, Rate], rounds: int) -> dict[str, list[float]]:
    """Measure each side once per round, in the opposite order in every other round."""
    rates: dict[str, list[float]] = {name: [] for name in sides}
    for number in range(rounds):
        for name in reversed(rates) if number % 2 else rates:
            rates[name].append(await sides[name]())
    return rates


def record_rates(
    name: str, rates: list[float], peer_rates: list[float], peer: str, target: Target | None = None
) -> None:
    for rate, peer_rate in zip(rates, peer_rates, strict=True):
        record(name, "/s", rate, peer_rate, peer, ratio_target=target)


def start_peer(stack: ExitStack, system: System, python: str, folder: Path) -> Programs:
    folder.mkdir()
    server = stack.enter_context(system.server(folder))
    programs = stack.enter_context(Programs(system, server, python, folder / "programs.log"))
    programs.start_submitters(1)
    programs.submit(100)
    programs.start_workers(system.workers)
    programs.finish()
    return programs


async def measure(folder: Path, python: str, rounds: int, jobs: int) -> None:
    worker = [*SUPERVISED, "bench_code", "--queue=two", "--concurrency=2"]
    async with open_cluster(folder, JOBS, worker) as client:
        with ExitStack() as stack:
            rates = {
                OURS: partial(drain_rate, client, "two", submit("two", "empty", PAYLOAD), jobs)
            }
            delays = {OURS: partial(start_delay_ms, client, "two")}
            for system in SYSTEMS.values():
                programs = start_peer(stack, system, python, folder / system.name)
                in_thread = trio.to_thread.run_sync
                rates[system.title] = partial(in_thread, peer_rate, programs, jobs // 10)
                delays[system.title] = partial(in_thread, peer_start_delay_ms, programs)
            for name, unit, sides, target in (
                ("empty jobs in two worker processes", "/s", rates, at_least(5)),
                ("submission to start, one at a time", "ms", delays, None),
            ):
                found = await take_turns(sides, rounds)
                for peer in (system.title for system in SYSTEMS.values()):
                    for ours, theirs in zip(found[OURS], found[peer], strict=True):
                        record(name, unit, ours, theirs, peer, ratio_target=target)


def main(python: str = sys.executable, rounds: int = 5, jobs: int = 10_000) -> None:
    """The other queues get a tenth of the jobs. `python` has their packages."""
    with benchmark("workers") as folder:
        trio.run(measure, folder, python, rounds, jobs)


if __name__ == "__main__":
    typer.run(main)
