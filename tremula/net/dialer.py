"""Open sessions of bytes, with or without TLS. The simulator replaces `Dialer` and `Session`."""

import errno
import socket
import ssl
from typing import Protocol

import trio

from tremula.net import connecting
from tremula.net.byte_session import PeerIdentity, TcpSession, TlsSession
from tremula.net.channel import CONNECT_TIMEOUT_S, SEND_BUFFER_BYTES_MAX, configure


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

        Call it every `tremula.net.keepalive.POLL_INTERVAL_S`. A slow or stopped process does not
        count, because its kernel still acknowledges.
        """

    async def drain(self) -> None:
        """Wait until nothing is buffered, or the session is closed."""

    def close(self, reason: str = "closed") -> None:
        """Close at once, dropping what is buffered."""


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


class TcpDialer:
    """Opens real sessions. They may not outlive the nursery, which holds their writers."""

    def __init__(
        self,
        nursery: trio.Nursery,
        send_buffer_bytes_max: int = SEND_BUFFER_BYTES_MAX,
        connect_s: float = CONNECT_TIMEOUT_S,
    ) -> None:
        self._nursery = nursery
        self._send_buffer_bytes_max = send_buffer_bytes_max
        self._connect_s = connect_s

    async def connect(
        self,
        host: str,
        port: int,
        tls: ssl.SSLContext | None = None,
        server_name: str | None = None,
    ) -> Session:
        """See `Dialer.connect`; all addresses of `host` are tried, within `connect_s`."""
        with trio.move_on_after(self._connect_s):
            sock = await connecting.connect(await connecting.resolve(host, port), repeat=True)
            try:
                return await self._session(sock, tls, False, server_name or host)
            except BaseException:
                sock.close()
                raise
        raise TimeoutError(errno.ETIMEDOUT, f"{host}:{port}: no answer within {self._connect_s} s")

    async def _session(
        self,
        sock: socket.socket,
        tls: ssl.SSLContext | None,
        server_side: bool,
        server_name: str | None,
    ) -> Session:
        configure(sock)
        peer = PeerIdentity(connecting.format_address(sock.getpeername()))
        raw = TcpSession(sock, peer, self._nursery.start_soon, self._send_buffer_bytes_max)
        if tls is None:
            return raw
        session = TlsSession(raw, tls, server_side, server_name)
        await session.handshake()
        return session
