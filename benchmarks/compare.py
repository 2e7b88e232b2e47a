"""Tremula and another system side by side in one run. See README.md.

Both clusters stand on loopback the whole time; the workloads take turns, so that both meet the
same minutes of the machine, and the one that is not measured is paused. Ours are measured by
`cluster bench`, whose client is Python and takes its share of the same processors; the others by
the lighter clients of this folder. Medians over the rounds, and the ratio that the project quotes.
"""

from __future__ import annotations

import argparse
import json
import math
import os
import signal
import statistics
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import AsyncExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

import trio

from benchmarks.peer_alone import PEERS, Bench, prepare
from benchmarks.peers.nats_wire import NatsFailed
from benchmarks.peers.peer_cluster import PeerCluster, PeerNotInstalled
from benchmarks.peers.queues.compare import compare_queues
from benchmarks.peers.queues.processes import QueueFailed
from benchmarks.peers.queues.servers import tree_cpu_seconds
from benchmarks.peers.queues.systems import SYSTEMS
from benchmarks.peers.rows import Row, describe_fsync_cost
from benchmarks.peers.targets import Target, at_least, at_most
from tests.harness.cleanup import run_program, scratch_folder
from tests.harness.processes import RealCluster
from tremula.client import ClientOptions, open_client

KEYS = 10_000
WARM_UP_S = 0.5


@dataclass(frozen=True, slots=True)
class Comparison:
    """One comparison between the peer's workloads and ours, with an optional target ratio.

    The peer's best workload counts in each round. Higher is better for the unit "/s", and lower for
    "ms". `settings` is extra configuration for our nodes. It is set per comparison so that other
    workloads do not pay for this one's handlers.
    """

    theirs: tuple[str, ...]
    ours: tuple[str, ...]
    target: Target | None
    unit: str = "/s"
    settings: str = ""

    def best_row(self, rows: Sequence[Row]) -> float:
        """Return the peer's best result."""
        if self.unit == "ms":
            return min(row.p50_ms for row in rows)
        return max(row.per_second for row in rows)


def _bench_options(
    workload: str, depth: int = 1, connections: int = 1, batch: int = 1
) -> tuple[str, ...]:
    """Return the options for `cluster bench`. `depth` is per connection."""
    return (
        "-w", workload, "--depth", str(depth), "--connections", str(connections),
        "--batch", str(batch),
    )  # fmt: skip


Round = tuple[float, float, float, float]
"""Our result, the peer's result, and each side's server CPU time per operation."""

HANDLER = '[hooks]\nmodules = ["cluster.bench.hook"]\n'
HANDLE = ("hooks", "-w", "handle", "--events", "60000")

PAIRS = {
    "etcd": {
        "put, 64 in flight on 1": Comparison(
            ("put-64-on-1", "put-64-on-8"), _bench_options("put", 64), at_least(2.2, regression=2)
        ),
        "put, 64 in flight on 8": Comparison(
            ("put-64-on-8",), _bench_options("put", 8, 8), at_least(1.4, regression=1.9)
        ),
        "put, sequential": Comparison(("put-1",), _bench_options("put"), at_least(0.8)),
        "put, 100 per request, 16": Comparison(
            ("txn100-16-on-1", "txn100-16-on-8"),
            _bench_options("put", 16, batch=100),
            at_least(0.7, regression=0.45),
        ),
        "get, 64 in flight": Comparison(
            ("get-64-on-1", "get-64-on-8"), _bench_options("get", 64), at_least(2.5, regression=1.2)
        ),
        "events handled, to puts": Comparison(
            ("put-64-on-8",), HANDLE, at_least(1.5, regression=1.1), settings=HANDLER
        ),
        "write to subscriber, 200/s": Comparison(
            ("watch-200-per-s",), _bench_options("watch"), at_most(1.3), "ms"
        ),
    },
    "nats": {
        "publish, 64 in flight on 1": Comparison(
            ("publish-64-on-1",), _bench_options("publish", 64), at_least(1.3)
        ),
        "publish, 64 in flight on 8": Comparison(
            ("publish-64-on-8",), _bench_options("publish", 8, 8), at_least(1.3)
        ),
        "publish, 100 per batch, 16": Comparison(
            ("pipe100-16-on-1", "atomic100-16-on-1"),
            _bench_options("publish", 16, batch=100),
            at_least(0.8),
        ),
        "publish, sequential": Comparison(("publish-1",), _bench_options("publish"), None),
        "publish to consumer, 200/s": Comparison(
            ("deliver-200-per-s",), _bench_options("deliver"), None, "ms"
        ),
        "consume, partitioned by 3": Comparison(
            ("partitioned-3",), _bench_options("partitioned", 1, 3), None
        ),
        "consume, competing 3": Comparison(
            ("competing-3",), _bench_options("competing", 1, 3), None
        ),
    },
}


def ours(cluster: RealCluster, arguments: tuple[str, ...], seconds: float) -> dict[str, float]:
    """Run `cluster bench` in a subprocess.

    Return the throughput ("/s"), the median latency ("ms") and its "p99", client CPU in percent
    ("client") and server CPU time per operation ("us").
    """
    before = server_cpu_seconds(cluster)
    finished = run_program(
        [
            sys.executable, "-m", "cluster.cli", "bench", *arguments, "--json",
            "--seconds", str(seconds), "--warm-up", str(WARM_UP_S),
            "--keys", str(KEYS), "--in-turn",
        ],
        env={**os.environ, **cluster.cli_environment(), **cluster.environment},
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
    )  # fmt: skip
    finished.check_returncode()
    (result,) = json.loads(finished.stdout)["results"]
    if result["errors"]:
        raise RuntimeError(f"{arguments}: {result['errors']}")
    return {
        "/s": result["operations_per_s"],
        "ms": result["latency_ms"].get("p50", math.nan),
        "p99": result["latency_ms"].get("p99", math.nan),
        "client": result["client_cpu_percent"],
        "us": 1e6 * (server_cpu_seconds(cluster) - before)
        / (result["operations_per_s"] * (result["elapsed_s"] + WARM_UP_S)),
    }  # fmt: skip


def server_cpu_seconds(cluster: RealCluster) -> float:
    """Return the CPU time that our nodes and their handler hosts have used so far."""
    return sum(map(tree_cpu_seconds, our_processes(cluster)))


@contextmanager
def paused(processes: list[int]) -> Iterator[None]:
    """Suspend the cluster that is not being measured, since even an idle one sends heartbeats."""
    for process in processes:
        os.kill(process, signal.SIGSTOP)
    try:
        yield
    finally:
        for process in processes:
            os.kill(process, signal.SIGCONT)


def our_processes(*clusters: RealCluster) -> list[int]:
    return [node.pid for cluster in clusters for node in cluster.nodes.values()]


async def our_failover_seconds(cluster: RealCluster) -> float:
    """Return the seconds from kill -9 of our leader until a survivor acknowledges a put."""
    leader = await cluster.leader()
    survivors = [label for label in ("a", "b", "c") if label != leader]
    acknowledged = trio.Event()
    first: list[float] = []

    async def keep_putting(label: str) -> None:
        endpoint = cluster.endpoint(label)
        async with open_client([endpoint], options=ClientOptions()) as client:
            await client.put("bench/probe", b"0")
            connected.append(label)
            if len(connected) == len(survivors):
                ready.set()
            await killed.wait()
            await client.put("bench/probe", b"1")
            first.append(time.perf_counter())
            acknowledged.set()

    connected: list[str] = []
    ready, killed = trio.Event(), trio.Event()
    async with trio.open_nursery() as nursery:
        for label in survivors:
            nursery.start_soon(keep_putting, label)
        await ready.wait()
        begin = time.perf_counter()
        await cluster.kill(leader)
        killed.set()
        await acknowledged.wait()
        nursery.cancel_scope.cancel()
    await cluster.start(leader)
    await cluster.ready()
    return min(first) - begin


async def compare(options: argparse.Namespace, folder: Path) -> int:
    """Run all rounds and print the table. Return 1 if a ratio misses its bound."""
    (folder / "peer").mkdir()
    print(describe_fsync_cost(folder), file=sys.stderr)
    peer, bench = prepare(options.peer, options.binary, folder / "peer", options.seconds, KEYS)
    pairs = select_comparisons(options.peer, options.only)
    rates: dict[str, list[Round]] = {name: [] for name in pairs}
    gaps: list[tuple[float, float]] = []
    async with AsyncExitStack() as stack:
        clusters: dict[str, RealCluster] = {}
        for number, settings in enumerate(dict.fromkeys(pair.settings for pair in pairs.values())):
            cluster = RealCluster(folder / f"ours-{number}", settings=settings)
            clusters[settings] = await stack.enter_async_context(cluster)
            await cluster.ready()
        with peer:
            bench.fill()
            for number in range(1, options.rounds + 1):
                for name, pair in pairs.items():
                    cluster = clusters[pair.settings]
                    others = our_processes(*(each for each in clusters.values() if each != cluster))
                    with paused(others + our_processes(cluster)):
                        rows = [bench.workloads[one](one, number) for one in pair.theirs]
                    await cluster.leader()
                    with paused(others + peer.processes()):
                        mine = await trio.to_thread.run_sync(
                            ours, cluster, pair.ours, options.seconds
                        )
                    peer.leader()
                    costs = mine["us"], min(1e6 * sum(r.server_cores) / r.per_second for r in rows)
                    rates[name].append((mine[pair.unit], pair.best_row(rows), *costs))
                    print_round(number, name, mine, rows, pair.unit)
            if "kill-leader" in bench.workloads and options.failovers:
                gaps = await failovers(cluster, bench, options.failovers)
    return report(peer, pairs, rates, gaps)


async def failovers(cluster: RealCluster, bench: Bench, count: int) -> list[tuple[float, float]]:
    """Measure write downtime after kill -9 of the leader, as (ours, theirs) in seconds."""
    gaps: list[tuple[float, float]] = []
    for number in range(1, count + 1):
        gap = await our_failover_seconds(cluster)
        theirs = bench.workloads["kill-leader"]("kill-leader", number).p50_ms / 1000
        gaps.append((gap, theirs))
        print(f"{number} failover {gap:.3f} s {theirs:.3f} s", file=sys.stderr)
    return gaps


def select_comparisons(peer: str, only: Sequence[str]) -> dict[str, Comparison]:
    """Return the comparisons whose names contain an item of `only`, or all if it is empty."""
    pairs = PAIRS[peer]
    return {
        name: pair for name, pair in pairs.items() if not only or any(part in name for part in only)
    }


def print_round(
    number: int, name: str, mine: dict[str, float], rows: Sequence[Row], unit: str
) -> None:
    """Print one comparison's results for a round, with each client's CPU usage."""
    theirs = ", ".join(
        f"{row.workload} {row.p50_ms if unit == 'ms' else row.per_second:.1f}"
        f" (client {row.client_cores:.0%}, others {row.other_cores:.0%})"
        for row in rows
    )
    print(
        f"{number} {name:28} {mine[unit]:10.1f} (client {mine['client']:.0f}%)  {theirs}",
        file=sys.stderr,
    )


def report(
    peer: PeerCluster,
    pairs: dict[str, Comparison],
    rates: dict[str, list[Round]],
    gaps: list[tuple[float, float]],
) -> int:
    """Print the table of medians. The ratio is the median of the per-round ratios."""
    missed = 0
    print(f"{'workload':32} {'Tremula':>10} {peer.title:>12} {'ratio':>6} {'us each':>14}  target")
    for name, measured in rates.items():
        pair = pairs[name]
        mine, theirs, cost, their_cost = map(statistics.median, zip(*measured, strict=True))
        ratio = statistics.median(one / other for one, other, *_ in measured)
        verdict = ""
        if pair.target:
            missed += pair.target.fails(ratio)
            verdict = pair.target.verdict(ratio)
        costs = f"{cost:.0f} and {their_cost:.0f}"
        print(
            f"{name + ' (' + pair.unit + ')':32} {mine:10.1f} {theirs:12.1f} {ratio:6.2f}"
            f" {costs:>14}  {verdict}"
        )
    if gaps:
        own, other = ([gap[i] for gap in gaps] for i in (0, 1))
        print(
            f"{'kill -9 to next write (s)':32} {statistics.median(own):10.3f}"
            f" {statistics.median(other):12.3f}   worst {max(own):.3f} and {max(other):.3f}"
        )
    return 1 if missed else 0


def main() -> int:
    parser = argparse.ArgumentParser(prog="./dev bench compare", description=__doc__)
    parser.add_argument(
        "--peer", choices=(*PEERS, *SYSTEMS), action="append",
        help="default: etcd; give it several times for job queues",
    )  # fmt: skip
    parser.add_argument(
        "--binary", metavar="PATH", help="of the peer (default: in PATH); job queues: a Python"
    )
    parser.add_argument("--seconds", type=float, default=3.0, help="per workload and round")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--failovers", type=int, default=10, help="etcd only")
    parser.add_argument("--only", nargs="*", default=(), help="parts of names of workloads")
    options = parser.parse_args()
    peers = list(dict.fromkeys(options.peer or ["etcd"]))
    queues = [peer for peer in peers if peer in SYSTEMS]
    if len(peers) > 1 and queues != peers:
        parser.error("etcd and nats are compared alone, job queues with each other")
    options.peer = peers[0]
    available = ["jobs"] if queues else PAIRS[options.peer]
    if options.only and not any(part in name for part in options.only for name in available):
        parser.error(f"--only: there are {'; '.join(available)}")
    try:
        with scratch_folder("compare-") as folder:
            if queues:
                return compare_queues(queues, options, folder)
            return trio.run(compare, options, folder)
    except (PeerNotInstalled, NatsFailed, QueueFailed) as error:
        print(error, file=sys.stderr)
        return 2


if __name__ == "__main__":
    sys.exit(main())
