"""The etcd benchmarks."""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

from benchmarks.peers import etcd_workloads as workloads
from benchmarks.peers.etcd_cluster import EtcdCluster
from benchmarks.peers.grpc_wire import GrpcConnection
from benchmarks.peers.rows import Row, Workload, measure

WARM_UP_S = 0.5
WATCH_RATE = 200


class EtcdBench:
    """The workloads of etcd."""

    def __init__(self, cluster: EtcdCluster, seconds: float, keys: int) -> None:
        self._cluster = cluster
        self._seconds = seconds
        self._keys = keys
        self.workloads: dict[str, Workload] = {
            "put-1": self._closed_loop(1, 1, workloads.puts(keys)),
            "put-64-on-1": self._closed_loop(1, 64, workloads.puts(keys)),
            "put-64-on-8": self._closed_loop(8, 64, workloads.puts(keys)),
            "txn100-16-on-1": self._closed_loop(1, 16, workloads.transactions(keys), 100),
            "txn100-16-on-8": self._closed_loop(8, 16, workloads.transactions(keys), 100),
            "get-64-on-1": self._closed_loop(1, 64, workloads.gets(keys)),
            "get-64-on-8": self._closed_loop(8, 64, workloads.gets(keys)),
            "watch-200-per-s": self._watch,
            "kill-leader": self._kill_leader,
        }

    def fill(self) -> None:
        """Create all keys before measuring, so that every put is an update."""
        with self._connected(self._cluster.leader(), 1) as connections:
            calls = workloads.transactions(self._keys)
            workloads.call_sequentially(
                connections[0], calls, self._keys // workloads.PUTS_PER_TRANSACTION
            )

    def _closed_loop(
        self, connections: int, in_flight: int, calls: Iterator[workloads.Call], weight: int = 1
    ) -> Workload:
        def run() -> Row:
            leader = self._cluster.leader()
            with self._connected(leader, connections) as opened:
                workloads.closed_loop(opened, in_flight, calls, WARM_UP_S)
                return measure(
                    self._cluster,
                    lambda: workloads.closed_loop(opened, in_flight, calls, self._seconds),
                    weight,
                )

        return run

    def _watch(self) -> Row:
        leader = self._cluster.leader()
        with self._connected(leader, 2) as (writer, watcher):
            return measure(
                self._cluster,
                lambda: workloads.watch_latency(writer, watcher, WATCH_RATE, self._seconds),
            )

    def _kill_leader(self) -> Row:
        """Measure the downtime after killing the leader, then restart the killed member."""
        leader = self._cluster.leader()
        with ExitStack() as stack:
            survivors = [
                stack.enter_context(self._connected(member, 1))[0]
                for member in self._cluster.running()
                if member != leader
            ]
            gap = workloads.failover_seconds(lambda: self._cluster.kill(leader), survivors)
        self._cluster.start(leader)
        self._cluster.leader()
        return Row(per_second=0, p50_ms=1000 * gap)

    @contextmanager
    def _connected(self, member: int, count: int) -> Iterator[list[GrpcConnection]]:
        connections = [self._cluster.connect(member) for _ in range(count)]
        try:
            yield connections
        finally:
            for connection in connections:
                connection.close()
