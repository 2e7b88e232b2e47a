"""The two encodings of a call: gRPC, and etcd's JSON gateway.

An *exchange* reads the requests of one call and writes its responses, so that the methods see only
protobuf messages. A *unary* call has one of each (`read`, `respond`), and a stream has many
(`read_stream`, `send`, `end`). An argument named `kind` is the class of the request message.
"""

import asyncio
import json
import re
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from http import HTTPStatus
from time import monotonic
from typing import Any, Final
from urllib.parse import quote

from google.protobuf.message import DecodeError
from jh2.errors import ErrorCodes
from starlette.types import Send

from cluster.gateway.etcd import messages as pb
from cluster.gateway.etcd.call import EtcdCall
from cluster.gateway.etcd.deadlines import Deadlines
from cluster.gateway.etcd.errors import (
    DEADLINE_EXCEEDED,
    REQUEST_TOO_LARGE,
    TIMED_OUT,
    TOO_MANY_OPERATIONS,
    Code,
    EtcdError,
)
from cluster.gateway.etcd.http2 import Stream
from cluster.gateway.etcd.http2_state import GRPC_HEADERS, GRPC_OK
from cluster.gateway.etcd.json_mapping import from_json, to_json
from cluster.gateway.etcd.value_count import is_json_excessive, is_protobuf_excessive
from cluster.gateway.requests.route_call import decode_body
from tremula.errors import Overloaded

type Receive = Callable[[], Awaitable[tuple[bytes, bool]]]
"""Returns the next data and whether more follows, or raises ConnectionError."""

MESSAGE_BYTES_MAX: Final = 2 * 1024 * 1024
"""etcd's limit for a gRPC message: its limit for writes, plus 512 KiB."""
JSON_BYTES_MAX: Final = 2 * MESSAGE_BYTES_MAX
STREAM_MESSAGE_BYTES_MAX: Final = 64 * 1024
"""A request on a stream has at most two keys."""
UNCOUNTED_BYTES_MAX: Final = 16 * 1024
"""Larger messages count toward the port's memory limit."""
_PREFIX_BYTES: Final = 5  # of a gRPC message: a flag for compression, and the length
_PRINTABLE: Final = "".join(map(chr, range(0x20, 0x7F))).replace("%", "")
_TIMEOUT: Final = re.compile(rb"([0-9]{1,8})([HMSmun])")
_UNITS_S: Final = {b"H": 3600, b"M": 60, b"S": 1, b"m": 1e-3, b"u": 1e-6, b"n": 1e-9}
_HTTP_STATUSES: Final = {
    Code.INVALID_ARGUMENT: 400, Code.NOT_FOUND: 404, Code.PERMISSION_DENIED: 403,
    Code.RESOURCE_EXHAUSTED: 429, Code.FAILED_PRECONDITION: 400, Code.OUT_OF_RANGE: 400,
    Code.UNIMPLEMENTED: 501, Code.INTERNAL: 500, Code.UNAVAILABLE: 503, Code.UNAUTHENTICATED: 401,
}  # fmt: skip
_JSON_TYPE: Final = b"application/json"
_encode_json: Final = json.JSONEncoder(separators=(",", ":")).encode


class Exchange:
    """The requests and responses of one call."""

    body_bytes_max: int
    is_stream = False
    _is_started = False
    # True while a message is being sent. If the call is cancelled then, no status can follow the
    # partial message, so the call is reset.
    _is_inside_message = False

    def __init__(self, call: EtcdCall, receive: Receive) -> None:
        self.call = call
        self._receive = receive

    def begin(self, headers: dict[bytes, bytes]) -> None:
        """Apply the headers that belong to the encoding. Raises EtcdError."""

    def close(self) -> None:
        """Release what the call holds."""
        if self.call.reserved_bytes:
            self.call.reserve(-self.call.reserved_bytes)

    async def read(self, kind: Any) -> pb.Message:
        """Read the request of a unary call."""
        raise NotImplementedError

    async def respond(self, response: pb.Message) -> None:
        """Send the response of a unary call, and end it."""
        raise NotImplementedError

    def read_stream(self, kind: Any) -> AsyncIterator[pb.Message]:
        """Yield the requests of a stream until the client ends its input."""
        raise NotImplementedError

    async def send(self, response: pb.Message) -> None:
        """Send one response of a stream, waiting while the client does not read."""
        raise NotImplementedError

    async def end(self, error: EtcdError | None) -> None:
        """End a stream, or fail any call."""
        raise NotImplementedError

    async def _write(self, data: bytes) -> None:
        """Send one encoded message."""
        raise NotImplementedError

    async def _read_body(self) -> bytes:
        """Read the whole body. Hot path."""
        body, more = await self._receive()
        if not more and len(body) <= UNCOUNTED_BYTES_MAX:
            return body
        parts = bytearray()
        try:
            async with self._transfer_timeout():
                while True:
                    parts += body
                    if len(parts) > self.body_bytes_max:
                        self._refuse_large(parts)
                    if len(parts) > UNCOUNTED_BYTES_MAX:
                        self.call.reserve(len(parts) - self.call.reserved_bytes)
                    if not more:
                        return bytes(parts)
                    body, more = await self._receive()
        except TimeoutError:
            raise EtcdError(*TIMED_OUT) from None

    def _refuse_large(self, start: bytearray) -> None:
        """Raise the error for a body that exceeds `body_bytes_max`."""
        raise EtcdError(*REQUEST_TOO_LARGE)

    async def _send_large(self, data: bytes) -> None:
        """Send a unary response that counts as held memory until the client has taken it."""
        try:
            self.call.reserve(max(0, len(data) - self.call.reserved_bytes))
        except Overloaded:  # unlike "too many requests", this does not deny that a write happened
            raise EtcdError(*TIMED_OUT) from None
        try:
            async with self._transfer_timeout():
                await self._write(data)
        except TimeoutError:
            raise ConnectionResetError from None

    def _transfer_timeout(self) -> asyncio.Timeout:
        return asyncio.timeout(self.call.service.settings.limits.body_ms_max / 1000)

    async def _chunks(self) -> AsyncIterator[bytes]:
        more = True
        while more:
            data, more = await self._receive()
            yield data


class GrpcExchange(Exchange):
    """Length-prefixed protobuf messages, with the status in the trailers."""

    body_bytes_max = _PREFIX_BYTES + MESSAGE_BYTES_MAX
    _encoding = b"identity"

    def __init__(self, call: EtcdCall, stream: Stream, deadlines: Deadlines) -> None:
        super().__init__(call, stream.receive)
        self._deadlines = deadlines
        self._stream = stream

    def begin(self, headers: dict[bytes, bytes]) -> None:
        """Read the call's compression and timeout, and schedule its deadline. Hot path."""
        self._encoding = headers.get(b"grpc-encoding") or self._encoding
        if (timeout := headers.get(b"grpc-timeout")) is None:
            return
        if (match := _TIMEOUT.fullmatch(timeout)) is None:
            raise EtcdError(Code.INTERNAL, "malformed grpc-timeout: expected a value such as 500m")
        self.call.deadline = self._stream.arrived_at + int(match[1]) * _UNITS_S[match[2]]
        if self.call.deadline <= monotonic():
            raise EtcdError(*DEADLINE_EXCEEDED)
        self._deadlines.add(self._expire, self.call.deadline)

    def close(self) -> None:
        super().close()
        self._deadlines.remove(self._expire)

    async def read(self, kind: Any) -> pb.Message:
        body = await self._read_body()
        if self._message_end(body, MESSAGE_BYTES_MAX) != len(body):
            raise EtcdError(Code.INTERNAL, "grpc: expected exactly one request message")
        return _parse(kind, body[_PREFIX_BYTES:])

    async def respond(self, response: pb.Message) -> None:
        data = _framed(response)
        if self._stream.respond_at_once(data):
            return
        await (self._send_large(data) if len(data) > UNCOUNTED_BYTES_MAX else self._write(data))
        self._stream.send_headers(GRPC_OK, is_last=True)

    async def read_stream(self, kind: Any) -> AsyncIterator[pb.Message]:
        buffer = bytearray()
        async for chunk in self._chunks():
            buffer += chunk
            while (end := self._message_end(buffer, STREAM_MESSAGE_BYTES_MAX)) <= len(buffer):
                yield _parse(kind, bytes(buffer[_PREFIX_BYTES:end]))
                del buffer[:end]
        if buffer:
            raise EtcdError(Code.INTERNAL, "grpc: the stream ended inside a message")

    async def send(self, response: pb.Message) -> None:
        await self._write(_framed(response))

    async def end(self, error: EtcdError | None) -> None:
        self._send_status(error)

    def _expire(self) -> None:
        """End the call now. As after a reset, a request that was sent still runs to its end."""
        with suppress(ConnectionResetError):
            self._send_status(EtcdError(*DEADLINE_EXCEEDED))
        self._stream.reset(ErrorCodes.CANCEL)  # it sends nothing after a status

    def _send_status(self, error: EtcdError | None) -> None:
        if self._is_inside_message:
            raise ConnectionResetError
        trailers = GRPC_OK
        if error is not None:
            text = quote(error.text[:1024].strip(), _PRINTABLE, errors="replace").encode()
            trailers = [(b"grpc-status", b"%d" % error.code), (b"grpc-message", text)]
            if self._encoding != b"identity":
                trailers.append((b"grpc-accept-encoding", b"identity"))
        headers = trailers if self._is_started else GRPC_HEADERS + trailers
        self._stream.send_headers(headers, is_last=True)

    def _refuse_large(self, start: bytearray) -> None:
        self._message_end(start, MESSAGE_BYTES_MAX)  # raises gRPC's own error
        super()._refuse_large(start)

    def _message_end(self, data: bytes | bytearray, bytes_max: int) -> int:
        """Return where the first message ends, which may be beyond the data."""
        if len(data) < _PREFIX_BYTES:
            return _PREFIX_BYTES
        if data[0] == 1 and self._encoding != b"identity":
            raise EtcdError(Code.UNIMPLEMENTED, "grpc: compressed messages are not supported")
        if data[0]:
            raise EtcdError(Code.INTERNAL, "grpc: the compressed flag does not match grpc-encoding")
        if (size := int.from_bytes(data[1:_PREFIX_BYTES])) > bytes_max:
            text = f"grpc: received message larger than max ({size} vs. {bytes_max})"
            raise EtcdError(Code.RESOURCE_EXHAUSTED, text)
        return _PREFIX_BYTES + size

    async def _write(self, data: bytes) -> None:
        if self._is_inside_message:
            raise ConnectionResetError
        if not self._is_started:
            self._is_started = True
            self._stream.send_headers(GRPC_HEADERS)
        self._is_inside_message = True
        await self._stream.send(data)
        self._is_inside_message = False


class JsonExchange(Exchange):
    """JSON objects. Each response of a stream is one line and one chunk, which clients rely on."""

    body_bytes_max = JSON_BYTES_MAX

    def __init__(self, call: EtcdCall, receive: Receive, send: Send) -> None:
        super().__init__(call, receive)
        self._send = send

    async def read(self, kind: Any) -> pb.Message:
        body = await self._read_body()
        if is_json_excessive(body):
            raise _too_many_values(kind)
        return await decode_body(self.call.service, len(body), _parse_json, kind, body)

    async def respond(self, response: pb.Message) -> None:
        data = await self._encode(response)
        if len(data) <= UNCOUNTED_BYTES_MAX:
            return await send_page(self._send, 200, data)
        await self._send_large(data)
        await self.end(None)

    async def read_stream(self, kind: Any) -> AsyncIterator[pb.Message]:
        buffer, decoder = "", json.JSONDecoder()
        async for chunk in self._chunks():
            buffer += chunk.decode("latin-1")  # the fields that matter are ASCII
            while buffer := buffer.lstrip():
                try:
                    end = decoder.raw_decode(buffer[:STREAM_MESSAGE_BYTES_MAX])[1]
                except ValueError, RecursionError:
                    break  # incomplete, or invalid
                yield _parse_json(kind, buffer[:end])
                buffer = buffer[end:]
            if len(buffer) > STREAM_MESSAGE_BYTES_MAX:
                raise EtcdError(*REQUEST_TOO_LARGE)
        if buffer:
            _parse_json(kind, buffer)  # raises the syntax error

    async def send(self, response: pb.Message) -> None:
        await self._write(b'{"result":%b}\n' % await self._encode(response))

    async def end(self, error: EtcdError | None) -> None:
        if self._is_inside_message:
            raise ConnectionResetError
        if error is not None:
            status, text, code = _HTTP_STATUSES[error.code], error.text, error.code
            if not (self._is_started or self.is_stream):
                body = _encode_json({"error": text, "code": code, "message": text})
                return await send_page(self._send, status, body.encode())
            details = {"grpc_code": code, "http_code": status, "message": text}
            body = _encode_json({"error": {**details, "http_status": HTTPStatus(status).phrase}})
            await self._write(f"{body}\n".encode(), status)
        elif not self._is_started:
            await self._write(b"")
        await self._send({"type": "http.response.body"})

    async def _encode(self, response: pb.Message) -> bytes:
        return await decode_body(self.call.service, response.ByteSize(), _dump_json, response)

    async def _write(self, data: bytes, status: int = 200) -> None:
        self._is_inside_message = True
        if not self._is_started:
            self._is_started = True
            headers = [(b"content-type", _JSON_TYPE)]
            await self._send({"type": "http.response.start", "status": status, "headers": headers})
        await self._send({"type": "http.response.body", "body": data, "more_body": True})
        await self._send({"type": "http.response.body", "more_body": True})  # waits for the client
        self._is_inside_message = False


async def send_page(
    send: Send,
    status: int,
    body: bytes,
    content_type: bytes = _JSON_TYPE,
    *more: tuple[bytes, bytes],
) -> None:
    """Send a whole HTTP response, with `more` headers."""
    headers = [(b"content-type", content_type), (b"content-length", b"%d" % len(body)), *more]
    await send({"type": "http.response.start", "status": status, "headers": headers})
    await send({"type": "http.response.body", "body": body})


def _framed(message: pb.Message) -> bytes:
    """Add gRPC's prefix. Its first byte, the flag for compression, is always 0."""
    data: bytes = message.SerializeToString()
    return len(data).to_bytes(_PREFIX_BYTES) + data


def _parse(kind: Any, data: bytes) -> pb.Message:
    try:
        if is_protobuf_excessive(kind, data):
            raise _too_many_values(kind)
        return kind.FromString(data)
    except DecodeError as error:
        raise EtcdError(Code.INTERNAL, f"grpc: error unmarshalling request: {error}") from None


def _parse_json(kind: Any, text: bytes | str) -> pb.Message:
    try:
        return from_json(kind, json.loads(text.strip() or "{}"))
    except (ValueError, RecursionError) as error:
        raise EtcdError(Code.INVALID_ARGUMENT, str(error)[:1024]) from None


def _too_many_values(kind: Any) -> EtcdError:
    return EtcdError(*(TOO_MANY_OPERATIONS if kind is pb.TxnRequest else REQUEST_TOO_LARGE))


def _dump_json(response: pb.Message) -> bytes:
    return _encode_json(to_json(response)).encode()
