"""Start three servers of either system under given conditions."""

from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import AbstractAsyncContextManager, ExitStack, asynccontextmanager, contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import trio

from benchmarks.conditions.clients import AnyClient, EtcdClient, TremulaClient
from benchmarks.conditions.network import Host, distant_hosts
from benchmarks.peers.etcd_cluster import EtcdCluster
from tests.harness.faults.slow_disk import SlowDisk
from tests.harness.ports import HOST
from tests.harness.processes import NAMES, RealCluster
from tremula.net.address import Address


@dataclass(frozen=True, slots=True, kw_only=True)
class Conditions:
    fsync_ms: float = 0  # added to the real time
    follower_fsync_ms: float = 0  # the same for one follower
    round_trip_ms: float = 0  # between servers
    link_mbit: float = 1_000  # applies only with a round trip
    settings: str = ""  # for Tremula's nodes
    etcd_environment: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class System:
    """A running cluster. The roles are those at its start."""

    client_type: type[AnyClient]
    leader: Address
    follower: Address
    pids: list[int]
    kill_follower: Callable[[], Awaitable[None]]
    start_follower: Callable[[], Awaitable[None]]

    def connect(self) -> AbstractAsyncContextManager[AnyClient]:
        return self.client_type.connect(self.leader)

    def peak_mib(self) -> float:
        """Return the most resident memory that one server has had."""
        statuses = [Path(f"/proc/{pid}/status").read_text() for pid in self.pids]
        return max(int(text.partition("VmHWM:")[2].split()[0]) for text in statuses) / 1024


@asynccontextmanager
async def start_tremula(folder: Path, conditions: Conditions) -> AsyncIterator[System]:
    cluster = RealCluster(folder, settings=f"[tls]\ninsecure = true\n{conditions.settings}")
    disks = [SlowDisk(folder) for _ in NAMES]
    with _hosts(conditions, disks) as hosts:
        named = dict(zip(NAMES, hosts, strict=True))
        for node in cluster.nodes.values():
            node.hosts = {name: host.address for name, host in named.items()}
            node.wrapper = named[node.name].wrapper
        async with cluster:
            leader = await cluster.leader()
            follower = next(name for name in NAMES if name != leader)
            _slow_down(disks, NAMES.index(follower), conditions)
            yield System(
                client_type=TremulaClient,
                leader=cluster.endpoint(leader),
                follower=cluster.endpoint(follower),
                pids=[node.pid for node in cluster.nodes.values()],
                kill_follower=partial(cluster.kill, follower),
                start_follower=cluster.nodes[follower].start,
            )


@asynccontextmanager
async def start_etcd(binary: str, folder: Path, conditions: Conditions) -> AsyncIterator[System]:
    cluster = EtcdCluster(binary, folder)
    disks = [SlowDisk(folder) for _ in NAMES]
    with _hosts(conditions, disks) as hosts:
        cluster.hosts = [host.address for host in hosts]
        cluster.wrappers = [(*host.wrapper, "env", *conditions.etcd_environment) for host in hosts]
        with cluster:
            leader = cluster.leader()
            follower = (leader + 1) % len(hosts)
            _slow_down(disks, follower, conditions)
            yield System(
                client_type=EtcdClient,
                leader=Address(cluster.hosts[leader], cluster.client_ports[leader]),
                follower=Address(cluster.hosts[follower], cluster.client_ports[follower]),
                pids=cluster.processes(),
                kill_follower=partial(trio.to_thread.run_sync, cluster.kill, follower),
                start_follower=partial(trio.to_thread.run_sync, cluster.start, follower),
            )


def _slow_down(disks: list[SlowDisk], follower: int, conditions: Conditions) -> None:
    for disk in disks:
        disk.set_delay(conditions.fsync_ms / 1000)
    if conditions.follower_fsync_ms:
        disks[follower].set_delay(conditions.follower_fsync_ms / 1000)


@contextmanager
def _hosts(conditions: Conditions, disks: list[SlowDisk]) -> Iterator[list[Host]]:
    with ExitStack() as stack:
        hosts = [Host(HOST, ())] * len(NAMES)
        if conditions.round_trip_ms:
            bytes_per_s = conditions.link_mbit * 1e6 / 8
            hosts = stack.enter_context(distant_hosts(conditions.round_trip_ms / 1000, bytes_per_s))
        if conditions.fsync_ms or conditions.follower_fsync_ms:
            hosts = [
                Host(host.address, host.wrapper + disk.wrapper)
                for host, disk in zip(hosts, disks, strict=True)
            ]
        yield hosts
