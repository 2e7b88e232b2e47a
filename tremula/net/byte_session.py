"""Byte sessions over a socket: plain TCP, and TLS with the same interface.

A session is used from one trio thread. `send_nowait` writes to the socket immediately, in the
calling task. A writer task exists only while the socket's buffer is full. TLS uses memory BIOs so
that its sends are immediate too; handing them to another task halves the rate of small requests.

Sessions do not interpret the bytes and never raise for network failures. On a broken connection
`receive` returns `b""`, and `close_reason` has the cause.
"""

from __future__ import annotations

import socket
import ssl
from collections.abc import Awaitable, Callable
from typing import NamedTuple

import trio

from tremula.net.identity import host_in_certificate
from tremula.net.keepalive import SilenceDetector
from tremula.net.tls import Subject, identify
from tremula.net.tls_errors import explain_error, plaintext_response

RECEIVE_BYTES = 65_536  # Below glibc's mmap threshold: a larger buffer costs page faults per call.

Spawn = Callable[[Callable[[], Awaitable[None]]], None]


class PeerIdentity(NamedTuple):
    """The remote address, and the subject of the verified certificate if there is one."""

    address: str
    subject: Subject | None = None

    @property
    def name(self) -> str | None:
        """The name on the certificate; None in plaintext."""
        return self.subject.name if self.subject else None


class TlsFailure(str):
    """The close reason of a session that TLS ended, for example by rejecting a certificate."""


class TcpSession:
    """A connected non-blocking TCP socket: a `Session` (network.py)."""

    __slots__ = (
        "_drained",
        "_pending",
        "_pending_max",
        "_silence_detector",
        "_socket",
        "_spawn",
        "_writing",
        "close_reason",
        "closed",
        "on_close",
        "peer",
    )  # fmt: skip

    def __init__(
        self, sock: socket.socket, peer: PeerIdentity, spawn: Spawn, send_buffer_bytes_max: int
    ) -> None:
        self.peer = peer
        self.closed = False
        self.close_reason: str | None = None
        self.on_close: Callable[[], None] | None = None  # called while the socket is still open
        self._socket = sock
        self._spawn = spawn
        self._pending = bytearray()
        self._pending_max = send_buffer_bytes_max
        self._writing = False
        self._drained = trio.lowlevel.ParkingLot()
        self._silence_detector: SilenceDetector | None = None

    @property
    def buffered_bytes(self) -> int:
        return len(self._pending)

    def fileno(self) -> int:
        return self._socket.fileno()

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

    def receive_nowait(self) -> bytes:
        """Return the bytes that have arrived, which may be none."""
        try:
            data = self._socket.recv(RECEIVE_BYTES)
        except (BlockingIOError, InterruptedError):
            return b""
        except OSError as error:
            self.close(f"receive failed: {error}")
            return b""
        if not data:
            self.close("closed by the peer")
        return data

    def send_nowait(self, data: bytes) -> None:
        """Send or buffer `data`. Close the session if the peer reads too slowly."""
        if self.closed or not data:
            return
        if not self._pending:
            try:
                sent = self._socket.send(data)
            except (BlockingIOError, InterruptedError):
                sent = 0
            except OSError as error:
                self.close(f"send failed: {error}")
                return
            if sent == len(data):
                return
            data = data[sent:]
        self._pending += data
        if len(self._pending) > self._pending_max:
            self.close(f"slow peer: more than {self._pending_max} bytes unsent")
        elif not self._writing:
            self._writing = True
            self._spawn(self._write_rest)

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

    def close(self, reason: str = "closed") -> None:
        """Close at once; what is still buffered is dropped. The first reason is kept."""
        if self.closed:
            return
        self.closed = True
        self.close_reason = reason
        self._pending.clear()
        if self.on_close is not None:
            self.on_close()
        trio.lowlevel.notify_closing(self._socket)
        self._socket.close()
        self._drained.unpark_all()

    async def _write_rest(self) -> None:
        try:
            while self._pending:
                await trio.lowlevel.wait_writable(self._socket)
                try:
                    sent = self._socket.send(self._pending)
                except (BlockingIOError, InterruptedError):
                    continue
                del self._pending[:sent]
        except (OSError, trio.ClosedResourceError) as error:
            self.close(f"send failed: {error}")
        finally:
            self._writing = False
            if self._pending:
                self.close("the network was shut down")  # Cancelled: the rest is never sent.
            self._drained.unpark_all()


class TlsSession:
    """A `Session` with TLS over a `TcpSession`. Call `handshake` once, before anything else."""

    __slots__ = ("_incoming", "_outgoing", "_tls", "peer", "tcp")

    def __init__(
        self, raw: TcpSession, context: ssl.SSLContext, server_side: bool, server_name: str | None
    ) -> None:
        self.peer = raw.peer
        self.tcp = raw
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        host = None if server_name is None else host_in_certificate(server_name)
        self._tls = context.wrap_bio(self._incoming, self._outgoing, server_side, host)

    @property
    def closed(self) -> bool:
        return self.tcp.closed

    @property
    def close_reason(self) -> str | None:
        return self.tcp.close_reason

    @property
    def buffered_bytes(self) -> int:
        return self.tcp.buffered_bytes

    async def handshake(self) -> None:
        """Perform the TLS handshake, or raise OSError. The caller applies the timeout."""
        first = b""
        while True:
            try:
                self._tls.do_handshake()
            except ssl.SSLWantReadError:
                self._flush()
                received = await self._feed()
                first = first or received
                if self.tcp.closed:
                    raise ConnectionError(f"TLS handshake: {self.tcp.close_reason}") from None
            except ssl.SSLError as error:
                self._flush()  # The alert tells the other side what was wrong.
                if self._tls.server_side:
                    self.tcp.send_nowait(plaintext_response(first))
                reason = explain_error(error, self._tls)
                self.tcp.close(TlsFailure(f"TLS handshake: {reason}"))
                raise ssl.SSLError(error.errno, f"TLS: {reason}") from error
            else:
                self._flush()
                self.peer = PeerIdentity(self.peer.address, identify(self._tls))
                return

    async def receive(self) -> bytes:
        while not self.tcp.closed:
            if data := self._read_available():
                return data
            await self._feed()
        return b""

    def receive_nowait(self) -> bytes:
        """See `TcpSession`."""
        if data := self.tcp.receive_nowait():
            self._incoming.write(data)
        return b"" if self.tcp.closed else self._read_available()

    def send_nowait(self, data: bytes) -> None:
        if self.tcp.closed or not data:
            return
        try:
            done = self._tls.write(data)
            while done < len(data):
                done += self._tls.write(memoryview(data)[done:])
        except ssl.SSLError as error:
            self.tcp.close(TlsFailure(f"TLS: {error}"))
            return
        self._flush()

    def enable_keepalive(self) -> None:
        self.tcp.enable_keepalive()

    def is_silent(self) -> bool:
        return self.tcp.is_silent()

    async def drain(self) -> None:
        await self.tcp.drain()

    def close(self, reason: str = "closed") -> None:
        """Send close_notify if the socket accepts it, and close immediately."""
        if self.tcp.closed:
            return
        try:
            self._tls.unwrap()
        except (ssl.SSLError, ValueError):
            pass  # We do not wait for the peer's close_notify.
        self._flush()
        self.tcp.close(reason)

    def _read_available(self) -> bytes:
        """Return all decrypted data. One TCP chunk usually holds several records."""
        parts = []
        try:
            while part := self._tls.read(RECEIVE_BYTES):
                parts.append(part)
            self.tcp.close("closed by the peer")  # b"" means close_notify.
        except ssl.SSLWantReadError:
            if self._outgoing.pending:
                self._flush()  # A key update requires a response.
        except ssl.SSLZeroReturnError:
            self.tcp.close("closed by the peer")
        except ssl.SSLError as error:
            self.close(TlsFailure(f"TLS: {explain_error(error, self._tls)}"))
            return b""
        return b"".join(parts)

    async def _feed(self) -> bytes:
        data = await self.tcp.receive()
        if data:
            self._incoming.write(data)
        return data

    def _flush(self) -> None:
        if self._outgoing.pending:
            self.tcp.send_nowait(self._outgoing.read())
