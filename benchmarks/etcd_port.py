"""Benchmark the etcd port against etcd.

The same client drives both, at the leader. See README.md.
"""

import argparse
from collections.abc import Iterator
from contextlib import closing, contextmanager
from itertools import product
from pathlib import Path

import trio

from benchmarks.compare import our_processes, ours, paused
from benchmarks.peers import etcd_messages, etcd_workloads
from benchmarks.peers.etcd_cluster import EtcdCluster, find_etcd
from benchmarks.peers.figures import benchmark, record
from benchmarks.peers.grpc_libraries import LIBRARIES
from benchmarks.peers.grpc_wire import GrpcConnection
from benchmarks.peers.peer_cluster import HOST
from benchmarks.peers.targets import at_least
from tests.harness.etcd.ports import JsonClient, add_etcd_ports
from tests.harness.processes import RealCluster
from tests.harness.waiting import until_sync

KEYS = 1_000
IN_FLIGHT = 64
IDLE_WATCHES = 1_000
EVENTS_PER_S = 200
WARM_UP_S = 0.3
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
    """The workloads. `measure` adds one round."""

    def __init__(
        self, cluster: RealCluster, ports: dict[str, int], plain: RealCluster, etcd: EtcdCluster,
        seconds: float,
    ) -> None:  # fmt: skip
        self._cluster, self._ports, self._plain, self._etcd = cluster, ports, plain, etcd
        self._seconds = seconds

    def measure(self) -> None:
        """Run every workload once, measuring the compared systems back to back."""
        for name, library in product(WORKLOADS, LIBRARIES):
            with self._only_ours() as port:
                mine = self._rate(name, port, library)
            with self._only_etcd() as port:
                theirs = self._rate(name, port, library)
            label = f"{name}, {IN_FLIGHT} in flight, with {library}'s headers"
            record(label, "/s", mine, theirs, "etcd", ratio_target=TARGETS[name])
        with self._only_ours() as port:
            mine = self._watch_latency(port)
        with self._only_etcd() as port:
            theirs = self._watch_latency(port)
        label = f"write to watcher, at {EVENTS_PER_S}/s"
        record(label, "ms", mine, theirs, "etcd", ratio_target=at_least(0.5))
        self._measure_idle_watches()
        self._measure_history()

    def _measure_idle_watches(self) -> None:
        with self._only_ours() as port:
            alone = self._rate("Put", port)
            with idle_watches(port):
                beside = self._rate("Put", port)
        label = f"Put beside {IDLE_WATCHES:,} idle watches"
        record(label, "/s", beside, alone, "without them", ratio_target=at_least(0.9))

    def _measure_history(self) -> None:
        with paused(our_processes(self._cluster) + self._etcd.processes()):
            trio.from_thread.run(self._plain.leader)
            without = ours(self._plain, NATIVE_PUTS, self._seconds)["/s"]
        with self._only_ours():
            native = ours(self._cluster, NATIVE_PUTS, self._seconds)["/s"]
        label, target = "native puts with the etcd port on", at_least(0.85, regression=0.65)
        record(label, "/s", native, without, "with it off", ratio_target=target)

    @contextmanager
    def _only_ours(self) -> Iterator[int]:
        with paused(our_processes(self._plain) + self._etcd.processes()):
            yield self._ports[trio.from_thread.run(self._cluster.leader)]

    @contextmanager
    def _only_etcd(self) -> Iterator[int]:
        with paused(our_processes(self._cluster, self._plain)):
            yield self._etcd.client_ports[self._etcd.leader()]

    def _rate(self, name: str, port: int, library: str = "grpc-go") -> float:
        calls = WORKLOADS[name](KEYS)
        with closing(LIBRARIES[library](HOST, port)) as connection:
            etcd_workloads.closed_loop([connection], IN_FLIGHT, calls, WARM_UP_S)
            found = etcd_workloads.closed_loop([connection], IN_FLIGHT, calls, self._seconds)
        assert not found.failed, f"{name}: {found.failed} calls did not finish"
        return found.calls / found.seconds

    def _watch_latency(self, port: int) -> float:
        with (
            closing(GrpcConnection(HOST, port)) as writer,
            closing(GrpcConnection(HOST, port)) as watcher,
        ):
            found = etcd_workloads.watch_latency(writer, watcher, EVENTS_PER_S, self._seconds)
        assert not found.failed, f"{found.failed} events did not arrive"
        return found.median_ms


def fill(port: int) -> None:
    """Write all keys before measuring."""
    with closing(GrpcConnection(HOST, port, timeout_s=30)) as connection:
        etcd_workloads.call_sequentially(connection, etcd_workloads.transactions(KEYS), KEYS // 100)


async def compare(options: argparse.Namespace, folder: Path) -> None:
    (folder / "peer").mkdir()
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
            for _ in range(options.rounds):
                await trio.to_thread.run_sync(bench.measure)


def main() -> None:
    parser = argparse.ArgumentParser(prog="./dev bench etcd-port", description=__doc__)
    parser.add_argument("--binary", metavar="PATH", help="of etcd (default: in PATH)")
    parser.add_argument("--seconds", type=float, default=2.0, help="per workload and round")
    parser.add_argument("--rounds", type=int, default=5)
    options = parser.parse_args()
    with benchmark("etcd-port") as folder:
        trio.run(compare, options, folder)


if __name__ == "__main__":
    main()
