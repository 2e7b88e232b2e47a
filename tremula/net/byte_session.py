"""Sessions: the channels of channel.py, with waiting under trio.

A session is used from one trio thread. A writer task exists only while the socket's buffer is full.

Sessions do not interpret the bytes and never raise for network failures. On a broken connection
`receive` returns `b""`, and `close_reason` has the cause.
"""

import socket
import ssl
from collections.abc import Awaitable, Callable
from typing import NamedTuple

import trio

from tremula.net.channel import TcpChannel
from tremula.net.keepalive import SilenceDetector
from tremula.net.tls import Subject, identify
from tremula.net.tls_channel import TlsChannel

Spawn = Callable[[Callable[[], Awaitable[None]]], None]


class PeerIdentity(NamedTuple):
    """The remote address, and the subject of the verified certificate if there is one."""

    address: str
    subject: Subject | None = None

    @property
    def name(self) -> str | None:
        """The name on the certificate; None in plaintext."""
        return self.subject.name if self.subject else None


class TcpSession(TcpChannel):
    """A connected non-blocking TCP socket: a `Session` (dialer.py)."""

    __slots__ = ("_drained", "_silence_detector", "_spawn", "_writing", "peer")

    def __init__(
        self, sock: socket.socket, peer: PeerIdentity, spawn: Spawn, send_buffer_bytes_max: int
    ) -> None:
        super().__init__(sock, send_buffer_bytes_max)
        self.peer = peer
        self._spawn = spawn
        self._writing = False
        self._drained = trio.lowlevel.ParkingLot()
        self._silence_detector: SilenceDetector | None = None

    async def receive(self) -> bytes:
        # Waiting first is fair (a flooding peer cannot keep the loop) and saves the failing call.
        while not self.closed:
            try:
                await trio.lowlevel.wait_readable(self._socket)
            except (OSError, trio.ClosedResourceError) as error:
                self.close(f"receive failed: {error}")
            if data := self.receive_nowait():
                return data
        return b""

    def enable_keepalive(self) -> None:
        self._silence_detector = SilenceDetector(self._socket)

    def is_silent(self) -> bool:
        return (
            self._silence_detector is not None
            and not self.closed
            and self._silence_detector.is_silent()
        )

    async def drain(self) -> None:
        while self._pending and not self.closed:
            await self._drained.park()

    def _send_later(self) -> None:
        if not self._writing:
            self._writing = True
            self._spawn(self._write_rest)

    def _close_socket(self) -> None:
        trio.lowlevel.notify_closing(self._socket)
        self._socket.close()
        self._drained.unpark_all()

    async def _write_rest(self) -> None:
        try:
            while self._pending:
                await trio.lowlevel.wait_writable(self._socket)
                self.send_buffered()
        except (OSError, trio.ClosedResourceError) as error:
            self.close(f"send failed: {error}")
        finally:
            self._writing = False
            if self._pending:
                self.close("the network was shut down")  # Cancelled: the rest is never sent.
            self._drained.unpark_all()


class TlsSession(TlsChannel[TcpSession]):
    """A `Session` with TLS over a `TcpSession`. Call `handshake` once, before anything else."""

    __slots__ = ("peer",)

    def __init__(
        self, raw: TcpSession, context: ssl.SSLContext, server_side: bool, server_name: str | None
    ) -> None:
        super().__init__(raw, context, server_side, server_name)
        self.peer = raw.peer

    async def handshake(self) -> None:
        """Perform the TLS handshake, or raise OSError. The caller applies the timeout."""
        received = b""
        while not self.continue_handshake(received):
            received = await self.tcp.receive()
        self.peer = PeerIdentity(self.peer.address, identify(self._tls))

    async def receive(self) -> bytes:
        while not self.tcp.closed:
            if data := self._read_available():
                return data
            self._incoming.write(await self.tcp.receive())
        return b""

    def enable_keepalive(self) -> None:
        self.tcp.enable_keepalive()

    def is_silent(self) -> bool:
        return self.tcp.is_silent()

    async def drain(self) -> None:
        await self.tcp.drain()
