"""The same requests for both systems: Tremula's production client, and a small one for etcd."""

import math
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing, suppress
from functools import cache
from typing import Any

import trio

from benchmarks.peers import etcd_messages
from benchmarks.peers.grpc_wire import CallFailed, GrpcConnection
from tremula.client import ClientOptions, TrioClient, open_trio_client
from tremula.errors import LockLost, TremulaError
from tremula.net.address import Address

TIMEOUT_S = ClientOptions().timeout_ms / 1000
FAILURES = (TremulaError, CallFailed, trio.TooSlowError)
VALUE = bytes(100)
BATCH_PUTS = 128  # the most that etcd allows by default
BATCHES = 100  # with different keys
LOCK_TTL_S = 5


class TremulaClient:
    def __init__(self, client: TrioClient) -> None:
        self.native = client

    @classmethod
    @asynccontextmanager
    async def connect(cls, address: Address) -> AsyncIterator[TremulaClient]:
        async with open_trio_client([address]) as client:
            yield cls(client)

    async def put(self, key: str, value: bytes = VALUE) -> None:
        await self.native.put(key, value)

    async def put_batch(self, number: int) -> None:
        await self.native.request("batch", [_our_batch(number % BATCHES)])

    async def has(self, key: str, *, local: bool = False) -> bool:
        return await self.native.get(key, level="local" if local else "linearizable") is not None

    async def term(self) -> int:
        return int((await self.native.status())["term"])

    async def hold_lock(self, name: str, task_status: trio.TaskStatus[None]) -> None:
        """Take a lock, and return when it is lost."""
        with suppress(LockLost):
            async with self.native.lock(name, ttl=f"{LOCK_TTL_S}s"):
                task_status.started()
                await trio.sleep_forever()


class EtcdClient:
    """Like etcd's Go client, it cancels a call after the timeout, and repeats no write."""

    def __init__(self, wire: GrpcConnection) -> None:
        self._wire = wire
        self._callers: dict[int, trio.MemorySendChannel[bytes | None]] = {}  # by stream

    @classmethod
    @asynccontextmanager
    async def connect(cls, address: Address) -> AsyncIterator[EtcdClient]:
        with closing(GrpcConnection(address.host, address.port, timeout_s=60)) as wire:
            async with trio.open_nursery() as nursery:
                client = cls(wire)
                nursery.start_soon(client._receive)
                yield client
                nursery.cancel_scope.cancel()

    async def put(self, key: str, value: bytes = VALUE) -> None:
        await self._call(etcd_messages.PUT, etcd_messages.put(key.encode(), value))

    async def put_batch(self, number: int) -> None:
        await self._call(etcd_messages.TXN, _etcd_batch(number % BATCHES))

    async def has(self, key: str, *, local: bool = False) -> bool:
        request = etcd_messages.get(key.encode(), serializable=local)
        return bool(etcd_messages.keys(await self._call(etcd_messages.RANGE, request)))

    async def term(self) -> int:
        return etcd_messages.term(await self._call(etcd_messages.STATUS, b""))

    async def hold_lock(self, name: str, task_status: trio.TaskStatus[None]) -> None:
        """Take a lock, and return when its lease has expired or was not renewed for its TTL."""
        granted = await self._call(etcd_messages.GRANT, etcd_messages.grant(LOCK_TTL_S))
        lease, ttl_s = etcd_messages.lease_and_ttl(granted)
        await self._call(etcd_messages.LOCK, etcd_messages.lock(name.encode(), lease))
        task_status.started()
        renewal = etcd_messages.keep_alive(lease)
        with trio.move_on_after(ttl_s) as held:
            while True:
                await trio.sleep(LOCK_TTL_S / 3)
                with suppress(CallFailed):
                    renewed = await self._call(etcd_messages.KEEP_ALIVE, renewal)
                    _, ttl_s = etcd_messages.lease_and_ttl(renewed)
                    held.deadline = trio.current_time() + ttl_s

    async def _call(self, path: bytes, message: bytes) -> bytes:
        stream = self._wire.call(path, message)
        self._callers[stream], responses = trio.open_memory_channel[bytes | None](math.inf)
        self._wire.flush()
        try:
            with trio.fail_after(TIMEOUT_S):
                response = await responses.receive()
        except trio.TooSlowError:
            self._wire.cancel(stream)
            raise
        finally:
            del self._callers[stream]
        if response is None:
            raise CallFailed(f"{path.decode()} failed")
        return response

    async def _receive(self) -> None:
        while True:
            await trio.lowlevel.wait_readable(self._wire)
            responses = dict(self._wire.receive())
            for stream in (*responses, *self._wire.failed):
                if stream in self._callers:
                    self._callers[stream].send_nowait(responses.get(stream))
            self._wire.failed.clear()
            self._wire.flush()


AnyClient = TremulaClient | EtcdClient


def _keys(batch: int) -> list[str]:
    return [f"bulk/{batch}/{number}" for number in range(BATCH_PUTS)]


@cache
def _our_batch(number: int) -> list[Any]:
    return [["put", key, VALUE] for key in _keys(number)]


@cache
def _etcd_batch(number: int) -> bytes:
    return etcd_messages.transaction_of_puts((key.encode(), VALUE) for key in _keys(number))
