"""One HTTP/1.1 client connection, on a socket that `http_client` has opened.

It uses h11 directly, because a general client costs three times as much per request.
"""

import ssl
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

import h11
import trio

HEAD_BYTES_MAX: Final = 100 * 1024
"""The size limit of a response's status line and headers."""
ERRORS: Final = (trio.BrokenResourceError, h11.RemoteProtocolError)
"""What the methods of a connection raise if the network or the server fails."""
_READ_BYTES: Final = 16 * 1024


class OutgoingConnection:
    """Sends one request at a time. After an error or a cancellation, it must be closed."""

    def __init__(
        self, socket: trio.socket.SocketType, tls: ssl.SSLContext | None, host: str
    ) -> None:
        self.socket = socket
        self.opened_at = trio.current_time()
        self._stream: trio.abc.Stream = trio.SocketStream(socket)
        if tls is not None:
            self._stream = trio.SSLStream(
                self._stream, tls, server_hostname=host, https_compatible=True
            )
        self._http = h11.Connection(h11.CLIENT, max_incomplete_event_size=HEAD_BYTES_MAX)

    async def send(self, request: h11.Request, body: bytes) -> h11.Response:
        """Send a request in one write, and return the head of its response."""
        if isinstance(self._stream, trio.SSLStream):
            await self._stream.do_handshake()
        parts: Sequence[h11.Event] = (request, h11.Data(body), h11.EndOfMessage())
        data = b"".join([self._http.send(part) or b"" for part in parts])
        with suppress(trio.BrokenResourceError):  # a server may respond and close without reading
            await self._stream.send_all(data)
        while not isinstance(event := await self._next_event(), h11.Response):
            if not isinstance(event, h11.InformationalResponse):  # after a 101, h11 stays paused
                raise h11.RemoteProtocolError("the server switched to another protocol")
        return event

    async def read_body(self, into: bytearray, bytes_max: int) -> None:
        """Read the response body, until it ends or at least `bytes_max` have arrived."""
        while len(into) < bytes_max and isinstance(event := await self._next_event(), h11.Data):
            into += event.data

    def reset(self) -> bool:
        """Prepare for another request. Return False if the connection cannot be reused."""
        http = self._http
        if http.our_state is not h11.DONE or http.their_state is not h11.DONE:
            return False
        http.start_next_cycle()
        return not http.trailing_data[0]

    async def _next_event(self) -> object:
        while (event := self._http.next_event()) is h11.NEED_DATA:
            data = await self._stream.receive_some(_READ_BYTES)
            if not data and self._http.their_state is h11.SEND_RESPONSE:
                raise h11.RemoteProtocolError("the server disconnected without a response")
            self._http.receive_data(bytes(data))
        return event
