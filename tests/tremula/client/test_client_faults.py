"""Each kind of client, in its own process, while real nodes and connections fail."""

import os
import signal
import sys
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path

import pytest
import trio

from tests.harness.job_workers import open_relay
from tests.harness.processes import RealCluster
from tests.harness.waiting import TIMEOUT_S, until
from tremula import open_client
from tremula.client import ClientOptions, TrioClient

pytestmark = pytest.mark.slow

KINDS = ("blocking", "asyncio", "uvloop", "trio")
TIMEOUT = f"{TIMEOUT_S:.0f}s"
FROZEN = """
import asyncio, os, signal, tremula

async def main():
    with tremula.open_client() as blocking:
        async with tremula.open_asyncio_client() as client:
            for _ in range(2):
                blocking.put("frozen", b"")
                await client.put("frozen", b"")
                os.kill(os.getpid(), signal.SIGSTOP)
            # These cannot be repeated, so they must not be sent on the closed connections.
            blocking.schedules.add("a", "@yearly", tremula.put("k", b""))
            await client.schedules.add("b", "@yearly", tremula.put("k", b""))
            await client.put("frozen", b"")

asyncio.run(main())
"""


async def until_all_advance(client: TrioClient) -> None:
    async def values() -> list[int]:
        return [int((await client.get(f"{kind}/value")).value) for kind in KINDS]

    async def have_advanced() -> bool:
        return all(now > then + 3 for now, then in zip(await values(), before, strict=True))

    before = await values()
    await until(have_advanced)


@pytest.mark.parametrize("rounds", [1, pytest.param(5, marks=pytest.mark.full)])
async def test_counters_are_exact(tmp_path: Path, rounds: int) -> None:
    """No call fails and none counts twice, through cut connections, leader kills and pauses."""
    totals = {}

    async def count(kind: str) -> None:
        command = [sys.executable, "-m", "tests.tremula.client.programs.counting", kind]
        ran = await trio.run_process(command, env=environment, capture_stdout=True)
        totals[kind] = sum(map(int, ran.stdout.split()))

    async with AsyncExitStack() as stack:
        cluster = await stack.enter_async_context(RealCluster(tmp_path, tls=True))
        client = await stack.enter_async_context(cluster.client(timeout_ms=90_000))
        first = await cluster.leader()
        relays = [
            await stack.enter_async_context(open_relay([cluster.endpoint(node)]))
            for node in sorted(cluster.nodes, key=lambda node: node != first)
        ]
        environment = cluster.cli_environment() | {
            "TREMULA_ENDPOINTS": ",".join(relay.endpoint for relay in relays),
            "TREMULA_TIMEOUT": TIMEOUT,
        }
        async with trio.open_nursery() as nursery:
            for kind in KINDS:
                await client.put(f"{kind}/value", "0")
                nursery.start_soon(count, kind)
            await until_all_advance(client)
            for _ in range(rounds):
                paused = await cluster.leader()
                cluster.pause(paused)
                await until_all_advance(client)
                cluster.resume(paused)
                for _ in range(6):
                    for relay in relays:
                        relay.cut()
                    await until_all_advance(client)
                killed = await cluster.leader()
                await cluster.kill(killed)
                await until_all_advance(client)
                await cluster.start(killed)
            await client.put("stop", b"")
        for kind in KINDS:
            assert int((await client.get(f"{kind}/value")).value) == totals[kind]
            assert (await client.get(f"{kind}/version")).version == totals[kind]


async def test_a_process_that_is_frozen_between_calls(tmp_path: Path) -> None:
    """Its connections are first dropped silently, and then closed, as on a serverless platform."""
    async with (
        RealCluster(tmp_path, ["a"]) as cluster,
        cluster.client() as client,
        open_relay([cluster.endpoint("a")]) as relay,
    ):
        environment = {"TREMULA_ENDPOINTS": relay.endpoint, "TREMULA_TIMEOUT": TIMEOUT}
        run = partial(trio.run_process, [sys.executable, "-c", FROZEN], env=environment)
        async with trio.open_nursery() as nursery:
            process = await nursery.start(run)
            for fault in (relay.drop_silently, relay.cut):
                await until(lambda: os.waitid(os.P_PID, process.pid, os.WSTOPPED | os.WNOHANG))
                fault()
                await client.put("meanwhile", b"")
                process.send_signal(signal.SIGCONT)
        assert (await client.get("frozen")).version == 5


async def test_the_connections_of_a_client_use_one_node(tmp_path: Path) -> None:
    """Otherwise a local read could miss a write that a subscription has already delivered."""
    async with RealCluster(tmp_path) as cluster:
        endpoints = [cluster.endpoint(node) for node in cluster.nodes]
        with open_client(endpoints, options=ClientOptions(timeout=TIMEOUT)) as client:
            client.put("k", b"")
            with client.subscribe("t"):
                await until(lambda: not client._lifetime.portal.takes_requests)
                first = client.node
                cluster.pause(first)  # which only the subscription notices
                await until(lambda: client.node != first)
                cluster.resume(first)
                assert client.status()["node"] != first
