"""Compare this checkout with another one, such as the last release, in alternating rounds.

Each side runs its own nodes and its own `cluster bench`. See README.md.
"""

import argparse
import sys
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, closing
from functools import partial
from pathlib import Path
from statistics import median
from time import perf_counter
from typing import NamedTuple

import trio

from benchmarks.compare import (
    KEYS,
    PAIRS,
    WARM_UP_S,
    Comparison,
    our_failover_seconds,
    our_processes,
    ours,
    paused,
    server_cpu_seconds,
)
from benchmarks.peers import etcd_workloads
from benchmarks.peers.grpc_wire import GrpcConnection
from benchmarks.peers.peer_cluster import HOST
from benchmarks.peers.rows import describe_fsync_cost
from tests.harness.cleanup import scratch_folder
from tests.harness.etcd.ports import JsonClient, add_etcd_ports
from tests.harness.paths import ROOT
from tests.harness.processes import RealCluster
from tests.harness.waiting import until_sync
from tremula.client import TrioClient


class Side(NamedTuple):
    """The cluster of one checkout."""

    cluster: RealCluster
    etcd_ports: dict[str, int]


Result = tuple[float, float | None]
"""A rate or a time, and the servers' CPU time per operation in microseconds."""


class Workload(NamedTuple):
    """A row of the table. `measure` takes a side and a duration."""

    measure: Callable[[Side, float], Awaitable[Result]]
    settings: str = ""
    has_etcd_port: bool = False


async def run_bench(pair: Comparison, side: Side, seconds: float) -> Result:
    found = await trio.to_thread.run_sync(ours, side.cluster, pair.ours, seconds)
    return found[pair.unit], found["us"]


async def put_through_etcd_port(in_flight: int, side: Side, seconds: float) -> Result:
    port, calls = side.etcd_ports[await side.cluster.leader()], etcd_workloads.puts(KEYS)
    await trio.to_thread.run_sync(until_sync, JsonClient(port).is_healthy)
    with closing(GrpcConnection(HOST, port)) as connection:
        etcd_workloads.closed_loop([connection], in_flight, calls, WARM_UP_S)
        before = server_cpu_seconds(side.cluster)
        found = etcd_workloads.closed_loop([connection], in_flight, calls, seconds)
    assert not found.failed, f"{found.failed} calls did not finish"
    used_us = 1e6 * (server_cpu_seconds(side.cluster) - before)
    return found.calls / found.seconds, used_us / found.calls


async def deliver_at_followers(pause_s: float, side: Side, seconds: float) -> Result:
    """Return the median time from a publish at the leader to a subscriber at each follower."""
    cluster, leader = side.cluster, await side.cluster.leader()
    delays: list[float] = []

    async def subscribe(label: str, task_status: trio.TaskStatus[None]) -> None:
        async with cluster.client(label) as client, client.subscribe("bench.times") as events:
            task_status.started()
            async for event in events:
                delays.append(perf_counter() - float(event.data[0]))

    async with cluster.client(leader) as writer, trio.open_nursery() as nursery:
        for label in cluster.nodes.keys() - {leader}:
            await nursery.start(subscribe, label)
        nursery.cancel_scope.relative_deadline = seconds
        while True:
            await writer.publish("bench.times", str(perf_counter()).encode())
            await trio.sleep(pause_s)
    return 1000 * median(delays), None


async def repeat_at_followers(
    action: Callable[[TrioClient], Awaitable[object]], pause_s: float, side: Side, seconds: float
) -> Result:
    """Return the median time of an action at both followers, during a stream of writes."""
    cluster, leader = side.cluster, await side.cluster.leader()
    durations: list[float] = []

    async def repeat(label: str) -> None:
        async with cluster.client(label) as client:
            while perf_counter() < end:
                began = perf_counter()
                await action(client)
                durations.append(perf_counter() - began)
                await trio.sleep(pause_s)

    async with cluster.client(leader) as writer, trio.open_nursery() as nursery:
        end = perf_counter() + seconds
        for label in cluster.nodes.keys() - {leader}:
            nursery.start_soon(repeat, label)
        while nursery.child_tasks:
            await writer.put("bench/key", bytes(100))
    return 1000 * median(durations), None


async def take_lock(client: TrioClient) -> None:
    async with client.lock("bench"):
        pass


async def fan_out(side: Side, seconds: float) -> Result:
    """Return the rate of deliveries to 1,000 subscribers of one topic at the leader."""
    leader = await side.cluster.leader()
    async with AsyncExitStack() as stack:
        enter = stack.enter_async_context
        clients = [await enter(side.cluster.client(leader)) for _ in range(10)]
        readers = [await enter(client.subscribe("bench.all")) for client in clients * 100]
        for client in clients:
            await client.status()  # its subscriptions have started by the time of the response
        began, delivered = perf_counter(), 0
        while perf_counter() < began + seconds:
            await clients[0].publish("bench.all", bytes(100))
            delivered += len([await anext(reader) for reader in readers])
        return delivered / (perf_counter() - began), None


def at_followers(workload: str) -> Workload:
    options = "-w", workload, "--depth", "1", "--to", "followers"
    return Workload(partial(run_bench, Comparison((), options, None)))


async def fail_over(side: Side, seconds: float) -> Result:
    return 1000 * await our_failover_seconds(side.cluster), None


WORKLOADS = {
    **{
        f"{name} ({pair.unit})": Workload(partial(run_bench, pair), pair.settings)
        for pairs in PAIRS.values()
        for name, pair in pairs.items()
    },
    "etcd Put, sequential (/s)": Workload(partial(put_through_etcd_port, 1), has_etcd_port=True),
    "etcd Put, 64 in flight (/s)": Workload(partial(put_through_etcd_port, 64), has_etcd_port=True),
    "put at a follower (/s)": at_followers("put"),
    "get at a follower (/s)": at_followers("get"),
    "event at followers, 200/s (ms)": Workload(partial(deliver_at_followers, 0.004)),
    "event at followers, stream (ms)": Workload(partial(deliver_at_followers, 0)),
    "lock at followers, stream (ms)": Workload(partial(repeat_at_followers, take_lock, 0)),
    "rare get at followers (ms)": Workload(
        partial(repeat_at_followers, lambda client: client.get("bench/key"), 0.1)
    ),
    "fan-out to 1,000 (/s)": Workload(fan_out),
    "kill -9 to next write (ms)": Workload(fail_over),
}


async def compare(name: str, options: argparse.Namespace, folder: Path) -> None:
    """Measure one workload on two new clusters, and print its row."""
    workload = WORKLOADS[name]
    results: tuple[list[Result], list[Result]] = [], []
    async with AsyncExitStack() as stack:
        sides = []
        for label, root in (("this", ROOT), ("other", options.checkout.resolve())):
            source = {"PYTHONPATH": str(root), "PYTHONSAFEPATH": "1"}
            cluster = RealCluster(folder / label, settings=workload.settings, environment=source)
            sides.append(Side(cluster, add_etcd_ports(cluster) if workload.has_etcd_port else {}))
            await stack.enter_async_context(cluster)
        for number in range(options.rounds):
            for turn in (number % 2, 1 - number % 2):
                with paused(our_processes(sides[1 - turn].cluster)):
                    await sides[turn].cluster.leader()
                    results[turn].append(await workload.measure(sides[turn], options.seconds))
    rounds = list(zip(*results, strict=True))
    ratios = [this / other for (this, _), (other, _) in rounds]
    costs = [this / other for (_, this), (_, other) in rounds if this and other]
    this, other = (median(value for value, _ in side) for side in results)
    print(
        f"{name:56}{this:10.2f}{other:10.2f}{median(ratios):7.2f}"
        f"{min(ratios):6.2f}{max(ratios):6.2f}{f'{median(costs):6.2f}' if costs else ''}",
        flush=True,
    )


def main() -> None:
    parser = argparse.ArgumentParser(prog="./dev bench checkout", description=__doc__)
    parser.add_argument("checkout", type=Path, help="the folder of the other checkout")
    parser.add_argument("--seconds", type=float, default=2.0, help="per workload and round")
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--only", nargs="*", default=("",), help="parts of names of workloads")
    options = parser.parse_args()
    names = [name for name in WORKLOADS if any(part in name for part in options.only)]
    if not names:
        parser.error(f"--only: there are {'; '.join(WORKLOADS)}")
    if not (options.checkout / "cluster").is_dir():
        parser.error(f"{options.checkout} is not a checkout of Tremula")
    with scratch_folder("checkout-") as folder:
        print(describe_fsync_cost(folder), file=sys.stderr)
    print(f"{'workload':56}{'this':>10}{'other':>10}{'ratio':>7}{'min':>6}{'max':>6}{'CPU':>6}")
    for name in names:
        with scratch_folder("checkout-") as folder:
            trio.run(compare, name, options, folder)


if __name__ == "__main__":
    main()
