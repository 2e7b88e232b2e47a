"""A node starts, monitors and restarts its gateway, and is not affected by its failures."""

import os
import signal
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from functools import partial
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from typing import Any, Final
from urllib.request import urlopen

import pytest
import trio

from cluster.gateway.requests.route_call import PREFIX
from tests.harness.leaders import status_of
from tests.harness.ports import HOST, free_port_numbers
from tests.harness.processes import RealCluster
from tests.harness.waiting import TIMEOUT_S, until

WRITE_S_MAX: Final = 12.0  # less than the 15 s for which a stopped gateway goes unnoticed
FLOOD_CONNECTIONS: Final = 60
FLOOD_S: Final = 3.0


def fetched(port: int, path: str, method: str = "GET") -> int | None:
    """Return the status of one request, or None if there is no response."""
    with closing(HTTPConnection(HOST, port, timeout=10)) as connection:
        try:
            connection.request(method, path, b"1" if method == "PUT" else None)
            return connection.getresponse().status
        except OSError, HTTPException:
            return None


async def serves(port: int) -> bool:
    """Return whether requests reach the node."""
    path = f"{PREFIX}/kv/http"
    return await trio.to_thread.run_sync(fetched, port, path, "PUT") == 200


async def gateway_of(cluster: RealCluster) -> dict[str, Any]:
    """Wait until the node reports that its gateway is serving, and return that status."""

    async def serving() -> dict[str, Any] | None:
        status = await status_of(cluster, "a")  # the node answers, whatever its gateway does
        found: dict[str, Any] = status["gateway"]
        return found if found["problem"] is None else None

    return await until(serving, "the node says that its gateway serves")


@asynccontextmanager
async def one_node(folder: Path, port: int) -> AsyncIterator[RealCluster]:
    """Run a single-node TLS cluster whose gateway listens on `port`."""
    settings = f'[gateway]\nlisten = "{HOST}:{port}"\n'
    async with RealCluster(folder, ("a",), tls=True, settings=settings) as cluster:
        yield cluster


@pytest.mark.slow
async def test_a_node_survives_failures_of_its_gateway(tmp_path: Path) -> None:
    """The gateway recovers from a kill, a stop and a flood, and native writes continue
    throughout."""
    (port,) = free_port_numbers(1)
    async with one_node(tmp_path, port) as cluster, trio.open_nursery() as nursery:
        nursery.start_soon(write, cluster)
        await until(partial(serves, port), "the gateway")
        for number in (signal.SIGKILL, signal.SIGSTOP):
            before = await gateway_of(cluster)
            os.kill(before["process"], number)
            await cluster.until_logged(
                "a", f"gateway does not run problem={LOGGED_PROBLEMS[number]}"
            )
            await until(partial(serves, port), "the next gateway")
            assert (await gateway_of(cluster))["process"] != before["process"]
        await trio.to_thread.run_sync(flood, port)
        await until(partial(serves, port), "the gateway has worked off the flood")
        page = f"http://{HOST}:{cluster.nodes['a'].ports.http}/metrics"
        metrics = await trio.to_thread.run_sync(lambda: urlopen(page).read().decode())
        assert "tremula_gateway_up 1" in metrics
        assert "tremula_gateway_restarts_total 2" in metrics
        nursery.cancel_scope.cancel()


LOGGED_PROBLEMS: Final = {
    signal.SIGKILL: '"killed by SIGKILL"',
    signal.SIGSTOP: '"it was silent for 15 s"',
}


async def write(cluster: RealCluster) -> None:
    """Write continuously on the native port."""
    async with cluster.client() as client:
        while True:
            with trio.fail_after(WRITE_S_MAX):
                await client.put("native", b"1")
            await trio.sleep(0.01)  # sleep: paces the writes


def flood(port: int) -> None:
    """Send requests on many connections for a while, without reading the responses."""
    request = b"GET %b/kv?limit=1000 HTTP/1.1\r\nHost: localhost\r\n\r\n" % PREFIX.encode()
    connections = []
    for _ in range(FLOOD_CONNECTIONS):
        connection = socket.create_connection((HOST, port), 10)
        connection.setblocking(False)
        connections.append(connection)
    ends_at = trio.from_thread.run_sync(trio.current_time) + FLOOD_S
    while trio.from_thread.run_sync(trio.current_time) < ends_at:
        for connection in connections:
            try:
                connection.send(request * 10)
            except OSError:
                pass  # the buffer is full, or the connection was closed
    for connection in connections:
        connection.close()


@pytest.mark.slow
async def test_a_gateway_uses_other_nodes_if_its_own_does_not_respond(tmp_path: Path) -> None:
    """The gateway verifies each node's certificate."""
    (port,) = free_port_numbers(1)
    cluster = RealCluster(tmp_path, tls=True)
    cluster.nodes["a"].settings = f'[gateway]\nlisten = "{HOST}:{port}"\n'
    async with cluster:

        async def is_acquainted() -> bool:
            status = await cluster.status("a")
            return status is not None and len(status["client_addresses"]) == 3

        await until(is_acquainted, "the addresses of all nodes")
        await until(partial(serves, port), "the gateway")
        before = await gateway_of(cluster)
        os.kill(before["process"], signal.SIGKILL)  # the next gateway gets the addresses at startup
        await cluster.until_logged("a", "gateway does not run")
        await until(partial(serves, port), "the next gateway")
        cluster.pause("a")
        await until(partial(serves, port), "an answer of another node")
        cluster.resume("a")


@pytest.mark.slow
async def test_a_gateway_that_cannot_listen_is_reported(tmp_path: Path) -> None:
    """`cluster doctor` and `cluster status` report it. It serves as soon as the port is free."""
    (port,) = free_port_numbers(1)
    with socket.create_server((HOST, port)) as taken:
        async with one_node(tmp_path, port) as cluster:
            await cluster.until_logged("a", "gateway does not run")
            for command in ("doctor", "status"):
                done = await cluster.cli(command)
                assert "Address already in use" in done.stdout + done.stderr, command
            taken.close()
            await until(partial(serves, port), "the gateway")


@pytest.mark.slow
async def test_a_gateway_exits_with_its_node(tmp_path: Path) -> None:
    """It exits even if the node is killed. A hung gateway does not block the node's shutdown."""
    (port,) = free_port_numbers(1)
    async with one_node(tmp_path, port) as cluster:
        await until(partial(serves, port), "the gateway")
        await cluster.kill("a")

        async def is_gone() -> bool:
            return await trio.to_thread.run_sync(fetched, port, "/livez") is None

        await until(is_gone, "the end of the gateway")
        await cluster.start("a")
        await until(partial(serves, port), "the gateway")
        os.kill((await gateway_of(cluster))["process"], signal.SIGSTOP)
        with trio.fail_after(TIMEOUT_S):
            assert await cluster.stop("a") == 0
        assert await is_gone()
