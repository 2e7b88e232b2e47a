"""Compare the native protocol with etcd or NATS JetStream. See README.md.

Both clusters stand on loopback the whole time; the workloads take turns, so that both meet the
same minutes of the machine, and the one that is not measured is paused. Ours are measured by
`cluster bench`, whose client is Python and takes its share of the same processors; the others by
the lighter clients of this folder.
"""

import argparse
import json
import math
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import AsyncExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

import trio

from benchmarks.peers.etcd_bench import EtcdBench
from benchmarks.peers.etcd_cluster import EtcdCluster, find_etcd
from benchmarks.peers.figures import benchmark, record
from benchmarks.peers.nats_bench import NatsBench
from benchmarks.peers.nats_cluster import NatsCluster, find_nats
from benchmarks.peers.peer_cluster import PeerCluster
from benchmarks.peers.queues.servers import tree_cpu_seconds
from benchmarks.peers.rows import Row
from benchmarks.peers.targets import Target, at_least
from tests.harness.cleanup import run_program
from tests.harness.processes import RealCluster
from tremula.client import ClientOptions, open_trio_client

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


Bench = EtcdBench | NatsBench
HANDLER = '[hooks]\nmodules = ["cluster.bench.hook"]\n'
HANDLE = ("hooks", "-w", "handle", "--events", "60000")

PAIRS = {
    "etcd": {
        "put, 64 in flight on 1 connection": Comparison(
            ("put-64-on-1", "put-64-on-8"), _bench_options("put", 64), at_least(2.2, regression=2)
        ),
        "put, 64 in flight on 8 connections": Comparison(
            ("put-64-on-8",), _bench_options("put", 8, 8), at_least(1.4, regression=1.9)
        ),
        "put, sequential": Comparison(("put-1",), _bench_options("put"), at_least(0.8)),
        "put, 100 per request, 16 in flight": Comparison(
            ("txn100-16-on-1", "txn100-16-on-8"),
            _bench_options("put", 16, batch=100),
            at_least(0.7, regression=0.45),
        ),
        "linearizable get, 64 in flight": Comparison(
            ("get-64-on-1", "get-64-on-8"), _bench_options("get", 64), at_least(2.5, regression=1.2)
        ),
        "events through a hook, against etcd's puts": Comparison(
            ("put-64-on-8",), HANDLE, at_least(1.5, regression=1.1), settings=HANDLER
        ),
        "write to subscriber, at 200/s": Comparison(
            ("watch-200-per-s",), _bench_options("watch"), at_least(0.77), "ms"
        ),
    },
    "nats": {
        "publish, 64 in flight on 1 connection": Comparison(
            ("publish-64-on-1",), _bench_options("publish", 64), at_least(1.3)
        ),
        "publish, 64 in flight on 8 connections": Comparison(
            ("publish-64-on-8",), _bench_options("publish", 8, 8), at_least(1.3)
        ),
        "publish, 100 per batch, 16 in flight": Comparison(
            ("pipe100-16-on-1", "atomic100-16-on-1"),
            _bench_options("publish", 16, batch=100),
            at_least(0.8),
        ),
        "publish, sequential": Comparison(("publish-1",), _bench_options("publish"), None),
        "publish to consumer, at 200/s": Comparison(
            ("deliver-200-per-s",), _bench_options("deliver"), None, "ms"
        ),
        "consume, three members, partitioned": Comparison(
            ("partitioned-3",), _bench_options("partitioned", 1, 3), None
        ),
        "consume and acknowledge, three members, competing": Comparison(
            ("competing-3",), _bench_options("competing", 1, 3), None
        ),
    },
}


def ours(cluster: RealCluster, arguments: tuple[str, ...], seconds: float) -> dict[str, float]:
    """Run `cluster bench` in a subprocess.

    Return the throughput ("/s"), the median latency ("ms"), client CPU in percent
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
        async with open_trio_client([endpoint], options=ClientOptions()) as client:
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


def prepare(options: argparse.Namespace, folder: Path) -> tuple[PeerCluster, Bench]:
    """Return the peer's cluster, not yet started, and its workloads."""
    folder.mkdir()
    if options.peer == "nats":
        nats = NatsCluster(find_nats(options.binary), folder)
        return nats, NatsBench(nats, options.seconds)
    etcd = EtcdCluster(find_etcd(options.binary), folder)
    return etcd, EtcdBench(etcd, options.seconds, KEYS)


async def compare(options: argparse.Namespace, folder: Path) -> None:
    peer, bench = prepare(options, folder / "peer")
    pairs = select_comparisons(options.peer, options.only)
    async with AsyncExitStack() as stack:
        clusters: dict[str, RealCluster] = {}
        for number, settings in enumerate(dict.fromkeys(pair.settings for pair in pairs.values())):
            cluster = RealCluster(folder / f"ours-{number}", settings=settings)
            clusters[settings] = await stack.enter_async_context(cluster)
            await cluster.ready()
        stack.enter_context(peer)
        bench.fill()
        for name, pair in [*pairs.items()] * options.rounds:
            cluster = clusters[pair.settings]
            others = our_processes(*(each for each in clusters.values() if each != cluster))
            with paused(others + our_processes(cluster)):
                rows = [bench.workloads[one]() for one in pair.theirs]
            await cluster.leader()
            with paused(others + peer.processes()):
                mine = await trio.to_thread.run_sync(ours, cluster, pair.ours, options.seconds)
            peer.leader()
            theirs = pair.best_row(rows)
            record(name, pair.unit, mine[pair.unit], theirs, peer.name, ratio_target=pair.target)
            print_cpu_usage(mine, rows)
        for _ in range(options.failovers if "kill-leader" in bench.workloads else 0):
            gap_s = await our_failover_seconds(cluster)
            their_gap_s = bench.workloads["kill-leader"]().p50_ms / 1000
            record("leader's `kill -9` to the next write", "s", gap_s, their_gap_s, peer.name)


def select_comparisons(peer: str, only: Sequence[str]) -> dict[str, Comparison]:
    """Return the comparisons whose names contain an item of `only`, or all if it is empty."""
    pairs = PAIRS[peer]
    return {
        name: pair for name, pair in pairs.items() if not only or any(part in name for part in only)
    }


def print_cpu_usage(mine: dict[str, float], rows: Sequence[Row]) -> None:
    """Show whether a client or other work on the machine has limited a round."""
    print(f"    Tremula: {mine['us']:.0f} us each, client {mine['client']:.0f}%", file=sys.stderr)
    for row in rows:
        print(
            f"    peer: {1e6 * row.server_cores / row.per_second:.0f} us each,"
            f" client {row.client_cores:.0%}, others {row.other_cores:.0%}, {row.failed} failed",
            file=sys.stderr,
        )


def main() -> None:
    parser = argparse.ArgumentParser(prog="./dev bench compare", description=__doc__)
    parser.add_argument("--peer", choices=PAIRS, default="etcd")
    parser.add_argument("--binary", metavar="PATH", help="of the peer (default: in PATH)")
    parser.add_argument("--seconds", type=float, default=3.0, help="per workload and round")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--failovers", type=int, default=10, help="etcd only")
    parser.add_argument("--only", nargs="*", default=(), help="parts of names of workloads")
    options = parser.parse_args()
    if not select_comparisons(options.peer, options.only):
        parser.error(f"--only: there are {'; '.join(PAIRS[options.peer])}")
    with benchmark("compare") as folder:
        trio.run(compare, options, folder)


if __name__ == "__main__":
    main()
