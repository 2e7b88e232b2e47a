"""Clients that leave before their response, as a browser does when it opens another page."""

from __future__ import annotations

import asyncio
import signal
import socket
import struct
from pathlib import Path

import pytest

from cluster.gateway.listener.connections import Loop, _CoalescingTransport
from tests.cluster.gateway.http_client import Api
from tests.cluster.gateway.live import WEBSOCKET, head, request
from tests.harness.cli_node import running_node
from tests.harness.gateways import TIMEOUT_S, gateway_process
from tests.harness.ports import free_port_numbers

STREAM = "/events/stream"
REQUESTS = (
    head("GET", STREAM, *WEBSOCKET),
    head("GET", STREAM, *WEBSOCKET, "Authorization: Bearer wrong"),
    head("GET", STREAM, *WEBSOCKET, "Origin: http://other.example"),
    head("GET", STREAM),
    head("GET", "/kv/a"),
    head("GET", "/nothing"),
    request("PUT", "/kv/a", b"value")[:-1],
    request("POST", "/locks/a", b'{"ttl": "1s", "wait": 30}'),
)
RESET_ON_CLOSE = socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0)


@pytest.mark.slow
def test_a_client_that_leaves_is_not_a_fault(tmp_path: Path) -> None:
    """The gateway neither counts nor logs an error, whether the connection is closed or reset."""
    (port,) = free_port_numbers(1)
    with (
        running_node(tmp_path) as endpoint,
        (tmp_path / "log").open("wb") as log,
        gateway_process(endpoint, f"127.0.0.1:{port}", stderr=log) as gateway,
    ):
        for data in REQUESTS:
            gateway.send_signal(signal.SIGSTOP)  # so that it cannot respond in time
            try:
                for is_reset in (False, True):
                    with socket.create_connection(("127.0.0.1", port), TIMEOUT_S) as sock:
                        sock.sendall(data)
                        if is_reset:
                            sock.setsockopt(*RESET_ON_CLOSE)
            finally:
                gateway.send_signal(signal.SIGCONT)
            assert Api(port)("GET", "/health").json["gateway"] == {"faults": 0}
    assert "Traceback" not in (tmp_path / "log").read_text()


def test_data_for_a_lost_connection_is_discarded() -> None:
    """The connection is lost in the loop iteration of the write, before the data is flushed."""
    errors: list[str] = []

    async def write_after_loss(sock: socket.socket) -> None:
        loop = asyncio.get_running_loop()
        loop.set_exception_handler(lambda _, context: errors.append(context["message"]))
        transport, _ = await loop.connect_accepted_socket(asyncio.Protocol, sock)
        transport.abort()
        _CoalescingTransport(transport, loop).write(b"late")
        await asyncio.sleep(0)

    ours, theirs = socket.socketpair()
    with ours, theirs, asyncio.Runner(loop_factory=Loop) as runner:
        runner.run(write_after_loss(ours))
    assert errors == []
