"""Byte sessions over real loopback sockets, plain and with TLS."""

import errno
import os
import shutil
import socket
import ssl
import subprocess
import sys
from pathlib import Path

import pytest
import trio
import trio.testing

from cluster.core.net.network import Listener, TcpNetwork
from tests.cluster.certificates import CertificateAuthority
from tests.harness.paths import ROOT
from tests.harness.waiting import TIMEOUT_S, until
from tremula.errors import Malformed
from tremula.net.dialer import Session
from tremula.protocol import server_refusal

LOOPBACK = "127.0.0.1"


async def echo(session: Session) -> None:
    while data := await session.receive():
        session.send_nowait(data)
        await session.drain()


async def receive_exactly(session: Session, size: int) -> bytes:
    data = b""
    while len(data) < size:
        part = await session.receive()
        assert part, session.close_reason
        data += part
    return data


@pytest.fixture(params=["plain", "tls"])
def contexts(
    request: pytest.FixtureRequest, tmp_path: Path
) -> tuple[ssl.SSLContext | None, ssl.SSLContext | None]:
    """Return the server's and the client's TLS contexts, or None for plain TCP."""
    if request.param == "plain":
        return None, None
    authority = CertificateAuthority(tmp_path, "authority")
    return authority.server_context("server"), authority.client_context("alice")


Contexts = tuple[ssl.SSLContext | None, ssl.SSLContext | None]


async def test_bytes_arrive_in_order_both_ways(contexts: Contexts, nursery: trio.Nursery) -> None:
    """More bytes than the kernel's buffers hold come back unchanged."""
    network = TcpNetwork(nursery)
    listener = await network.serve(LOOPBACK, 0, contexts[0], echo, nursery)
    session = await network.connect(LOOPBACK, listener.port, contexts[1])
    data = b""
    while session.buffered_bytes < 1_000_000:  # the size of the kernel's buffers varies
        assert not session.closed, session.close_reason
        part = os.urandom(300_000)
        session.send_nowait(part)
        data += part
    with trio.fail_after(TIMEOUT_S):
        assert await receive_exactly(session, len(data)) == data
        await session.drain()
    assert session.buffered_bytes == 0
    session.close()
    listener.close()


async def test_the_peer_is_named_by_its_certificate(tmp_path: Path, nursery: trio.Nursery) -> None:
    """Each side sees the common name of the other's verified certificate."""
    authority = CertificateAuthority(tmp_path, "authority")
    network = TcpNetwork(nursery)
    seen: list[str | None] = []

    async def record_peer(session: Session) -> None:
        seen.append(session.peer.name)
        await echo(session)

    listener = await network.serve(
        LOOPBACK, 0, authority.server_context("node-a"), record_peer, nursery
    )
    session = await network.connect(LOOPBACK, listener.port, authority.client_context("alice"))
    session.send_nowait(b"hello")
    with trio.fail_after(TIMEOUT_S):
        assert await receive_exactly(session, 5) == b"hello"
    assert seen == ["alice"]
    assert session.peer.name == "node-a"
    assert session.peer.address == f"{LOOPBACK}:{listener.port}"
    session.close()
    listener.close()


async def test_a_plain_peer_has_no_name(nursery: trio.Nursery) -> None:
    """Without TLS no name can be verified."""
    network = TcpNetwork(nursery)
    listener = await network.serve(LOOPBACK, 0, None, echo, nursery)
    session = await network.connect(LOOPBACK, listener.port)
    assert session.peer.name is None
    session.close()
    listener.close()


async def test_an_unknown_ca_is_refused_by_the_client(
    tmp_path: Path, nursery: trio.Nursery
) -> None:
    """A certificate from another CA raises ssl.SSLError, and the server counts the failure."""
    server, client = (
        CertificateAuthority(tmp_path, "ours"),
        CertificateAuthority(tmp_path, "theirs"),
    )
    network = TcpNetwork(nursery)
    listener = await network.serve(LOOPBACK, 0, server.server_context("node"), echo, nursery)
    with (
        trio.fail_after(TIMEOUT_S),
        pytest.raises(ssl.SSLError, match="signed by an unknown CA"),
    ):
        await network.connect(LOOPBACK, listener.port, client.client_context("alice"))
    await until(lambda: listener.refused_handshake == 1)
    listener.close()


async def test_a_host_name_mismatch_is_reported(tmp_path: Path, nursery: trio.Nursery) -> None:
    """The error lists the names in the certificate."""
    authority = CertificateAuthority(tmp_path, "authority")
    network = TcpNetwork(nursery)
    listener = await network.serve(LOOPBACK, 0, authority.server_context("node"), echo, nursery)
    context = authority.client_context("alice")
    with trio.fail_after(TIMEOUT_S), pytest.raises(ssl.SSLError) as refused:
        await network.connect(LOOPBACK, listener.port, context, "elsewhere")
    assert str(refused.value) == "TLS: its certificate is for '127.0.0.1', not for 'elsewhere'"
    listener.close()


async def test_a_server_without_tls_is_reported(tmp_path: Path, nursery: trio.Nursery) -> None:
    """The error says that the server does not use TLS."""

    async def refuse(session: Session) -> None:
        await session.receive()
        session.send_nowait(server_refusal(Malformed("no greeting")))

    network = TcpNetwork(nursery)
    listener = await network.serve(LOOPBACK, 0, None, refuse, nursery)
    context = CertificateAuthority(tmp_path, "authority").client_context("alice")
    with trio.fail_after(TIMEOUT_S), pytest.raises(ssl.SSLError, match="speaks no TLS"):
        await network.connect(LOOPBACK, listener.port, context)
    listener.close()


@pytest.mark.parametrize(
    ("sent", "received"),
    [(b"GET / HTTP/1.1\r\n\r\n", b"HTTP/1.1 400 "), (b"\x93hello", b"\x15\x03")],
)
async def test_a_client_without_tls_gets_a_plaintext_error(
    tmp_path: Path, nursery: trio.Nursery, sent: bytes, received: bytes
) -> None:
    """A TLS port sends an HTTP error to a browser, and a TLS alert to any other plaintext
    client."""
    network = TcpNetwork(nursery)
    context = CertificateAuthority(tmp_path, "authority").server_context("node")
    listener = await network.serve(LOOPBACK, 0, context, echo, nursery)
    session = await network.connect(LOOPBACK, listener.port)
    session.send_nowait(sent)
    with trio.fail_after(TIMEOUT_S):
        assert (await session.receive()).startswith(received)
    session.close()
    listener.close()


async def test_a_client_without_a_certificate_gets_the_reason(
    tmp_path: Path, nursery: trio.Nursery
) -> None:
    """The server closes the session, and its alert is the reason that the client sees."""
    authority = CertificateAuthority(tmp_path, "authority")
    network = TcpNetwork(nursery)
    listener = await network.serve(LOOPBACK, 0, authority.server_context("node"), echo, nursery)
    with trio.fail_after(TIMEOUT_S):
        session = await network.connect(LOOPBACK, listener.port, authority.client_context(None))
        assert await session.receive() == b""
    assert "certificate required" in str(session.close_reason).lower().replace("_", " ")
    await until(lambda: listener.refused_handshake == 1)
    listener.close()


async def test_an_idle_peer_on_a_tls_port_is_disconnected(
    tmp_path: Path, nursery: trio.Nursery
) -> None:
    """The handshake has a timeout, so an idle peer cannot hold a connection."""
    context = CertificateAuthority(tmp_path, "authority").server_context("node")
    listener = await TcpNetwork(nursery, handshake_s=0.05).serve(
        LOOPBACK, 0, context, echo, nursery
    )
    session = await TcpNetwork(nursery).connect(LOOPBACK, listener.port)
    with trio.fail_after(TIMEOUT_S):
        assert await session.receive() == b""
    await until(lambda: listener.refused_handshake == 1)
    assert listener.open == 0
    listener.close()


async def test_a_server_that_never_shakes_hands_times_out(
    tmp_path: Path, nursery: trio.Nursery
) -> None:
    """Connecting with TLS to something else that stays silent is a TimeoutError."""

    async def silent(session: Session) -> None:
        while await session.receive():
            pass

    context = CertificateAuthority(tmp_path, "authority").client_context("alice")
    listener = await TcpNetwork(nursery).serve(LOOPBACK, 0, None, silent, nursery)
    network = TcpNetwork(nursery, connect_s=0.05)
    with trio.fail_after(TIMEOUT_S), pytest.raises(TimeoutError):
        await network.connect(LOOPBACK, listener.port, context)
    listener.close()


async def test_a_slow_peer_is_closed_at_the_bound(
    contexts: Contexts, nursery: trio.Nursery
) -> None:
    """Too many unsent bytes close the session, and the reason says so."""
    sessions: list[Session] = []

    async def keep(session: Session) -> None:
        sessions.append(session)
        await trio.sleep_forever()

    network = TcpNetwork(nursery, send_buffer_bytes_max=1_000_000)
    listener = await network.serve(LOOPBACK, 0, contexts[0], keep, nursery)
    client = await network.connect(LOOPBACK, listener.port, contexts[1])
    await until(lambda: bool(sessions))
    for _ in range(1_000):
        sessions[0].send_nowait(bytes(100_000))
    assert sessions[0].closed
    assert "slow peer" in str(sessions[0].close_reason)
    sessions[0].send_nowait(b"nothing happens")
    with trio.fail_after(TIMEOUT_S):
        assert await sessions[0].receive() == b""
        await sessions[0].drain()
    client.close()
    nursery.cancel_scope.cancel()


async def test_closing_wakes_waiting_receivers(contexts: Contexts, nursery: trio.Nursery) -> None:
    """A task in receive gets b"" when its own side closes, and so does the peer."""
    network = TcpNetwork(nursery)
    ended: list[str | None] = []

    async def until_closed(session: Session) -> None:
        assert await session.receive() == b""
        ended.append(session.close_reason)

    listener = await network.serve(LOOPBACK, 0, contexts[0], until_closed, nursery)
    session = await network.connect(LOOPBACK, listener.port, contexts[1])
    await until(lambda: listener.open == 1)
    async with trio.open_nursery() as inner:
        inner.start_soon(until_closed, session)
        await trio.testing.wait_all_tasks_blocked()
        session.close("enough")
        session.close("too late to matter")
    await until(lambda: len(ended) == 2)
    assert "enough" in ended
    listener.close()


async def test_connections_above_the_bound_are_refused(nursery: trio.Nursery) -> None:
    """An excess connection is closed at once and counted. A freed slot can be reused."""
    network = TcpNetwork(nursery)
    listener = await network.serve(LOOPBACK, 0, None, echo, nursery, connections_max=1)
    first = await network.connect(LOOPBACK, listener.port)
    await until(lambda: listener.open == 1)
    second = await network.connect(LOOPBACK, listener.port)
    with trio.fail_after(TIMEOUT_S):
        assert await second.receive() == b""
        assert listener.refused_full == 1
        first.close()
        await until(lambda: listener.open == 0)
        third = await network.connect(LOOPBACK, listener.port)
        third.send_nowait(b"x")
        assert await third.receive() == b"x"
    third.close()
    listener.close()


async def test_a_taken_port_is_named(nursery: trio.Nursery) -> None:
    """Binding twice raises at once, with the address in the message."""
    network = TcpNetwork(nursery)
    listener = await network.serve(LOOPBACK, 0, None, echo, nursery)
    with pytest.raises(OSError, match=f"{LOOPBACK}:{listener.port}") as raised:
        await network.serve(LOOPBACK, listener.port, None, echo, nursery)
    assert raised.value.errno == errno.EADDRINUSE
    listener.close()


async def test_a_closed_port_raises_oserror(nursery: trio.Nursery) -> None:
    """A closed port is refused at once, and the message names the address."""
    with socket.socket() as taken:
        taken.bind((LOOPBACK, 0))
        port = taken.getsockname()[1]
        with pytest.raises(OSError, match=f"{LOOPBACK}:{port}: Connection refused"):
            await TcpNetwork(nursery).connect(LOOPBACK, port)


async def test_a_closed_listener_keeps_open_sessions(nursery: trio.Nursery) -> None:
    """Closing the listener refuses only new connections."""
    network = TcpNetwork(nursery)
    listener: Listener = await network.serve(LOOPBACK, 0, None, echo, nursery)
    session = await network.connect(LOOPBACK, listener.port)
    await until(lambda: listener.open == 1)
    listener.close()
    listener.close()
    with pytest.raises(OSError, match="Connection refused"):
        await network.connect(LOOPBACK, listener.port)
    session.send_nowait(b"still here")
    with trio.fail_after(TIMEOUT_S):
        assert await receive_exactly(session, 10) == b"still here"
    session.close()


def test_a_silent_machine_differs_from_a_process_that_does_not_read() -> None:
    """The kernel's TCP state tells them apart. The test uses a firewall in a private namespace."""
    missing = [tool for tool in ("unshare", "ip", "nft") if shutil.which(tool) is None]
    if missing:
        pytest.skip(f"needs {', '.join(missing)} (util-linux, iproute2, nftables)")
    unshare = ["unshare", "--user", "--map-root-user", "--net"]
    if subprocess.run([*unshare, "nft", "list", "tables"], capture_output=True).returncode:
        pytest.skip("cannot create a firewall in a network namespace here")
    seen = subprocess.run(
        [*unshare, sys.executable, "-m", "tests.cluster.core.net.silent_machine"],
        cwd=ROOT, capture_output=True, text=True, timeout=60, check=False,
    )  # fmt: skip
    assert seen.stdout.split() == ["patient", "silent"], seen.stderr
