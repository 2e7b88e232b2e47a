"""Connecting to a name with several addresses, some of which do not respond."""

import errno
import socket
import subprocess
import sys
from contextlib import ExitStack, aclosing
from typing import Any
from urllib.parse import urlsplit

import pytest
import trio
import trio.testing

from cluster.cli.processes.health_checks import make_probes
from hooks.outgoing.address_guard import networks
from hooks.outgoing.http_client import Sender
from tests.harness.servers.collector import decode_spans
from tests.harness.servers.receiver import LOOPBACK, running_receiver
from tests.harness.waiting import TIMEOUT_S
from tests.tremula.net.addresses import (
    GOOD,
    OTHER,
    listening,
    resolving,
    unresponsive_server,
)
from tremula.net import connecting

pytestmark = pytest.mark.idle_clock


def refusing(host: str) -> tuple[str, int]:
    with ExitStack() as stack:
        address: tuple[str, int] = listening(stack, host).getsockname()
        return address


async def connect(host: str, port: int) -> socket.socket:
    return await connecting.connect(await connecting.resolve(host, port), repeat=True)


async def test_a_silent_address_does_not_hide_a_working_one() -> None:
    """The next address is tried in parallel after a short delay."""
    with ExitStack() as stack, trio.fail_after(TIMEOUT_S):
        silent, good = (
            unresponsive_server(stack).getsockname(),
            listening(stack, GOOD).getsockname(),
        )
        with resolving(silent, good):
            connected = stack.enter_context(await connect("name", 1))
        assert connected.getpeername() == good


async def test_a_silent_address_is_retried() -> None:
    """A new attempt connects before the kernel would retransmit the first SYN."""
    with ExitStack() as stack, trio.fail_after(TIMEOUT_S):
        server = unresponsive_server(stack)
        async with trio.open_nursery() as nursery:

            async def free_backlog() -> None:
                await trio.sleep(connecting.ATTEMPT_EVERY_S / 2)
                server.accept()[0].close()

            nursery.start_soon(free_backlog)
            began = trio.current_time()
            stack.enter_context(await connect(*server.getsockname()))
        assert trio.current_time() - began < 1.0, "the kernel retransmits after a second"


async def test_addresses_that_all_refuse_are_all_named() -> None:
    """The error is raised at once, has the type of the underlying errors, and lists each
    address."""
    one, other = refusing(GOOD), refusing(OTHER)
    with resolving(one, other), pytest.raises(ConnectionRefusedError) as raised:
        await connect("name", 1)
    assert raised.value.errno == errno.ECONNREFUSED
    assert f"{GOOD}:{one[1]}" in str(raised.value)
    assert f"{OTHER}:{other[1]}" in str(raised.value)


async def test_cancellation_leaves_no_socket_open() -> None:
    """Otherwise pytest would warn about unclosed sockets."""
    with ExitStack() as stack:
        silent = unresponsive_server(stack)
        with trio.move_on_after(connecting.ATTEMPT_EVERY_S * 2) as scope:
            await connect(*silent.getsockname())
        assert scope.cancelled_caught


async def test_one_of_two_simultaneous_connections_is_closed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Both attempts succeed before either can be cancelled."""
    sockets: list[socket.socket] = []
    second = trio.Event()

    async def connect_one(sock: socket.socket, address: Any) -> socket.socket:
        sockets.append(sock)
        if len(sockets) == 1:
            await second.wait()
        second.set()
        return sock

    monkeypatch.setattr(connecting, "_connect_one", connect_one)
    with ExitStack() as stack, resolving((GOOD, 1), (OTHER, 1)):
        chosen = stack.enter_context(await connect("name", 1))
        assert len(sockets) == 2
        assert [sock.fileno() >= 0 for sock in sockets].count(True) == 1
        assert chosen.fileno() >= 0


async def test_cancellation_during_connect_leaves_no_socket_open(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The connection succeeds at the moment of cancellation."""
    sockets: list[socket.socket] = []

    async def connect_one(sock: socket.socket, address: Any) -> socket.socket:
        sockets.append(sock)
        scope.cancel()
        return sockets[0]

    monkeypatch.setattr(connecting, "_connect_one", connect_one)
    with trio.CancelScope() as scope:
        await connect(GOOD, 1)
    assert [sock.fileno() for sock in sockets] == [-1]


async def test_silent_addresses_use_few_sockets(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each gets one attempt, and the oldest attempts make way for the working address."""
    monkeypatch.setattr(connecting, "ATTEMPT_EVERY_S", 0.01)
    sockets: list[socket.socket] = []
    open_counts = []

    async def new_socket(family: int) -> socket.socket:
        await trio.testing.wait_all_tasks_blocked()
        sockets.append(socket.socket(family))
        open_counts.append(sum(sock.fileno() >= 0 for sock in sockets))
        return sockets[-1]

    with ExitStack() as stack, trio.fail_after(TIMEOUT_S):
        silent = [unresponsive_server(stack).getsockname() for _ in range(12)]
        good = listening(stack, GOOD).getsockname()
        addresses = [connecting.Address(socket.AF_INET, each) for each in (*silent, good)]
        connected = stack.enter_context(await connecting.connect(addresses, new_socket=new_socket))
        assert connected.getpeername() == good
    assert len(sockets) <= len(addresses)
    assert max(open_counts) <= connecting.ATTEMPTS_OPEN_MAX


async def test_requests_and_health_checks_pass_a_silent_address() -> None:
    """Webhooks and JWKS use the same sender."""
    with running_receiver() as receiver, ExitStack() as stack, trio.fail_after(TIMEOUT_S):
        good = (GOOD, urlsplit(receiver.url).port or 0)
        with resolving(unresponsive_server(stack).getsockname(), good):
            async with aclosing(Sender(networks(LOOPBACK))) as sender:
                assert (await sender.post("http://name/", {}, b"{}")).is_success
            (probe,) = make_probes(None, "name:1", None)
            assert await probe() is None


EXPORT_ONE_SPAN = """
import os, socket
from opentelemetry import trace
from cluster.features.tracing.export import exporting

socket.getaddrinfo = lambda *_, **__: [(2, 1, 6, "", each) for each in {addresses}]
with exporting(os.environ, {{}}, print):
    trace.get_tracer("test").start_span("one").end()
    trace.get_tracer_provider().force_flush()
"""


@pytest.mark.slow
@pytest.mark.parametrize("variable", ["OTEL_EXPORTER_OTLP_ENDPOINT", "http_proxy"])
def test_trace_export_passes_a_silent_address(variable: str) -> None:
    """The name is that of the collector, or of a proxy in front of it."""
    with running_receiver() as collector, ExitStack() as stack:
        addresses = [unresponsive_server(stack).getsockname(), (GOOD, urlsplit(collector.url).port)]
        environment = {"OTEL_TRACES_EXPORTER": "otlp", variable: "http://name:1"}
        program = EXPORT_ONE_SPAN.format(addresses=addresses)
        subprocess.run([sys.executable, "-c", program], env=environment, check=True)
    assert [span.name for span in decode_spans(collector.received)] == ["one"]
    assert collector.received[0].path.startswith("http://") == (variable == "http_proxy")
