"""The network interface for clients and peers: sessions of bytes.

All higher layers use the `Network` and `Session` protocols, so that the simulator can replace both.
`TcpNetwork` is the real implementation: non-blocking sockets under trio, with or without TLS.
Everything that an unauthenticated peer can consume is bounded: handshake time, the number of
connections, and unsent bytes per session.

This layer does not interpret the bytes and never retries.
"""

import socket
import ssl
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Protocol

import trio

from cluster.core.net import descriptors
from cluster.core.net.listener import TcpListener
from tremula.net.channel import CONNECT_TIMEOUT_S, SEND_BUFFER_BYTES_MAX
from tremula.net.dialer import Dialer, Session, TcpDialer

HANDSHAKE_TIMEOUT_S = 5.0
CONNECTIONS_MAX = 1024
# The kernel lowers this to its limit. `socket.SOMAXCONN` is only 128 in portable builds of Python.
LISTEN_BACKLOG = 65_535


Handler = Callable[[Session], Awaitable[None]]


class Listener(Protocol):
    """A bound address whose connections go to a handler, until it is closed."""

    open: int  # currently open; the other counters are totals
    refused_full: int
    refused_handshake: int
    # Called at each refusal: whether descriptors were lacking, and the client's address.
    on_full: Callable[[bool, str], None] | None

    @property
    def port(self) -> int:
        """The bound port, which the kernel chooses if 0 was requested."""

    def close(self) -> None:
        """Stop accepting. Open sessions stay open."""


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


class TcpNetwork(TcpDialer):
    """The real network."""

    def __init__(
        self,
        nursery: trio.Nursery,
        *,
        send_buffer_bytes_max: int = SEND_BUFFER_BYTES_MAX,
        handshake_s: float = HANDSHAKE_TIMEOUT_S,
        connect_s: float = CONNECT_TIMEOUT_S,
    ) -> None:
        super().__init__(nursery, send_buffer_bytes_max, connect_s)
        self._handshake_s = handshake_s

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
        sock.listen(LISTEN_BACKLOG)
    except OSError as error:
        sock.close()
        raise OSError(error.errno, f"{host}:{port}: {error.strerror}") from error
    return sock
