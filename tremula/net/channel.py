"""A channel: bytes over a non-blocking socket.

A channel never waits, so it needs no event loop. `send_nowait` writes to the socket immediately,
and buffers what does not fit.

A network failure closes the channel, and `close_reason` has the cause.
"""

import os
import socket
import sys
from collections.abc import Callable
from contextlib import suppress
from weakref import WeakSet

RECEIVE_BYTES = 65_536  # Below glibc's mmap threshold: a larger buffer costs page faults per call.
CONNECT_TIMEOUT_S = 5.0
SEND_BUFFER_BYTES_MAX = 64 * 1024 * 1024
# A silent peer (power loss, a cut cable) is noticed by the kernel within half a minute.
KEEPALIVE_IDLE_S, KEEPALIVE_INTERVAL_S, KEEPALIVE_PROBES = 15, 5, 3
UNACKNOWLEDGED_MS = 30_000

_connected: WeakSet[socket.socket] = WeakSet()


def _disconnect_child() -> None:
    """Drop a fork's copies of the connections, which would hide the parent's death from its peers.

    The descriptors stay in use, because an inherited event loop may still have them registered.
    """
    while _connected:
        sock = _connected.pop()
        with suppress(OSError), open(os.devnull, "rb") as null:  # the socket may be closed already
            os.dup2(null.fileno(), sock.fileno(), inheritable=False)


if hasattr(os, "register_at_fork"):  # Windows has no fork
    os.register_at_fork(after_in_child=_disconnect_child)


def configure(sock: socket.socket) -> None:
    """Prepare a connected socket for a channel."""
    _connected.add(sock)
    sock.setblocking(False)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    enable_keepalive(sock)
    if hasattr(socket, "TCP_USER_TIMEOUT"):
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, UNACKNOWLEDGED_MS)


def enable_keepalive(sock: socket.socket) -> None:
    """Let the kernel close an idle connection whose peer is silent. Raises OSError."""
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for name, value in (
        ("TCP_KEEPIDLE", KEEPALIVE_IDLE_S),
        ("TCP_KEEPALIVE", KEEPALIVE_IDLE_S),  # its name on macOS
        ("TCP_KEEPINTVL", KEEPALIVE_INTERVAL_S),
        ("TCP_KEEPCNT", KEEPALIVE_PROBES),
    ):
        if hasattr(socket, name):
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

    def undelivered_bytes(self) -> int:
        """Return `buffered_bytes`, plus on Linux those that the peer has not acknowledged."""
        in_kernel = bytearray(4)
        if sys.platform == "linux" and not self.closed:
            with suppress(ImportError, OSError):  # not every sandbox supports it
                import fcntl
                import termios

                fcntl.ioctl(self._socket, termios.TIOCOUTQ, in_kernel)
        return len(self._pending) + int.from_bytes(in_kernel, sys.byteorder)

    def receive_nowait(self) -> bytes:
        """Return the bytes that have arrived, which may be none."""
        try:
            data = self._socket.recv(RECEIVE_BYTES)
        except BlockingIOError, InterruptedError:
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
            except BlockingIOError, InterruptedError:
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
        except BlockingIOError, InterruptedError:
            pass
        except OSError as error:
            self._fail("send", error)

    def close(self, reason: str = "closed") -> None:
        """Close immediately, and drop any buffered data. The first reason is kept."""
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
