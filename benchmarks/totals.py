"""Compare an exact total for each key, and calls, with Restate's virtual objects.

    ./dev bench totals --server PATH --python /tmp/restate/bin/python

Each rate is timed from the first event until all totals are complete, with 64 single events in
flight. Callers wait for each result, and use 1,000 keys.
README.md says how to install Restate.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Any
from uuid import uuid4

import aiohttp
import trio
import typer

from benchmarks.peers.figures import benchmark
from benchmarks.peers.peer_cluster import free_ports
from benchmarks.peers.restate_cluster import deploy, start_server, start_service
from benchmarks.peers.targets import at_least
from benchmarks.workers import ON_NODES, Rate, record_rates, take_turns
from tests.harness.processes import RealCluster
from tests.harness.waiting import until
from tremula import TrioClient, open_asyncio_client

HOOK = """
from tremula import hook
@hook("deposits", start="earliest")
def add(context, cents: int) -> int:
    total = cents + (context.store.get(context.key, int) or 0)
    context.store.put(context.key, total)
    return total
"""
IN_FLIGHT = 64
TARGETS = {1_000: 5, 1: 10}  # the least ratio, by the number of keys
CALL_TARGETS = {1: 1, 64: 3}  # by the number of callers
CALLED_KEYS = 1_000


def new_keys(count: int, events: int) -> list[str]:
    """Return the key of each event. No earlier round has used them."""
    prefix = uuid4().hex[:8]
    return [f"{prefix}-{number % count}" for number in range(events)]


async def tremula_rate(client: TrioClient, count: int, events: int) -> float:
    keys = new_keys(count, events)
    unsent = iter(keys)

    async def send() -> None:
        for key in unsent:
            await client.publish("deposits", b"1", key=key)

    async def is_complete() -> bool:
        entries = client.every_key(keys[0].partition("-")[0])
        return sum([int(entry.value) async for entry in entries]) == events

    began = time.monotonic()
    async with trio.open_nursery() as nursery:
        for _ in range(IN_FLIGHT):
            nursery.start_soon(send)
    last = await client.publish("deposits", b"0", key=keys[-1])
    await client.wait_handled("add", last, timeout="5m")
    await until(is_complete)
    return events / (time.monotonic() - began)


async def restate_rate(ingress: str, count: int, events: int) -> float:
    keys = new_keys(count, events)
    connector = aiohttp.TCPConnector(limit=IN_FLIGHT)
    async with aiohttp.ClientSession(ingress, connector=connector, raise_for_status=True) as http:

        async def call(path: str, cents: int) -> int:
            async with http.post(f"/totals/{path}", json=cents) as response:
                return await response.json()

        began = time.monotonic()
        await asyncio.gather(*(call(f"{key}/add/send", 1) for key in keys))
        # A call waits for the earlier ones of its key, and counts as an event.
        totals = await asyncio.gather(*(call(f"{key}/add", 0) for key in keys[:count]))
        assert sum(totals) == events
        return (events + len(totals)) / (time.monotonic() - began)


async def call_rate(call: Callable[[str], Awaitable[int]], callers: int, calls: int) -> float:
    keys = new_keys(CALLED_KEYS, calls)
    unsent = iter(keys)
    totals: set[tuple[str, int]] = set()

    async def call_in_turn() -> None:
        for key in unsent:
            totals.add((key, await call(key)))

    await call("first")  # connects
    began = time.monotonic()
    await asyncio.gather(*(call_in_turn() for _ in range(callers)))
    assert len(totals) == len(keys)
    return len(keys) / (time.monotonic() - began)


async def tremula_call_rate(endpoints: str, callers: int, calls: int) -> float:
    async with open_asyncio_client(endpoints) as client:
        return await call_rate(lambda key: client.call("add", 1, key=key), callers, calls)


async def restate_call_rate(ingress: str, callers: int, calls: int) -> float:
    async with aiohttp.ClientSession(ingress, raise_for_status=True) as http:

        async def call(key: str) -> int:
            async with http.post(f"/totals/{key}/add", json=1) as response:
                return await response.json()

        return await call_rate(call, callers, calls)


async def on_asyncio(rate: Callable[..., Coroutine[Any, Any, float]], *arguments: object) -> float:
    return await trio.to_thread.run_sync(asyncio.run, rate(*arguments))


@contextmanager
def running_restate(server: str, python: str, folder: Path) -> Iterator[str]:
    """Run one server and the service, and yield the URL of the ingress."""
    service_port, *ports = free_ports(4)
    with ExitStack() as stack:
        start_server(stack, server, folder, ports)
        start_service(stack, python, folder, service_port)
        yield deploy(ports, service_port)


async def compare(name: str, ours: Rate, theirs: Rate, rounds: int, target: float) -> None:
    rates = await take_turns({"Tremula": ours, "Restate": theirs}, rounds)
    record_rates(name, rates["Tremula"], rates["Restate"], "Restate", at_least(target))


async def compare_calls(endpoints: str, ingress: str, rounds: int, events: int) -> None:
    for callers, target in CALL_TARGETS.items():
        calls = events // (25 if callers == 1 else 2)
        ours = partial(on_asyncio, tremula_call_rate, endpoints, callers, calls)
        theirs = partial(on_asyncio, restate_call_rate, ingress, callers, calls)
        name = f"calls that wait for the total, {callers} at a time"
        await compare(name, ours, theirs, rounds, target)


async def compare_totals(client: TrioClient, ingress: str, rounds: int, events: int) -> None:
    for count, target in TARGETS.items():
        sent = events if count > 1 else events // 4
        ours = partial(tremula_rate, client, count, sent)
        theirs = partial(on_asyncio, restate_rate, ingress, count, sent)
        name = f"exact totals of {count:,} keys" if count > 1 else "an exact total of one key"
        await compare(name, ours, theirs, rounds, target)


async def measure(folder: Path, ingress: str, rounds: int, only: str, events: int) -> None:
    await trio.Path(folder / "bench_code.py").write_text(HOOK)
    async with RealCluster(folder, settings=ON_NODES) as cluster, cluster.client() as client:
        await until(client.hooks.list)
        await tremula_rate(client, 10, events // 4)
        if only in "calls":
            await compare_calls(
                str(cluster.endpoint(await cluster.leader())), ingress, rounds, events
            )
        if only in "totals":
            await compare_totals(client, ingress, rounds, events)


def main(
    server: str = "restate-server",
    python: str = "python",
    rounds: int = 3,
    only: str = "",
    events: int = 4_000,
) -> None:
    with benchmark("totals") as folder, running_restate(server, python, folder) as ingress:
        trio.run(measure, folder, ingress, rounds, only, events)


if __name__ == "__main__":
    typer.run(main)
