"""A gRPC client for one unary call at a time.

etcd's JSON gateway would be simpler, but it can be switched off and it refuses the certificates of
users. httpcore speaks HTTP/2, but drops the trailers in which gRPC reports errors.
"""

import ssl
from collections.abc import Mapping
from typing import Final
from urllib.parse import unquote

import trio
from jh2 import events
from jh2.config import H2Configuration
from jh2.connection import H2Connection
from jh2.exceptions import H2Error

from tremula.net.address import Address
from tremula.net.connecting import open_stream

RESPONSE_BYTES_MAX: Final = 1 << 31  # etcd sends no larger message
WINDOW_BYTES: Final = 4 << 20
_PREFIX_BYTES: Final = 5  # a flag for compression, and the length of the message


class NoResponse(Exception):
    """The server cannot be reached, or does not speak gRPC."""


class CallFailed(Exception):
    """The server responded with an error status."""

    def __init__(self, code: int, text: str) -> None:
        super().__init__(text)
        self.code = code


class Channel:
    """A connection that is opened on first use, and again after a failure."""

    def __init__(self, address: Address, tls: ssl.SSLContext | None, timeout_s: float) -> None:
        self._address = address
        self._tls = tls
        self._timeout_s = timeout_s
        self._stream: trio.abc.Stream | None = None
        self._h2 = H2Connection()

    async def call(self, path: str, request: bytes, metadata: Mapping[str, str]) -> bytes:
        """Return the response to a small request. Raises NoResponse or CallFailed."""
        try:
            with trio.fail_after(self._timeout_s):
                stream = self._stream or await self._connect()
                self._start(path, request, metadata)
                headers, body = await self._receive(stream)
        except (trio.TooSlowError, OSError, trio.BrokenResourceError, H2Error) as error:
            await self.aclose()
            cause = error.__cause__ if isinstance(error, trio.BrokenResourceError) else error
            reason = str(cause or "") or f"no response within {self._timeout_s:g} s"
            raise NoResponse(reason) from None
        status = headers.get("grpc-status", "")
        if not status.isdecimal():
            raise NoResponse(f"expected a gRPC response, got HTTP status {headers.get(':status')}")
        if int(status):
            raise CallFailed(int(status), unquote(headers.get("grpc-message", "")))
        return bytes(body[_PREFIX_BYTES:])

    async def aclose(self) -> None:
        """Close the connection, if there is one."""
        stream, self._stream = self._stream, None
        if stream is not None:
            await trio.aclose_forcefully(stream)

    async def _connect(self) -> trio.abc.Stream:
        host, port = self._address
        self._stream = await open_stream(host, port)
        if self._tls is not None:
            self._tls.set_alpn_protocols(["h2"])
            self._stream = trio.SSLStream(self._stream, self._tls, server_hostname=host)
        self._h2 = H2Connection(H2Configuration(header_encoding="latin-1"))
        self._h2.initiate_connection()
        self._h2.increment_flow_control_window(WINDOW_BYTES)
        return self._stream

    def _start(self, path: str, request: bytes, metadata: Mapping[str, str]) -> None:
        headers = {
            ":method": "POST",
            ":scheme": "https" if self._tls else "http",
            ":authority": str(self._address),
            ":path": path,
            "content-type": "application/grpc",
            "te": "trailers",
            **metadata,
        }
        call = self._h2.get_next_available_stream_id()
        self._h2.send_headers(call, list(headers.items()))
        self._h2.increment_flow_control_window(WINDOW_BYTES, call)
        self._h2.send_data(call, len(request).to_bytes(_PREFIX_BYTES) + request, end_stream=True)

    async def _receive(self, stream: trio.abc.Stream) -> tuple[dict[str, str], bytearray]:
        """Return the headers together with the trailers, and the body."""
        headers: dict[str, str] = {}
        body = bytearray()
        while len(body) <= RESPONSE_BYTES_MAX:
            await stream.send_all(self._h2.data_to_send())
            if not (data := await stream.receive_some()):
                raise ConnectionError("the server closed the connection")
            for event in self._h2.receive_data(data):
                if isinstance(event, events.ResponseReceived | events.TrailersReceived):
                    headers |= {str(name): str(value) for name, value in event.headers}
                elif isinstance(event, events.DataReceived):
                    body += event.data
                    size = event.flow_controlled_length
                    self._h2.acknowledge_received_data(size, event.stream_id)
                elif isinstance(event, events.StreamEnded):
                    return headers, body
                elif isinstance(event, events.ConnectionTerminated):
                    raise ConnectionError("the server closed the connection")
        raise ConnectionError("the response is too large")
