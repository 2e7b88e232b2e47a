"""Accept TCP connections up to a limit, and reject the rest.

The limits are a number of connections and the available file descriptors
(`cluster.core.net.descriptors`). Rejected connections get the reason, a few at a time.
"""

import errno
import socket
from collections.abc import Awaitable, Callable
from typing import Final

import trio

from cluster.core.net import descriptors

OUT_OF_DESCRIPTORS: Final = (errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM)
OUT_OF_DESCRIPTORS_PAUSE_S: Final = 0.1
REJECTIONS_MAX: Final = 16  # concurrent rejections; at the limit, accepting pauses

SocketHandler = Callable[[socket.socket], Awaitable[None]]


class TcpListener:
    """A bound `Listener`. Its connections never use the last `kept` file descriptors."""

    def __init__(self, sock: socket.socket, connections_max: int, kept: int) -> None:
        self.port: int = sock.getsockname()[1]
        self.open = self.accepted = 0
        self.refused_full = 0
        self.refused_handshake = 0
        self.on_full: Callable[[bool, str], None] | None = None
        self._socket = sock
        self._connections_max = connections_max
        self._reserved_files = kept
        self._rejections = trio.Semaphore(REJECTIONS_MAX)

    def close(self) -> None:
        if self._socket.fileno() >= 0:
            trio.lowlevel.notify_closing(self._socket)
            self._socket.close()

    async def accept_all(
        self, nursery: trio.Nursery, serve: SocketHandler, turn_away: SocketHandler | None
    ) -> None:
        """Accept connections until closed, and count those rejected for lack of capacity."""
        try:
            while self._socket.fileno() >= 0:
                await trio.lowlevel.wait_readable(self._socket)
                try:
                    client, address = self._socket.accept()
                except OSError as error:
                    # A client that has already disconnected is harmless. A full descriptor table
                    # would make this loop spin.
                    if error.errno in OUT_OF_DESCRIPTORS:
                        self._report_full(lacks_descriptors=True)
                        await trio.sleep(OUT_OF_DESCRIPTORS_PAUSE_S)
                    continue
                if self._has_capacity(client):
                    self.accepted += 1
                    self.open += 1
                    nursery.start_soon(self._serve, client, serve)
                    continue
                self.refused_full += 1
                self._report_full(address[0], lacks_descriptors=self.open < self._connections_max)
                if turn_away is None:
                    client.close()
                    continue
                await self._rejections.acquire()
                nursery.start_soon(self._reject, client, turn_away)
        except trio.ClosedResourceError:
            pass
        finally:
            self.close()

    def _report_full(self, address: str = "", *, lacks_descriptors: bool) -> None:
        if self.on_full is not None:
            self.on_full(lacks_descriptors, address)

    def _has_capacity(self, client: socket.socket) -> bool:
        return self.open < self._connections_max and not descriptors.is_reserved(
            client.fileno(), self._reserved_files
        )

    async def _serve(self, client: socket.socket, serve: SocketHandler) -> None:
        try:
            with client:
                await serve(client)
        finally:
            self.open -= 1

    async def _reject(self, client: socket.socket, turn_away: SocketHandler) -> None:
        try:
            with client:
                await turn_away(client)
        finally:
            self._rejections.release()
