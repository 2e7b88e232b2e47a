"""Clients that leave before their response, as a browser does when it opens another page."""

import asyncio
import signal
import socket
import struct
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from itertools import product
from pathlib import Path
from typing import NamedTuple

import pytest

from cluster.gateway.listener.connections import Loop, _CoalescingTransport
from tests.cluster.gateway.http_client import Api
from tests.cluster.gateway.live import WEBSOCKET, head, request
from tests.harness.cli_node import running_node
from tests.harness.forking import Process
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
CONNECTIONS_MAX = 8
BEHIND_PROXY = (
    "--trusted-proxy", "127.0.0.1", "--limit", f"connections_max={CONNECTIONS_MAX}",
    "--limit", "address_connections_max=1", "--limit", "viewers_max=1", "--limit", "head_max=1m",
)  # fmt: skip


class Gateway(NamedTuple):
    """A gateway's process, and a client for it."""

    process: Process
    api: Api

    def connect(self) -> socket.socket:
        """Open a connection."""
        return socket.create_connection(("127.0.0.1", self.api.port), TIMEOUT_S)

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Stop the process, so that it sees a request only after its client has left."""
        self.process.send_signal(signal.SIGSTOP)
        try:
            yield
        finally:
            self.process.send_signal(signal.SIGCONT)


@pytest.fixture
def gateway(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Gateway]:
    """Run a gateway with the options in the parameter, and fail if it logs a traceback."""
    (port,) = free_port_numbers(1)
    options = getattr(request, "param", ())
    with (
        running_node(tmp_path) as endpoint,
        (tmp_path / "log").open("wb") as log,
        gateway_process(endpoint, f"127.0.0.1:{port}", *options, stderr=log) as process,
    ):
        yield Gateway(process, Api(port))
    assert "Traceback" not in (tmp_path / "log").read_text()


@pytest.mark.slow
def test_a_client_that_leaves_is_not_a_fault(gateway: Gateway) -> None:
    """The gateway neither counts nor logs an error, whether the connection is closed or reset."""
    for data, is_reset in product(REQUESTS, (False, True)):
        with gateway.paused(), gateway.connect() as sock:
            sock.sendall(data)
            if is_reset:
                sock.setsockopt(*RESET_ON_CLOSE)
        assert gateway.api("GET", "/health").json["gateway"] == {"faults": 0}


@pytest.mark.slow
@pytest.mark.parametrize("gateway", [BEHIND_PROXY], indirect=True)
def test_a_full_gateway_refuses_a_connection_that_was_reset(gateway: Gateway) -> None:
    """Such a connection has no address that could be a proxy's."""
    with ExitStack() as stack:
        for _ in range(CONNECTIONS_MAX):
            stack.enter_context(gateway.connect())
        with gateway.paused(), gateway.connect() as sock:
            sock.setsockopt(*RESET_ON_CLOSE)
        assert gateway.api("GET", "/health").status == 503


@pytest.mark.slow
def test_a_client_that_closed_its_half_before_the_wait_gets_the_lock(gateway: Gateway) -> None:
    """Its input ends while the gateway verifies its token, and it still reads the response."""
    token = gateway.api("POST", "/tokens", {"name": "cron", "roles": ["admin"]}).json["token"]
    body = b'{"ttl": "1h", "wait": 60}'
    with gateway.connect() as sock, sock.makefile("rb") as response:
        with gateway.paused():
            sock.sendall(request("POST", "/locks/a", body, f"Authorization: Bearer {token}"))
            sock.shutdown(socket.SHUT_WR)
        assert response.readline() == b"HTTP/1.1 200 OK\r\n"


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
