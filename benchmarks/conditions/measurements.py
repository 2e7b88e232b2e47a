"""The measurements. Each takes a running system and a duration, and returns figures by name."""

import math
import os
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

import trio

from benchmarks.conditions.clients import FAILURES, TIMEOUT_S, AnyClient, TremulaClient
from benchmarks.conditions.load import BulkLoad, Load, connect_many
from benchmarks.conditions.systems import System
from tests.harness.waiting import until

Figures = dict[str, float]

KEYS = 10_000
LOCKS = 3
WARM_UP_S = 0.5
CAPACITY_S = 10.0  # a batch is cheaper while the state is below 32 MiB
PROBES_PER_S = 20
NORMAL_MS = 100
RECOVERY_S_MAX = 20
CATCH_UP_S_MAX = 60
LARGE_VALUE_BYTES = 10_000


async def put_rate(count: int, system: System, seconds: float) -> Figures:
    """Let `count` clients each send one put at a time."""
    async with connect_many(system.client_type, system.leader, count) as clients:
        load = Load(lambda number: clients[number % count].put(f"key/{number % KEYS}"))
        start = time.monotonic() + WARM_UP_S
        with trio.move_on_after(WARM_UP_S + seconds):
            await load.keep_in_flight(count)
    return {"puts (/s)": load.goodput(start, start + seconds), "p99 (ms)": load.percentile_ms(99)}


async def latencies(system: System, seconds: float) -> Figures:
    """Send about 100 requests of each kind per second. Unequal rates keep them out of step."""
    async with connect_many(system.client_type, system.leader, 3) as (writer, reader, local):
        puts = Load(lambda _: writer.put("key"))
        reads = Load(lambda _: reader.has("key"))
        local_reads = Load(lambda _: local.has("key", local=True))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(puts.send_at, 100, seconds)
            nursery.start_soon(reads.send_at, 97, seconds)
            nursery.start_soon(local_reads.send_at, 103, seconds)
    return {
        "put, median (ms)": puts.percentile_ms(50),
        "linearizable read, median (ms)": reads.percentile_ms(50),
        "local read, median (ms)": local_reads.percentile_ms(50),
        "local read, p99 (ms)": local_reads.percentile_ms(99),
    }


async def locks(system: System, seconds: float) -> Figures:
    async with _stability(system) as stability, system.connect() as client:
        puts = Load(lambda _: client.put("key"))
        await puts.send_at(PROBES_PER_S, seconds)
    return {**stability, "put, median (ms)": puts.percentile_ms(50)}


async def backlog(system: System, seconds: float) -> Figures:
    """Keep as many batches in flight as the system applies in half of the clients' timeout."""
    capacity = (await BulkLoad(seconds=CAPACITY_S).run(system)).goodput
    rates = await BulkLoad(seconds=seconds, in_flight=round(capacity * TIMEOUT_S / 2)).run(system)
    return {
        "capacity, in batches (/s)": capacity,
        "successful batches (of capacity)": rates.goodput / capacity,
    }


async def overload(factor: int, system: System, seconds: float) -> Figures:
    """Offer a multiple of the capacity, and observe another client."""
    capacity = (await BulkLoad(seconds=CAPACITY_S).run(system)).goodput
    async with (
        _stability(system) as stability,
        system.connect() as client,
        trio.open_nursery() as nursery,
    ):
        probes = Load(lambda _: client.put("key"))
        nursery.start_soon(probes.send_at, PROBES_PER_S, seconds)
        rates = await BulkLoad(seconds=seconds, rate=factor * capacity).run(system)
        recovery_s = await _recovery_s(client)
    return {
        "capacity, in batches (/s)": capacity,
        "offered batches (of capacity)": rates.offered / capacity,
        "successful batches (of capacity)": rates.goodput / capacity,
        **stability,
        "peak memory (MiB)": system.peak_mib(),
        "another client's puts, p99 (ms)": probes.percentile_ms(99),
        "recovery (s)": recovery_s,
    }


async def hook_beside_bulk_load(system: System, seconds: float) -> Figures:
    async with _hook_delays(system, seconds) as delays:
        rates = await BulkLoad(seconds=seconds).run(system)
    return {"batches (/s)": rates.goodput, "longest delay (s)": max(delays)}


async def settled_hook(system: System, seconds: float) -> Figures:
    """Give the cluster the first half of the time to move the hook's partitions."""
    async with _hook_delays(system, seconds) as delays:
        await trio.sleep(seconds)
    return {
        "longest delay at first (s)": max(delays[: len(delays) // 2]),
        "longest delay (s)": max(delays[len(delays) // 2 :]),
    }


@asynccontextmanager
async def _hook_delays(system: System, seconds: float) -> AsyncIterator[list[float]]:
    """Send puts during the block. Afterwards, the list has the time from each to its hook."""
    delays: list[float] = []
    async with TremulaClient.connect(system.leader) as client:
        puts = Load(lambda _: client.put(f"watched/{time.monotonic():020.6f}"))

        async def is_registered() -> bool:
            return any(row["registered"] for row in await client.native.hooks.list())

        async def all_delays() -> list[float] | None:
            found = [float(entry.value or 0) async for entry in client.native.every_key("delays/")]
            return found if len(found) >= puts.sent else None

        await until(is_registered)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(puts.send_at, PROBES_PER_S, seconds)
            yield delays
        delays += await until(all_delays)


async def catch_up(megabytes: int, system: System, seconds: float) -> Figures:
    """Time a restarted follower from the opening of its port until it has the last write."""

    async def is_listening() -> bool:
        with suppress(OSError):
            stream = await trio.open_tcp_stream(system.follower.host, system.follower.port)
            await stream.aclose()
            return True
        return False

    await system.kill_follower()
    await _write_random_values(system, megabytes * 1_000_000 // LARGE_VALUE_BYTES)
    async with _stability(system) as stability, system.connect() as client:
        await client.put("last")
        await system.start_follower()
        await until(is_listening)
        began = time.monotonic()
        took_s = math.inf
        async with system.client_type.connect(system.follower) as follower:
            with trio.move_on_after(max(seconds, CATCH_UP_S_MAX)):
                await _until_stored(follower, "last")
                took_s = time.monotonic() - began
    return {"catch-up (s)": took_s, **stability}


async def _write_random_values(system: System, count: int) -> None:
    numbers = iter(range(count))

    async def write(client: AnyClient) -> None:
        for number in numbers:
            await client.put(f"large/{number}", os.urandom(LARGE_VALUE_BYTES))

    async with system.connect() as client, trio.open_nursery() as nursery:
        for _ in range(200):
            nursery.start_soon(write, client)


async def _until_stored(client: AnyClient, key: str) -> None:
    while True:
        # A short timeout keeps the client's backoff out of the result.
        with suppress(*FAILURES), trio.move_on_after(0.1):
            if await client.has(key, local=True):
                return
        await trio.sleep(0.02)


async def _recovery_s(client: AnyClient) -> float:
    """Return the time until a second begins in which all puts are fast."""
    began = normal_since = time.monotonic()
    with trio.move_on_after(RECOVERY_S_MAX):
        while time.monotonic() < normal_since + 1:
            try:
                with trio.fail_after(NORMAL_MS / 1000):
                    await client.put("key")
            except FAILURES:
                normal_since = time.monotonic()
            await trio.sleep(1 / PROBES_PER_S)
        return normal_since - began
    return math.inf


@asynccontextmanager
async def _stability(system: System) -> AsyncIterator[Figures]:
    """Hold locks during the block. Afterwards, the figures count lost locks and elections."""
    figures = {"locks lost": 0.0}

    async def hold(name: str, task_status: trio.TaskStatus[None]) -> None:
        async with system.connect() as holder:
            await holder.hold_lock(name, task_status)
            figures["locks lost"] += 1

    async with system.connect() as client, trio.open_nursery() as nursery:
        term = await client.term()
        for number in range(LOCKS):
            await nursery.start(hold, f"lock{number}")
        yield figures
        figures["elections"] = await client.term() - term
        nursery.cancel_scope.cancel()
