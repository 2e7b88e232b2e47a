"""Channels: bytes over a non-blocking socket, as plain TCP or as TLS with the same interface.

A channel never waits, so it needs no event loop. `send_nowait` writes to the socket immediately,
and buffers what does not fit. TLS uses memory BIOs so that its sends are immediate too; handing
them to another task halves the rate of small requests.

A network failure closes the channel, and `close_reason` has the cause.
"""

from __future__ import annotations

import socket
import ssl
from collections.abc import Callable
from typing import Generic, TypeVar

from tremula.net.identity import host_in_certificate
from tremula.net.tls_errors import explain_error, plaintext_response

RECEIVE_BYTES = 65_536  # Below glibc's mmap threshold: a larger buffer costs page faults per call.
CONNECT_TIMEOUT_S = 5.0
SEND_BUFFER_BYTES_MAX = 64 * 1024 * 1024
# A silent peer (power loss, a cut cable) is noticed by the kernel within half a minute.
KEEPALIVE_IDLE_S, KEEPALIVE_INTERVAL_S, KEEPALIVE_PROBES = 15, 5, 3
UNACKNOWLEDGED_MS = 30_000


def configure(sock: socket.socket) -> None:
    """Prepare a connected socket for a channel."""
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


class TlsFailure(str):
    """The close reason of a session that TLS ended, for example by rejecting a certificate."""


class TcpChannel:
    """A connected non-blocking TCP socket with a send buffer."""

    __slots__ = ("_pending", "_pending_max", "_socket", "close_reason", "closed", "on_close")

    def __init__(self, sock: socket.socket, send_buffer_bytes_max: int) -> None:
        self.closed = False
        self.close_reason: str | None = None
        self.on_close: Callable[[], None] | None = None  # called while the socket is still open
        self._socket = sock
        self._pending = bytearray()
        self._pending_max = send_buffer_bytes_max

    @property
    def buffered_bytes(self) -> int:
        return len(self._pending)

    def fileno(self) -> int:
        return self._socket.fileno()

    def receive_nowait(self) -> bytes:
        """Return the bytes that have arrived, which may be none."""
        try:
            data = self._socket.recv(RECEIVE_BYTES)
        except (BlockingIOError, InterruptedError):
            return b""
        except OSError as error:
            self._fail("receive", error)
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
                self._fail("send", error)
                return
            if sent == len(data):
                return
            data = data[sent:]
        self._pending += data
        if len(self._pending) > self._pending_max:
            self.close(f"slow peer: more than {self._pending_max} bytes unsent")
        else:
            self._send_later()

    def send_buffered(self) -> None:
        """Send as much of the buffer as the socket accepts."""
        if not self._pending:
            return
        try:
            del self._pending[: self._socket.send(self._pending)]
        except (BlockingIOError, InterruptedError):
            pass
        except OSError as error:
            self._fail("send", error)

    def close(self, reason: str = "closed") -> None:
        """Close at once; what is still buffered is dropped. The first reason is kept."""
        if self.closed:
            return
        self.closed = True
        self.close_reason = reason
        self._pending.clear()
        if self.on_close is not None:
            self.on_close()
        self._close_socket()

    def _fail(self, action: str, error: OSError) -> None:
        if error.errno is None:  # not from the socket, but a signal handler's TimeoutError
            raise error
        self.close(f"{action} failed: {error}")

    def _send_later(self) -> None:
        """Arrange a call of `send_buffered`. By default, the owner checks `buffered_bytes`."""

    def _close_socket(self) -> None:
        self._socket.close()


Tcp = TypeVar("Tcp", bound=TcpChannel)


class TlsChannel(Generic[Tcp]):
    """TLS over a `TcpChannel`. Complete the handshake before anything else."""

    __slots__ = ("_first_bytes", "_incoming", "_outgoing", "_tls", "tcp")

    def __init__(
        self, raw: Tcp, context: ssl.SSLContext, server_side: bool, server_name: str | None
    ) -> None:
        self.tcp = raw
        self._first_bytes = b""  # enough to recognize a plaintext client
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

    def continue_handshake(self, received: bytes) -> bool:
        """Process bytes from `tcp`, and return whether the handshake is done. Raises OSError."""
        if self.tcp.closed:
            raise ConnectionError(f"TLS handshake: {self.tcp.close_reason}")
        self._first_bytes = self._first_bytes or received[:16]
        self._incoming.write(received)
        try:
            self._tls.do_handshake()
        except ssl.SSLWantReadError:
            self._flush()
            return False
        except ssl.SSLError as error:
            self._flush()  # The alert tells the other side what was wrong.
            if self._tls.server_side:
                self.tcp.send_nowait(plaintext_response(self._first_bytes))
            reason = explain_error(error, self._tls)
            self.tcp.close(TlsFailure(f"TLS handshake: {reason}"))
            raise ssl.SSLError(error.errno, f"TLS: {reason}") from error
        self._flush()
        return True

    def receive_nowait(self) -> bytes:
        """See `TcpChannel`."""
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

    def _flush(self) -> None:
        if self._outgoing.pending:
            self.tcp.send_nowait(self._outgoing.read())
