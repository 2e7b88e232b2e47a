"""On every port, a peer that uses another protocol is disconnected and counted in a metric."""

from pathlib import Path

import pytest
import trio

from tests.harness.ports import HOST
from tests.harness.processes import RealCluster
from tests.harness.waiting import TIMEOUT_S, until

GARBAGE = {
    "noise": bytes(range(256)) * 64,
    "a web browser": b"GET / HTTP/1.1\r\nHost: here\r\n\r\n",
    "an array of four billion items": b"\xdd\xff\xff\xff\xff",
    "a string of four billion bytes": b"\xdb\xff\xff\xff\xff" + b"x" * 4096,
}


@pytest.mark.slow
@pytest.mark.parametrize("tls", [False, True], ids=["plaintext", "tls"])
async def test_foreign_protocols_are_disconnected_and_counted(tmp_path: Path, tls: bool) -> None:
    """Send garbage to the client, peer and HTTP ports."""
    async with RealCluster(tmp_path, ["a"], tls=tls) as cluster, cluster.client() as client:
        ports = cluster.nodes["a"].ports
        async with trio.open_nursery() as nursery:
            for garbage in GARBAGE.values():
                nursery.start_soon(send_until_closed, ports.client, garbage)
                nursery.start_soon(send_until_closed, ports.peer, garbage)
            nursery.start_soon(send_until_closed, ports.http, GARBAGE["noise"])
        for name in ports._fields:
            await until_rejections_counted(ports.http, name)
        assert await client.put("x", b"1") > 0


async def send_until_closed(port: int, garbage: bytes) -> None:
    """Send the bytes, and read until the node closes the connection."""
    with trio.fail_after(TIMEOUT_S):
        async with await trio.open_tcp_stream(HOST, port) as stream:
            try:
                await stream.send_all(garbage)
                while await stream.receive_some():
                    pass
            except trio.BrokenResourceError:
                pass  # reset: the node closed before it had read everything


async def until_rejections_counted(http: int, port: str) -> None:
    """Wait until /metrics counts rejected connections on a port."""

    async def ask() -> bool:
        page = await get(http, "/metrics")
        lines = [line for line in page.splitlines() if line.startswith("tremula_strangers_total{")]
        return any(f'port="{port}"' in line for line in lines)

    await until(ask, f"refused connections on the {port} port are counted")


async def get(port: int, path: str) -> str:
    async with await trio.open_tcp_stream(HOST, port) as stream:
        await stream.send_all(f"GET {path} HTTP/1.1\r\nHost: {HOST}\r\n\r\n".encode())
        page = b""
        while data := await stream.receive_some():
            page += bytes(data)
    return page.decode()
