"""The network interface for clients and peers: sessions of bytes.

All higher layers use the `Network` and `Session` protocols, so that the simulator can replace both.
`TcpNetwork` is the real implementation: non-blocking sockets under trio, with or without TLS.
Everything that an unauthenticated peer can consume is bounded: handshake time, the number of
connections, and unsent bytes per session.

This layer does not interpret the bytes and never retries.
"""

from __future__ import annotations

import errno
import socket
import ssl
from collections.abc import Awaitable, Callable
from functools import partial
from typing import TYPE_CHECKING, Protocol

import trio

from cluster.net import descriptors
from cluster.net.byte_session import PeerIdentity, TcpSession, TlsFailure, TlsSession
from hooks import connecting

if TYPE_CHECKING:
    from cluster.net.listener import TcpListener

__all__ = ["Handler", "Listener", "Network", "PeerIdentity", "Session", "TcpNetwork", "TlsFailure"]

HANDSHAKE_TIMEOUT_S = 5.0
CONNECT_TIMEOUT_S = 5.0
SEND_BUFFER_BYTES_MAX = 64 * 1024 * 1024
CONNECTIONS_MAX = 1024
# A silent peer (power loss, a cut cable) is noticed by the kernel within half a minute.
KEEPALIVE_IDLE_S, KEEPALIVE_INTERVAL_S, KEEPALIVE_PROBES = 15, 5, 3
UNACKNOWLEDGED_MS = 30_000


class Session(Protocol):
    """A connected, ordered, authenticated stream of bytes."""

    @property
    def peer(self) -> PeerIdentity:
        """The identity of the remote end."""

    @property
    def buffered_bytes(self) -> int:
        """The number of bytes not yet accepted by the socket, which grows for a slow peer."""

    @property
    def closed(self) -> bool:
        """True once nothing can be sent or received any more."""

    @property
    def close_reason(self) -> str | None:
        """Why the session was closed, as readable text; None while it is open."""

    async def receive(self) -> bytes:
        """Return the next bytes, or `b""` once closed. Never raises for network failures."""

    def send_nowait(self, data: bytes) -> None:
        """Send without waiting; nothing happens on a closed session."""

    def enable_keepalive(self) -> None:
        """Enable fast retransmission and a keepalive probe every second. For peer sessions."""

    def is_silent(self) -> bool:
        """Return whether the remote host has stopped acknowledging data and probes.

        Call it every `cluster.net.keepalive.POLL_INTERVAL_S`. A slow or stopped process does not
        count, because its kernel still acknowledges.
        """

    async def drain(self) -> None:
        """Wait until nothing is buffered, or the session is closed."""

    def close(self, reason: str = "closed") -> None:
        """Close at once, dropping what is buffered."""


Handler = Callable[[Session], Awaitable[None]]


class Listener(Protocol):
    """A bound address whose connections go to a handler, until it is closed."""

    open: int  # currently open; the other counters are totals
    accepted: int
    refused_full: int
    refused_handshake: int
    # Called at each refusal: whether descriptors were lacking, and the client's address.
    on_full: Callable[[bool, str], None] | None

    @property
    def host(self) -> str:
        """The address that was bound."""

    @property
    def port(self) -> int:
        """The bound port, which the kernel chooses if 0 was requested."""

    def close(self) -> None:
        """Stop accepting. Open sessions stay open."""


class Dialer(Protocol):
    """Opens sessions."""

    async def connect(
        self,
        host: str,
        port: int,
        tls: ssl.SSLContext | None = None,
        server_name: str | None = None,
    ) -> Session:
        """Open a session. Raises OSError, which includes TimeoutError and ssl.SSLError."""


class Network(Dialer, Protocol):
    """Opens and accepts sessions."""

    async def serve(
        self,
        host: str,
        port: int,
        tls: ssl.SSLContext | None,
        handler: Handler,
        nursery: trio.Nursery,
        connections_max: int = CONNECTIONS_MAX,
        *,
        kept_files: int = descriptors.RESERVED_FROM_OTHERS,
        turn_away: Handler | None = None,
    ) -> Listener:
        """Bind now (raises OSError) and run `handler(session)` in `nursery` for each connection.

        The session is closed when its handler returns. Up to `connections_max` connections are
        served while `kept_files` descriptors remain free. `turn_away` handles the others, so that
        it can send them the reason.
        """


class TcpNetwork:
    """The real network. Its sessions may not outlive the nursery, which holds their writers."""

    def __init__(
        self,
        nursery: trio.Nursery,
        *,
        send_buffer_bytes_max: int = SEND_BUFFER_BYTES_MAX,
        handshake_s: float = HANDSHAKE_TIMEOUT_S,
        connect_s: float = CONNECT_TIMEOUT_S,
    ) -> None:
        self._nursery = nursery
        self._send_buffer_bytes_max = send_buffer_bytes_max
        self._handshake_s = handshake_s
        self._connect_s = connect_s

    async def connect(
        self,
        host: str,
        port: int,
        tls: ssl.SSLContext | None = None,
        server_name: str | None = None,
    ) -> Session:
        """See `Network.connect`; all addresses of `host` are tried, within `connect_s`."""
        with trio.move_on_after(self._connect_s):
            sock = await connecting.connect(await connecting.resolve(host, port), repeat=True)
            try:
                return await self._session(sock, tls, False, server_name or host)
            except BaseException:
                sock.close()
                raise
        raise TimeoutError(errno.ETIMEDOUT, f"{host}:{port}: no answer within {self._connect_s} s")

    async def serve(
        self,
        host: str,
        port: int,
        tls: ssl.SSLContext | None,
        handler: Handler,
        nursery: trio.Nursery,
        connections_max: int = CONNECTIONS_MAX,
        *,
        kept_files: int = descriptors.RESERVED_FROM_OTHERS,
        turn_away: Handler | None = None,
    ) -> Listener:
        from cluster.net.listener import TcpListener  # clients do not need it

        listener = TcpListener(await listen(host, port), connections_max, kept_files)
        serve = partial(self._serve, tls=tls, handler=handler, listener=listener)
        reject = turn_away and partial(self._serve, tls=tls, handler=turn_away, listener=listener)
        nursery.start_soon(listener.accept_all, nursery, serve, reject)
        return listener

    async def _serve(
        self,
        sock: socket.socket,
        tls: ssl.SSLContext | None,
        handler: Handler,
        listener: TcpListener,
    ) -> None:
        session: Session | None = None
        try:
            with trio.move_on_after(self._handshake_s):
                session = await self._session(sock, tls, True, None)
        except OSError:
            session = None
        if session is None:
            listener.refused_handshake += 1
            return
        try:
            await handler(session)
        finally:
            session.close()

    async def _session(
        self,
        sock: socket.socket,
        tls: ssl.SSLContext | None,
        server_side: bool,
        server_name: str | None,
    ) -> Session:
        _configure(sock)
        peer = PeerIdentity(connecting.format_address(sock.getpeername()))
        raw = TcpSession(sock, peer, self._nursery.start_soon, self._send_buffer_bytes_max)
        if tls is None:
            return raw
        session = TlsSession(raw, tls, server_side, server_name)
        await session.handshake()
        return session


def _configure(sock: socket.socket) -> None:
    sock.setblocking(False)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for name, value in (
        ("TCP_KEEPIDLE", KEEPALIVE_IDLE_S),
        ("TCP_KEEPINTVL", KEEPALIVE_INTERVAL_S),
        ("TCP_KEEPCNT", KEEPALIVE_PROBES),
        ("TCP_USER_TIMEOUT", UNACKNOWLEDGED_MS),
    ):
        if hasattr(socket, name):  # Linux has all four, other systems some.
            sock.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)


async def listen(host: str, port: int) -> socket.socket:
    """Listen on the first address of `host`, preferring IPv4 ("localhost" has both)."""
    try:
        addresses = await trio.socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    except OSError as error:
        raise OSError(error.errno, f"{host}: {error.strerror}") from error
    addresses.sort(key=lambda item: item[0] != socket.AF_INET)
    family, kind, protocol, _, address = addresses[0]
    sock = socket.socket(family, kind, protocol)
    try:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        sock.setblocking(False)
        sock.bind(address)
        sock.listen(socket.SOMAXCONN)
    except OSError as error:
        sock.close()
        raise OSError(error.errno, f"{host}:{port}: {error.strerror}") from error
    return sock
