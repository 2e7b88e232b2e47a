"""Measure workflows against DBOS, Temporal and Celery chords. See README.md."""

from __future__ import annotations

import argparse
import re
import sys
from collections import defaultdict
from collections.abc import Callable
from contextlib import AbstractContextManager
from functools import partial
from pathlib import Path
from statistics import median
from urllib.request import urlopen

import trio

from benchmarks.peers.peer_cluster import HOST, PeerNotInstalled
from benchmarks.peers.queues.servers import PostgresServer, RedisServer
from benchmarks.peers.rows import describe_fsync_cost
from benchmarks.workflows.systems import Programs, TemporalServer, open_programs
from tests.harness.cleanup import scratch_folder
from tests.harness.processes import RealCluster

OURS = "tremula"
SERVERS = {"dbos": PostgresServer, "temporal": TemporalServer, "celery": RedisServer}
CONCURRENCY = 64
PUTS = 150


class Benchmark:
    """Each part prints its figures and its targets."""

    def __init__(self, options: argparse.Namespace, folder: Path) -> None:
        self.missed = 0
        self._options = options
        self._folder = folder

    async def steps(self) -> None:
        rates = defaultdict(list)

        def measure(name: str, programs: Programs) -> None:
            programs.rate(CONCURRENCY, 0)  # warm up
            rates[name].append(programs.rate(CONCURRENCY, self._options.seconds))
            print(f"{name} x{len(programs.processes)}: {rates[name][-1]:.1f} runs/s")

        for name in ("dbos", "temporal"):
            self._measure_peer(name, measure)
        async with RealCluster(self._folder / "steps") as cluster:
            self._measure(partial(_our_programs, cluster), partial(measure, OURS))
        peers = max(rates["dbos"] + rates["temporal"])
        self._target("runs per second, to the faster peer", max(rates[OURS]) / peers, least=3)

    async def alone(self) -> None:
        (folder := self._folder / "alone-dbos").mkdir()
        async with RealCluster(self._folder / "alone") as cluster:
            leader = await cluster.leader()
            with (
                PostgresServer(folder) as server,
                open_programs(self._options.python, "dbos", 1, [server.address]) as dbos,
            ):
                for via in (leader, min(cluster.nodes.keys() - {leader})):
                    with _our_programs(cluster, 1, via) as ours:
                        for steps in (5, 100):
                            self._compare_alone(ours, dbos, steps, via == leader)

    def _compare_alone(self, ours: Programs, dbos: Programs, steps: int, on_leader: bool) -> None:
        """Take turns, so that other load on the machine affects both. The first round warms up."""
        seconds = self._options.seconds / 20
        times = [[each.step_ms(steps, seconds) for each in (ours, dbos)] for _ in range(12)][1:]
        ratio = median(ours_ms / dbos_ms for ours_ms, dbos_ms in times)
        ours_ms, dbos_ms = map(median, zip(*times, strict=True))
        name = f"time per step of {steps} on {'the leader' if on_leader else 'a follower'}"
        print(f"{name}: {ours_ms:.2f} ms, DBOS {dbos_ms:.2f} ms, ratio {ratio:.2f}")
        if on_leader:
            self._target(f"{name}, to DBOS", ratio, most=1)

    async def calls(self) -> None:
        async with RealCluster(self._folder / "calls") as cluster:
            leader = await cluster.leader()
            follower = min(cluster.nodes.keys() - {leader})
            for via, role in ((leader, "the leader"), (follower, "a follower")):
                with _our_programs(cluster, 1, via) as ours:
                    for count in (1, 20):
                        self._compare_calls(ours, count, f"time per call of {count} on {role}")

    def _compare_calls(self, ours: Programs, count: int, name: str) -> None:
        """Compare `run.call` with a step that uses `client.call`. The first turn warms up."""
        times = ours.call("calls", count, self._options.seconds / 20, 12)[0][1:]
        run_ms, step_ms = map(median, zip(*times, strict=True))
        print(f"{name}: run.call {run_ms:.2f} ms, client.call in a step {step_ms:.2f} ms")
        self._target(f"{name}, to a step", median(run / step for run, step in times), most=1)

    async def children(self) -> None:
        times = defaultdict(list)

        def measure(name: str, programs: Programs) -> None:
            programs.fan_out_s(100)  # warm up
            times[name].append(programs.fan_out_s(self._options.children))
            print(f"{name} x{len(programs.processes)}: joined in {times[name][-1]:.2f} s")

        self._measure_peer("celery", measure)
        async with RealCluster(self._folder / "children") as cluster:
            self._measure(partial(_our_programs, cluster), partial(measure, OURS))
            self._target("longest apply in ms, at most", _longest_apply_ms(cluster), most=50)
        self._target("fan-out speed, to Celery", min(times["celery"]) / min(times[OURS]), least=3)

    async def length(self) -> None:
        async with RealCluster(self._folder / "length") as cluster:
            with _our_programs(cluster, 1) as ours:
                ratios = [ours.step_ms(1000, 0) / ours.step_ms(100, 1) for _ in range(3)]
        self._target("time per step of 1,000, to that of 100", median(ratios), most=1.1)

    async def waiting(self) -> None:
        """Compare two clusters in turns, so that other load on the machine affects both."""
        count = self._options.waiting
        async with (
            RealCluster(self._folder / "few") as few,
            RealCluster(self._folder / "many") as many,
        ):
            with _our_programs(few, 1), _our_programs(many, 1) as ours:
                (before,) = ours.call("suspend", count // 20)  # fills the worker's buffers
                (after,) = ours.call("suspend", count - count // 20)
                ratios = [await _put_cpu_s(many) / await _put_cpu_s(few) for _ in range(11)]
        self._target(f"CPU per put with {count:,} waiting runs, to none", median(ratios), most=1.1)
        self._target(f"worker's memory, to that with {count // 20:,}", after / before, most=1.1)

    def _measure_peer(self, name: str, measure: Callable[[str, Programs], None]) -> None:
        (self._folder / name).mkdir()
        with SERVERS[name](self._folder / name) as server:
            print(f"{name} on {server.title}")
            start = partial(open_programs, self._options.python, name, arguments=[server.address])
            self._measure(start, partial(measure, name))

    def _measure(
        self,
        start: Callable[[int], AbstractContextManager[Programs]],
        measure: Callable[[Programs], None],
    ) -> None:
        for count in self._options.processes:
            with start(count) as programs:
                measure(programs)

    def _target(self, name: str, value: float, *, least: float = 0, most: float = 0) -> None:
        is_met = value >= least if least else value <= most
        self.missed += not is_met
        bound = f">= {least}" if least else f"<= {most}"
        print(f"{name:52}{value:8.2f}  {bound}{'' if is_met else '  MISSED'}")


def _our_programs(
    cluster: RealCluster, count: int, via: str = ""
) -> AbstractContextManager[Programs]:
    environment = cluster.cli_environment([via] if via else ())
    return open_programs(sys.executable, OURS, count, environment=environment)


def _longest_apply_ms(cluster: RealCluster) -> float:
    """Return the bound of the lowest histogram bucket that has every apply of every node."""
    bounds = []
    for node in cluster.nodes.values():
        with urlopen(f"http://{HOST}:{node.ports.http}/metrics") as response:
            text = response.read().decode()
        buckets = re.findall(r'tremula_apply_seconds_bucket\{le="(.+)"\} (\d+)', text)
        bounds.append(min(float(bound) for bound, count in buckets if count == buckets[-1][1]))
    return max(bounds) * 1000


async def _put_cpu_s(cluster: RealCluster) -> float:
    """Return the CPU time of all nodes for sequential puts on the leader."""
    async with cluster.client(await cluster.leader()) as client:
        before = _cpu_s(cluster)
        for number in range(PUTS):
            await client.put(f"unrelated/{number}", b"x" * 100)
        return _cpu_s(cluster) - before


def _cpu_s(cluster: RealCluster) -> float:
    """Return the CPU time of the nodes' event loops, which is more precise than clock ticks."""
    files = (Path(f"/proc/{node.pid}/schedstat") for node in cluster.nodes.values())
    return sum(int(file.read_text().split()[0]) for file in files) / 1e9


def main() -> int:
    parts = ["steps", "alone", "calls", "children", "length", "waiting"]
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--python", default=sys.executable, help="has the peers' packages")
    parser.add_argument("--only", nargs="+", choices=parts, default=parts)
    parser.add_argument("--processes", nargs="+", type=int, default=[1, 2], help="the best counts")
    parser.add_argument("--seconds", type=float, default=5)
    parser.add_argument("--children", type=int, default=10_000)
    parser.add_argument("--waiting", type=int, default=100_000)
    options = parser.parse_args()
    with scratch_folder("tremula-workflows-") as folder:
        folder.chmod(0o711)  # PostgreSQL may run as another user
        print(describe_fsync_cost(folder))
        benchmark = Benchmark(options, folder)
        try:
            for part in options.only:
                trio.run(getattr(benchmark, part))
        except PeerNotInstalled as error:
            parser.error(str(error))
    return 1 if benchmark.missed else 0


if __name__ == "__main__":
    sys.exit(main())
