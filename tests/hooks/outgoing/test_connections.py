"""The sender's connections: reuse, expiry, limits, and isolation from hanging receivers."""

import os
import resource
import socket
from collections.abc import AsyncIterator
from contextlib import aclosing, asynccontextmanager, suppress
from dataclasses import dataclass, field
from functools import partial

import pytest
import trio
from trio.testing import MockClock

from hooks.outgoing import http_client
from hooks.outgoing.address_guard import networks
from hooks.outgoing.http_client import NotSent, Sender
from tests.harness.servers.receiver import LOOPBACK, running_receiver
from tests.harness.waiting import until
from tests.hooks.webhooks.sending import running, sent, webhook
from tremula.runtime.calls.outcomes import Succeeded

OK = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok"


@dataclass
class Server:
    """Sends the same bytes in response to each request."""

    response: bytes
    url: str = ""
    accepted: int = 0
    open: set[trio.SocketStream] = field(default_factory=set)

    async def serve(self, stream: trio.SocketStream) -> None:
        self.accepted += 1
        self.open.add(stream)
        with suppress(trio.BrokenResourceError, trio.ClosedResourceError):
            while await stream.receive_some():
                await stream.send_all(self.response)
        self.open.discard(stream)


@asynccontextmanager
async def serving(response: bytes = OK) -> AsyncIterator[Server]:
    """Run a server on a port of its own."""
    server = Server(response)
    async with trio.open_nursery() as nursery:
        (listener,) = await nursery.start(
            partial(trio.serve_tcp, host="127.0.0.1"), server.serve, 0
        )
        server.url = f"http://127.0.0.1:{listener.socket.getsockname()[1]}/"
        yield server
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize(
    ("response", "connections"),
    [
        (OK, 1),
        (b"HTTP/1.1 103 Early Hints\r\n\r\n" + OK, 1),
        (b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nok\r\n0\r\n\r\n", 1),
        (OK.replace(b"OK\r\n", b"OK\r\nConnection: close\r\n"), 2),
        (OK.replace(b"1.1", b"1.0"), 2),
        (OK + b"HTTP/1.1 500 Unasked\r\n\r\n", 2),
    ],
)
async def test_connection_is_reused_only_if_that_is_safe(response: bytes, connections: int) -> None:
    """Each of two requests gets its own response."""
    async with serving(response) as server, aclosing(Sender(networks(LOOPBACK))) as sender:
        for _ in range(2):
            assert (await sender.post(server.url, {}, b"{}")).body == b"ok"
    assert server.accepted == connections


async def test_connection_that_the_server_has_closed_is_replaced() -> None:
    """The end of a server's keep-alive time does not fail an attempt."""
    async with serving() as server, aclosing(Sender(networks(LOOPBACK))) as sender:
        await sender.post(server.url, {}, b"{}")
        await next(iter(server.open)).aclose()
        assert (await sender.post(server.url, {}, b"{}")).is_success


async def test_a_busy_connection_is_replaced_every_minute(mock_clock: MockClock) -> None:
    """Only a new connection resolves the name, which may have moved to another address."""
    async with serving() as server, aclosing(Sender(networks(LOOPBACK))) as sender:
        for _ in range(13):
            assert (await sender.post(server.url, {}, b"{}")).is_success
            mock_clock.jump(10)
    assert server.accepted == 3


async def test_idle_connections_are_limited_and_expire(monkeypatch: pytest.MonkeyPatch) -> None:
    """The oldest is closed for a new one, and the last is closed without any further request."""
    monkeypatch.setattr(http_client, "IDLE_MAX", 1)
    sender = Sender(networks(LOOPBACK))
    async with serving() as first, serving() as second, trio.open_nursery() as nursery:
        await sender.post(first.url, {}, b"{}")
        monkeypatch.setattr(http_client, "IDLE_S", 0.1)
        await sender.post(second.url, {}, b"{}")
        await until(lambda: not first.open)
        nursery.start_soon(sender.close_idle_connections)
        await until(lambda: not second.open)
        nursery.cancel_scope.cancel()


async def test_requests_wait_for_a_file_descriptor() -> None:
    """More concurrent requests than descriptors all succeed."""
    with running_receiver() as receiver:
        highest = max(map(int, os.listdir("/proc/self/fd")))
        sender = Sender(networks(LOOPBACK), descriptors_max=highest + 4)
        async with aclosing(sender), trio.open_nursery() as nursery:
            for _ in range(8):
                nursery.start_soon(sender.post, receiver.url, {}, b"{}")
    assert len(receiver.received) == 8


@pytest.mark.parametrize(("path", "value"), [("", "secret\r\nX: y"), ("secret é", "")])
async def test_invalid_characters_are_not_sent_or_quoted(path: str, value: str) -> None:
    """A token can neither add a header nor appear in the error."""
    async with serving() as server, aclosing(Sender(networks(LOOPBACK))) as sender:
        with pytest.raises(NotSent) as raised:
            await sender.post(server.url + path, {"Authorization": value}, b"{}")
    assert "secret" not in str(raised.value)
    assert server.accepted == 0


async def test_switching_protocols_fails_the_request() -> None:
    """After a 101, h11 has no more events, and waiting for one would block the event loop."""
    response = b"HTTP/1.1 101 Switching Protocols\r\nUpgrade: h2c\r\n\r\n"
    async with serving(response) as server, aclosing(Sender(networks(LOOPBACK))) as sender:
        with pytest.raises(NotSent, match="another protocol"):
            await sender.post(server.url, {"Upgrade": "h2c"}, b"{}")


@pytest.mark.slow
async def test_hanging_receivers_do_not_use_up_the_descriptors_of_a_host() -> None:
    """A host that starts with a low soft limit raises it."""
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    with running_receiver() as receiver, socket.create_server(("127.0.0.1", 0)) as silent:
        hanging = webhook(f"http://127.0.0.1:{silent.getsockname()[1]}/", timeout="30s")
        async with running() as host, trio.open_nursery() as nursery:
            assert host.pid is not None
            resource.prlimit(host.pid, resource.RLIMIT_NOFILE, (64, limits[1]))
            for _ in range(200):
                nursery.start_soon(sent, host, hanging)
            await until(lambda: len(os.listdir(f"/proc/{host.pid}/fd")) > 200)
            assert isinstance(await sent(host, webhook(receiver.url)), Succeeded)
            assert len(nursery.child_tasks) == 200
            nursery.cancel_scope.cancel()
