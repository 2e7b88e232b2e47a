"""Benchmark the etcd port against etcd.

The same client drives both, at the leader. See README.md.
"""

from __future__ import annotations

import argparse
import os
import sys
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from functools import partial
from itertools import product
from pathlib import Path

import trio

from benchmarks.compare import our_processes, ours, paused, server_cpu_seconds
from benchmarks.http import Line
from benchmarks.peers import etcd_messages, etcd_workloads
from benchmarks.peers.etcd_cluster import EtcdCluster, find_etcd
from benchmarks.peers.grpc_libraries import LIBRARIES
from benchmarks.peers.grpc_wire import GrpcConnection
from benchmarks.peers.peer_cluster import HOST, PeerNotInstalled
from benchmarks.peers.rows import describe_fsync_cost
from benchmarks.peers.targets import Target, at_least, at_most
from tests.harness.cleanup import scratch_folder
from tests.harness.etcd.ports import JsonClient, add_etcd_ports
from tests.harness.processes import RealCluster
from tests.harness.waiting import until_sync

KEYS = 1_000
IN_FLIGHT = 64
IDLE_WATCHES = 1_000
EVENTS_PER_S = 200
WARM_UP_S = 0.3
HISTORY_PAIRS = 4  # per round: single pairs differ by more than the history costs
NATIVE_PUTS = ("-w", "put", "--depth", str(IN_FLIGHT))
WORKLOADS = {"Put": etcd_workloads.puts, "Range": etcd_workloads.gets}
TARGETS = {"Put": at_least(1, regression=0.75), "Range": at_least(0.6, regression=0.45)}


@contextmanager
def idle_watches(port: int) -> Iterator[None]:
    """Hold watches of prefixes that nobody writes, each on a stream of its own."""
    with closing(GrpcConnection(HOST, port, timeout_s=30)) as connection:
        for number in range(IDLE_WATCHES):
            request = etcd_messages.watch_prefix(b"idle/%d/" % number)
            connection.open_stream(etcd_messages.WATCH, request)
        created = 0
        while created < IDLE_WATCHES:
            connection.flush()
            created += len(connection.receive())
            assert not connection.failed, "a watch was refused"
        yield


class Bench:
    """Collects the rows of the table. `measure` adds one round."""

    def __init__(
        self, cluster: RealCluster, ports: dict[str, int], plain: RealCluster, etcd: EtcdCluster,
        seconds: float,
    ) -> None:  # fmt: skip
        self._cluster, self._ports, self._plain, self._etcd = cluster, ports, plain, etcd
        self._seconds = seconds
        self.lines: dict[str, Line] = {}

    def measure(self) -> None:
        """Run every workload once, measuring the compared systems back to back."""
        our_cpu = partial(server_cpu_seconds, self._cluster)
        for name, library in product(WORKLOADS, LIBRARIES):
            with self._only_ours() as port:
                mine = self._rate(name, "Tremula", port, library, our_cpu)
            with self._only_etcd() as port:
                theirs = self._rate(
                    name, "etcd", port, library, lambda: sum(self._etcd.cpu_seconds())
                )
            self._add(f"{name}, {library}: to etcd", mine / theirs, TARGETS[name])
        with self._only_ours() as port:
            mine = self._watch_latency("Tremula", port)
        with self._only_etcd() as port:
            ratio = mine / self._watch_latency("etcd", port)
        self._add("write to watcher: to etcd", ratio, at_most(2))
        self._measure_idle_watches()
        for _ in range(HISTORY_PAIRS):
            self._measure_history()

    def _measure_idle_watches(self) -> None:
        with self._only_ours() as port:
            alone, native = self._rate("Put", None, port), self._native_rate(self._cluster)
            with idle_watches(port):
                native_beside = self._native_rate(self._cluster)
                beside = self._rate("Put", None, port)
        self._add("Put beside 1,000 idle watches: to alone", beside / alone, at_least(0.9))
        self._add(
            "native put beside 1,000 idle watches: to alone", native_beside / native, at_least(0.9)
        )

    def _measure_history(self) -> None:
        with paused(our_processes(self._cluster) + self._etcd.processes()):
            trio.from_thread.run(self._plain.leader)
            without = self._native_rate(self._plain, "off")
        with self._only_ours():
            native = self._native_rate(self._cluster, "on")
        self._add("native put, port on: to off", native / without, at_least(0.85, regression=0.65))

    @contextmanager
    def _only_ours(self) -> Iterator[int]:
        with paused(our_processes(self._plain) + self._etcd.processes()):
            yield self._ports[trio.from_thread.run(self._cluster.leader)]

    @contextmanager
    def _only_etcd(self) -> Iterator[int]:
        with paused(our_processes(self._cluster, self._plain)):
            yield self._etcd.client_ports[self._etcd.leader()]

    def _rate(
        self,
        name: str,
        system: str | None,
        port: int,
        library: str = "grpc-go",
        cpu_seconds: Callable[[], float] = float,
    ) -> float:
        calls = WORKLOADS[name](KEYS)
        with closing(LIBRARIES[library](HOST, port)) as connection:
            etcd_workloads.closed_loop([connection], IN_FLIGHT, calls, WARM_UP_S)
            before = cpu_seconds()
            found = etcd_workloads.closed_loop([connection], IN_FLIGHT, calls, self._seconds)
        assert not found.failed, f"{name}: {found.failed} calls did not finish"
        if system is not None:
            cost = 1e6 * (cpu_seconds() - before) / found.calls
            self._add(f"{name}, {library}: {system} (/s)", found.calls / found.seconds)
            self._add(f"{name}, {library}: {system} (us of CPU each)", cost)
        return found.calls / found.seconds

    def _native_rate(self, cluster: RealCluster, port: str | None = None) -> float:
        found = ours(cluster, NATIVE_PUTS, self._seconds)
        if port is not None:
            self._add(f"native put, port {port} (/s)", found["/s"])
            self._add(f"native put, port {port} (us of CPU each)", found["us"])
        return found["/s"]

    def _watch_latency(self, system: str, port: int) -> float:
        with (
            closing(GrpcConnection(HOST, port)) as writer,
            closing(GrpcConnection(HOST, port)) as watcher,
        ):
            found = etcd_workloads.watch_latency(writer, watcher, EVENTS_PER_S, self._seconds)
        assert not found.failed, f"{found.failed} events of {system} did not arrive"
        self._add(f"write to watcher, {EVENTS_PER_S}/s: {system} (median ms)", found.median_ms)
        return found.median_ms

    def _add(self, name: str, value: float, target: Target | None = None) -> None:
        self.lines.setdefault(name, Line(name, target)).values.append(value)


def fill(port: int) -> None:
    """Write all keys before measuring."""
    with closing(GrpcConnection(HOST, port, timeout_s=30)) as connection:
        etcd_workloads.call_sequentially(connection, etcd_workloads.transactions(KEYS), KEYS // 100)


async def compare(options: argparse.Namespace, folder: Path) -> None:
    """Run all rounds and print the medians."""
    (folder / "peer").mkdir()
    print(describe_fsync_cost(folder), file=sys.stderr)
    etcd = EtcdCluster(find_etcd(options.binary), folder / "peer")
    cluster = RealCluster(folder / "ours")
    ports = add_etcd_ports(cluster)
    async with cluster, RealCluster(folder / "plain") as plain:
        with etcd:
            for port in ports.values():
                await trio.to_thread.run_sync(until_sync, JsonClient(port).is_healthy)
            fill(ports["a"])
            fill(etcd.client_ports[0])
            bench = Bench(cluster, ports, plain, etcd, options.seconds)
            for number in range(1, options.rounds + 1):
                print(f"round {number} of {options.rounds}", file=sys.stderr)
                await trio.to_thread.run_sync(bench.measure)
    print(f"medians of {options.rounds} rounds; {os.cpu_count()} processors, beside {etcd.title}")
    print("\n".join(map(str, bench.lines.values())))


def main() -> int:
    parser = argparse.ArgumentParser(prog="./dev bench etcd-port", description=__doc__)
    parser.add_argument("--binary", metavar="PATH", help="of etcd (default: in PATH)")
    parser.add_argument("--seconds", type=float, default=2.0, help="per workload and round")
    parser.add_argument("--rounds", type=int, default=5)
    options = parser.parse_args()
    try:
        with scratch_folder("etcd-port-") as folder:
            trio.run(compare, options, folder)
    except PeerNotInstalled as error:
        print(error, file=sys.stderr)
        return 2
    return 0


if __name__ == "__main__":
    sys.exit(main())
