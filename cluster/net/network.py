"""The network as the cluster sees it, for clients and peers alike: sessions of bytes.

`Network` and `Session` are what everything above is written against, so that a simulator can stand
in for both. `TcpNetwork` is the real one: non-blocking sockets under trio, with or without TLS.
Everything that a stranger can make last or grow is bounded: the TLS handshake in time, connections
in number, unsent bytes per session.

May not: know what the bytes mean, or retry anything.
"""

from __future__ import annotations

import errno
import socket
import ssl
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Protocol

import trio

from cluster.net import connecting, descriptors
from cluster.net.byte_session import PeerIdentity, TcpSession, TlsSession
from cluster.net.listener import TcpListener

__all__ = ["Handler", "Listener", "Network", "PeerIdentity", "Session", "TcpNetwork"]

HANDSHAKE_S = 5.0
CONNECT_S = 5.0
SEND_BUFFER_BYTES_MAX = 64 * 1024 * 1024
CONNECTIONS_MAX = 1024
# A silent peer (power loss, a cut cable) is noticed by the kernel within half a minute.
KEEPALIVE_IDLE_S, KEEPALIVE_INTERVAL_S, KEEPALIVE_PROBES = 15, 5, 3
UNACKNOWLEDGED_MS = 30_000


class Session(Protocol):
    """A connected, ordered, authenticated stream of bytes."""

    @property
    def peer(self) -> PeerIdentity:
        """Who is at the other end."""

    @property
    def buffered_bytes(self) -> int:
        """Bytes sent that the network has not taken yet: the sign of a slow peer."""

    @property
    def closed(self) -> bool:
        """True once nothing can be sent or received any more."""

    @property
    def close_reason(self) -> str | None:
        """Why it is closed, for people; None while it is open."""

    async def receive(self) -> bytes:
        """The next bytes; `b""` once the session is closed. Never raises for the network."""

    def send_nowait(self, data: bytes) -> None:
        """Send without waiting; nothing happens on a closed session."""

    def keep_watch(self) -> None:
        """For nodes among themselves: have lost bytes repeated soon, and ask the other machine for
        a sign of life every second, if nothing is sent."""

    def is_silent(self) -> bool:
        """Whether the other machine no longer acknowledges what it was sent or asked. Call it every
        `cluster.net.keepalive.LOOK_EVERY_S`. A process that is slow or stopped is no such case: its
        machine answers for it."""

    async def drain(self) -> None:
        """Wait until nothing is buffered, or the session is closed."""

    def close(self, reason: str = "closed") -> None:
        """Close at once, dropping what is buffered."""


Handler = Callable[[Session], Awaitable[None]]


class Listener(Protocol):
    """A bound address whose connections go to a handler, until it is closed."""

    open: int  # connections now; the others were counted since the beginning
    accepted: int
    refused_full: int
    refused_handshake: int

    @property
    def host(self) -> str:
        """The address that was bound."""

    @property
    def port(self) -> int:
        """The port that was bound (the real one, if 0 was asked for)."""

    def close(self) -> None:
        """Accept no more; sessions that are open stay open."""


class Dialer(Protocol):
    """Opens sessions."""

    async def connect(
        self,
        host: str,
        port: int,
        tls: ssl.SSLContext | None = None,
        server_name: str | None = None,
    ) -> Session:
        """A new session; raises OSError (TimeoutError and ssl.SSLError are such)."""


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
        kept_files: int = descriptors.KEPT_FROM_OTHERS,
        turn_away: Handler | None = None,
    ) -> Listener:
        """Bind now (raises OSError) and run `handler(session)` in `nursery` for each connection.

        The session is closed when its handler returns. There is a place for `connections_max`, as
        long as `kept_files` more files could be opened; `turn_away` may tell others why not.
        """


class TcpNetwork:
    """The real network. Its sessions may not outlive the nursery, which holds their writers."""

    def __init__(
        self,
        nursery: trio.Nursery,
        *,
        send_buffer_bytes_max: int = SEND_BUFFER_BYTES_MAX,
        handshake_s: float = HANDSHAKE_S,
        connect_s: float = CONNECT_S,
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
            sock = await connecting.connect(host, port)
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
        kept_files: int = descriptors.KEPT_FROM_OTHERS,
        turn_away: Handler | None = None,
    ) -> Listener:
        listener = TcpListener(await listen(host, port), connections_max, kept_files)
        attend = partial(self._attend, tls=tls, handler=handler, listener=listener)
        apart = turn_away and partial(self._attend, tls=tls, handler=turn_away, listener=listener)
        nursery.start_soon(listener.accept_all, nursery, attend, apart)
        return listener

    async def _attend(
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
        peer = PeerIdentity(connecting.text_address(sock.getpeername()))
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
    """A listening socket on the first address of `host`, IPv4 before IPv6 ("localhost" is both)."""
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
