"""Measure workflows against DBOS, Temporal and Celery chords. See README.md."""

import argparse
import re
import sys
from collections.abc import Callable
from contextlib import AbstractContextManager, ExitStack
from pathlib import Path
from urllib.request import urlopen

import trio

from benchmarks.peers.figures import benchmark, record
from benchmarks.peers.peer_cluster import HOST
from benchmarks.peers.queues.servers import PostgresServer, RedisServer
from benchmarks.peers.targets import at_least, at_most
from benchmarks.workflows.systems import Programs, TemporalServer, open_programs
from tests.harness.processes import RealCluster

OURS = "tremula"
SERVERS = {"DBOS": PostgresServer, "Temporal": TemporalServer, "Celery": RedisServer}
CONCURRENCY = 64
PUTS = 150
UNCHANGED = at_least(0.9)


class Benchmark:
    """Each part records its figures."""

    def __init__(self, options: argparse.Namespace, folder: Path) -> None:
        self._options = options
        self._folder = folder

    async def steps(self) -> None:
        def rate(programs: Programs, is_warm_up: bool) -> float:
            return programs.rate(CONCURRENCY, 0 if is_warm_up else self._options.seconds)

        name = f"runs of five empty steps, {CONCURRENCY} at a time"
        async with RealCluster(self._folder / "steps") as cluster:
            self._compare(name, "/s", rate, cluster, ["DBOS", "Temporal"])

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
        place = "the leader" if on_leader else "a follower"
        name = f"time per step of a lone run of {steps} steps, on {place}"
        target = at_least(1) if on_leader else None
        for ours_ms, dbos_ms in times:
            record(name, "ms", ours_ms, dbos_ms, "DBOS", ratio_target=target)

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
        for run_ms, step_ms in times:
            record(name, "ms", run_ms, step_ms, "a step", ratio_target=at_least(1))

    async def children(self) -> None:
        def fan_out_s(programs: Programs, is_warm_up: bool) -> float:
            return programs.fan_out_s(100 if is_warm_up else self._options.children)

        name = f"{self._options.children:,} children and their join"
        async with RealCluster(self._folder / "children") as cluster:
            self._compare(name, "s", fan_out_s, cluster, ["Celery"])
            longest_ms = _longest_apply_ms(cluster)
        record("the longest apply meanwhile, at most", "ms", longest_ms, target=at_most(50))

    async def length(self) -> None:
        async with RealCluster(self._folder / "length") as cluster:
            with _our_programs(cluster, 1) as ours:
                for _ in range(self._options.rounds):
                    times_ms = ours.step_ms(1000, 0), ours.step_ms(100, 1)
                    name = "time per step of a run of 1,000 steps"
                    record(name, "ms", *times_ms, "of 100", ratio_target=UNCHANGED)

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
                name = f"CPU time of {PUTS} puts with {count:,} waiting runs"
                for _ in range(11):
                    times_s = await _put_cpu_s(many), await _put_cpu_s(few)
                    record(name, "s", *times_s, "with none", ratio_target=UNCHANGED)
        name = f"a worker's memory, relative to that with {count // 20:,} runs"
        record(name, "", after / before, target=at_most(1.1))

    def _compare(
        self,
        name: str,
        unit: str,
        measure: Callable[[Programs, bool], float],
        cluster: RealCluster,
        peers: list[str],
    ) -> None:
        """Start the workers of all systems, warm them up, and let them take turns."""
        count = self._options.processes
        with ExitStack() as stack:
            ours = stack.enter_context(_our_programs(cluster, count))
            theirs = {}
            for peer in peers:
                (self._folder / peer).mkdir()
                server = stack.enter_context(SERVERS[peer](self._folder / peer))
                start = open_programs(self._options.python, peer.lower(), count, [server.address])
                theirs[peer] = stack.enter_context(start)
            for programs in (ours, *theirs.values()):
                measure(programs, True)
            for _ in range(self._options.rounds):
                mine = measure(ours, False)
                for peer, programs in theirs.items():
                    other = measure(programs, False)
                    record(name, unit, mine, other, peer, ratio_target=at_least(3))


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


def main() -> None:
    parts = ["steps", "alone", "calls", "children", "length", "waiting"]
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--python", default=sys.executable, help="has the peers' packages")
    parser.add_argument("--only", nargs="+", choices=parts, default=parts)
    parser.add_argument("--processes", type=int, default=2, help="workers of each system")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=5)
    parser.add_argument("--children", type=int, default=10_000)
    parser.add_argument("--waiting", type=int, default=100_000)
    options = parser.parse_args()
    with benchmark("workflows") as folder:
        for part in options.only:
            trio.run(getattr(Benchmark(options, folder), part))


if __name__ == "__main__":
    main()
