"""etcd's leases and locks, with the requests that its Go client sends."""

import math
import random
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager, closing
from functools import partial
from pathlib import Path

import trio

from benchmarks.leases.connection import Lock, System
from benchmarks.peers import etcd_messages as etcd
from benchmarks.peers.etcd_cluster import EtcdCluster
from benchmarks.peers.grpc_wire import CallFailed, GrpcConnection

RENEWALS_PER_TTL = 3
SESSION_TTL_S = 600

Inbox = tuple[trio.MemorySendChannel[bytes], trio.MemoryReceiveChannel[bytes]]


@asynccontextmanager
async def start_etcd(binary: str, folder: Path) -> AsyncIterator[System]:
    with EtcdCluster(binary, folder) as cluster:
        connect = partial(_connect, cluster, cluster.leader())
        yield System(connect, lambda: sum(cluster.cpu_seconds()))


@asynccontextmanager
async def _connect(cluster: EtcdCluster, member: int) -> AsyncIterator[EtcdConnection]:
    with closing(cluster.connect(member)) as wire:
        async with trio.open_nursery() as nursery:
            connection = EtcdConnection(wire)
            nursery.start_soon(connection.receive)
            yield connection
            nursery.cancel_scope.cancel()


class EtcdConnection:
    """Implements `Connection`. Keep-alives share one stream, and so do watches."""

    def __init__(self, wire: GrpcConnection) -> None:
        self._wire = wire
        self._inboxes: dict[int, Inbox] = {}  # by stream id
        self._streams: dict[bytes, int] = {}  # by path

    async def receive(self) -> None:
        """Pass responses to their callers until cancelled."""
        while True:
            await trio.lowlevel.wait_readable(self._wire)
            for stream, message in self._wire.receive():
                self._inboxes[stream][0].send_nowait(message)
            if self._wire.failed:
                raise CallFailed(f"a call failed at {self._wire.authority}")
            self._wire.flush()

    async def grant(self, ttl_s: int) -> int:
        lease, granted_s = etcd.lease_and_ttl(await self._call(etcd.GRANT, etcd.grant(ttl_s)))
        assert granted_s == ttl_s, f"etcd raised the TTL to {granted_s} s"
        return lease

    async def renew(self, leases: Sequence[int]) -> None:
        responses = self._send(etcd.KEEP_ALIVE, *map(etcd.keep_alive, leases))
        for _ in leases:
            lease, ttl_s = etcd.lease_and_ttl(await responses.receive())
            assert ttl_s > 0, f"lease {lease:x} has expired"

    async def keep_alive(self, count: int, ttl_s: int, task_status: trio.TaskStatus[None]) -> None:
        leases = [await self.grant(ttl_s) for _ in range(count)]
        task_status.started()
        interval_s = ttl_s / RENEWALS_PER_TTL
        due = trio.current_time() + random.random() * interval_s
        while True:
            await trio.sleep_until(due)
            await self.renew(leases)
            due += interval_s

    async def put(self, key: str, lease: int | None = None) -> int:
        return etcd.revision(await self._call(etcd.PUT, etcd.put(key.encode(), b"x", lease or 0)))

    async def watch_deletions(
        self, prefix: str, on_deleted: Callable[[str], None], task_status: trio.TaskStatus[None]
    ) -> None:
        responses = self._send(etcd.WATCH, etcd.watch_prefix(prefix.encode()))
        await responses.receive()  # the watch is created
        task_status.started()
        async for response in responses:
            for key in etcd.deleted_keys(response):
                on_deleted(key.decode())

    async def locks(self) -> Sequence[Lock]:
        lease = await self.grant(SESSION_TTL_S)
        return [partial(self._lock_by_recipe, lease), partial(self._lock_by_service, lease)]

    @asynccontextmanager
    async def _lock_by_service(self, lease: int, name: str) -> AsyncIterator[None]:
        """Hold a lock of the Lock service, which runs the recipe inside the server."""
        key = etcd.lock_key(await self._call(etcd.LOCK, etcd.lock(name.encode(), lease)))
        yield
        await self._call(etcd.UNLOCK, etcd.delete(key))

    @asynccontextmanager
    async def _lock_by_recipe(self, lease: int, name: str) -> AsyncIterator[None]:
        """Hold a lock as `concurrency.Mutex` does."""
        prefix = f"{name}/".encode()
        key = prefix + b"%x" % lease
        joined = await self._call(etcd.TXN, etcd.join_queue(prefix, key, lease))
        if etcd.oldest_key(joined) != key:
            read_previous = etcd.newest_key(prefix, etcd.revision(joined) - 1)
            while previous := etcd.keys(found := await self._call(etcd.RANGE, read_previous)):
                await self._wait_deleted(previous[0], etcd.revision(found))
            assert etcd.keys(await self._call(etcd.RANGE, etcd.get(key))), "the lease has expired"
        yield
        await self._call(etcd.DELETE, etcd.delete(key))

    async def _wait_deleted(self, key: bytes, start_revision: int) -> None:
        async for response in self._send(etcd.WATCH, etcd.watch_key(key, start_revision)):
            if key in etcd.deleted_keys(response):
                self._send(etcd.WATCH, etcd.cancel_watch(etcd.watch_id(response)))
                return

    async def _call(self, path: bytes, message: bytes) -> bytes:
        stream = self._wire.call(path, message)
        self._inboxes[stream] = trio.open_memory_channel[bytes](1)
        self._wire.flush()
        response = await self._inboxes[stream][1].receive()
        del self._inboxes[stream]
        return response

    def _send(self, path: bytes, *messages: bytes) -> trio.MemoryReceiveChannel[bytes]:
        """Send messages on the stream of a path in one write, and return its responses."""
        for message in messages:
            if path in self._streams:
                self._wire.send(self._streams[path], message)
            else:
                stream = self._streams[path] = self._wire.open_stream(path, message)
                self._inboxes[stream] = trio.open_memory_channel[bytes](math.inf)
        self._wire.flush()
        return self._inboxes[self._streams[path]][1]
