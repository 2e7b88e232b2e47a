"""Three nodes of Tremula or of etcd, behind the same interface."""

from abc import ABC, abstractmethod
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import httpx
import trio

from benchmarks.peers.etcd_cluster import EtcdCluster
from tests.harness.etcd.ports import add_etcd_ports
from tests.harness.etcd.processes import responds
from tests.harness.etcd.programs import program
from tests.harness.ports import HOST
from tests.harness.processes import RealCluster
from tests.harness.waiting import until


class Store(ABC):
    """Nodes that serve etcd's API. A node is identified by its index in `ports`."""

    ports: list[int]

    @property
    def addresses(self) -> list[str]:
        return [f"{HOST}:{port}" for port in self.ports]

    @property
    def urls(self) -> list[str]:
        return [f"http://{address}" for address in self.addresses]

    @abstractmethod
    async def leader(self) -> int:
        """Wait until there is a leader."""

    @abstractmethod
    async def kill(self, node: int) -> None:
        """Send SIGKILL to a node."""

    @abstractmethod
    async def start(self, node: int) -> None:
        """Restart a node."""

    async def follower(self) -> int:
        return (await self.leader() + 1) % len(self.ports)

    async def kill_leader(self, *, sparing: int | None = None) -> int:
        """Kill the leader, wait until the others are healthy again, and return the killed node.

        `sparing` is the follower that a client depends on. If an overloaded machine has made it
        the leader meanwhile, another node is killed.
        """
        leader = await self.leader()
        await self.kill(killed := await self.follower() if leader == sparing else leader)
        await self.leader()
        await self.until_healthy(*(node for node in range(len(self.ports)) if node != killed))
        return killed

    async def until_healthy(self, *nodes: int) -> None:
        """Wait for /health of these nodes, or of all."""
        async with httpx.AsyncClient(trust_env=False) as http:
            for url in [self.urls[node] for node in nodes] or self.urls:
                await until(lambda url=url: responds(http, f"{url}/health"), f"{url} is healthy")


class Tremula(Store):
    """Switches the etcd port of each node on."""

    def __init__(self, cluster: RealCluster) -> None:
        self.cluster = cluster
        self.labels = list(cluster.nodes)
        self.ports = list(add_etcd_ports(cluster).values())

    async def leader(self) -> int:
        return self.labels.index(await self.cluster.leader())

    async def kill(self, node: int) -> None:
        await self.cluster.kill(self.labels[node])

    async def start(self, node: int) -> None:
        await self.cluster.start(self.labels[node])


class Etcd(Store):
    """A real etcd, as the reference."""

    def __init__(self, cluster: EtcdCluster) -> None:
        self.cluster = cluster
        self.ports = cluster.client_ports

    async def leader(self) -> int:
        return await trio.to_thread.run_sync(self.cluster.leader)

    async def kill(self, node: int) -> None:
        self.cluster.kill(node)

    async def start(self, node: int) -> None:
        self.cluster.start(node)


@asynccontextmanager
async def open_tremula(cluster: RealCluster) -> AsyncIterator[Tremula]:
    """Start a cluster with etcd ports."""
    store = Tremula(cluster)
    async with cluster:
        await store.until_healthy()
        yield store


@asynccontextmanager
async def open_etcd(folder: Path, size: int = 3) -> AsyncIterator[Etcd]:
    """Start an etcd cluster."""
    await trio.Path(folder).mkdir(parents=True, exist_ok=True)
    with EtcdCluster(program("etcd", "etcd"), folder, size) as cluster:
        yield Etcd(cluster)
