"""Tremula's leases and locks, through the production client."""

from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from pathlib import Path

import trio

from benchmarks.compare import server_cpu_seconds
from benchmarks.leases.connection import Lock, System
from tests.harness.processes import RealCluster
from tremula.client import TrioClient


@asynccontextmanager
async def start_tremula(folder: Path) -> AsyncIterator[System]:
    async with RealCluster(folder) as cluster:
        await cluster.ready()
        connect = partial(_connect, cluster, await cluster.leader())
        yield System(connect, partial(server_cpu_seconds, cluster))


@asynccontextmanager
async def _connect(cluster: RealCluster, node: str) -> AsyncIterator[TremulaConnection]:
    async with cluster.client(node) as client:
        yield TremulaConnection(client)


class TremulaConnection:
    """Implements `Connection`."""

    def __init__(self, client: TrioClient) -> None:
        self._client = client

    async def grant(self, ttl_s: int) -> int:
        return await self._client.leases.grant(f"{ttl_s}s")

    async def renew(self, leases: Sequence[int]) -> None:
        expired = await self._client.leases.renew(*leases)
        assert not expired, f"{len(expired)} leases have expired"

    async def keep_alive(self, count: int, ttl_s: int, task_status: trio.TaskStatus[None]) -> None:
        async with AsyncExitStack() as stack:
            for _ in range(count):
                await stack.enter_async_context(self._client.lease(f"{ttl_s}s"))
            task_status.started()
            await trio.sleep_forever()

    async def put(self, key: str, lease: int | None = None) -> int:
        return await self._client.put(key, b"x", lease=lease)

    async def watch_deletions(
        self, prefix: str, on_deleted: Callable[[str], None], task_status: trio.TaskStatus[None]
    ) -> None:
        async with self._client.watch(prefix, "earliest") as events:
            task_status.started()
            async for event in events:
                if event.topic != "hooks.kv.write_committed":
                    on_deleted(event.key or "")

    async def locks(self) -> Sequence[Lock]:
        return [self._client.lock]
