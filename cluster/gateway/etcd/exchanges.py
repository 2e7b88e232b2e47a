"""The two encodings of a call on top of ASGI: gRPC, and etcd's JSON gateway."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from http import HTTPStatus
from typing import Any, Final
from urllib.parse import quote

from google.protobuf.message import DecodeError
from starlette.types import Receive, Send

from cluster.gateway.call import decode_body
from cluster.gateway.etcd import messages as pb
from cluster.gateway.etcd.call import Call
from cluster.gateway.etcd.errors import REQUEST_TOO_LARGE, TIMED_OUT, Code, EtcdError
from cluster.gateway.etcd.json_mapping import from_json, to_json

MESSAGE_BYTES_MAX: Final = 2 * 1024 * 1024
"""etcd's limit for a gRPC message: its limit for writes, plus 512 KiB."""
JSON_BYTES_MAX: Final = 2 * MESSAGE_BYTES_MAX
STREAM_MESSAGE_BYTES_MAX: Final = 64 * 1024
"""A request on a stream has at most two keys."""
UNCOUNTED_BYTES_MAX: Final = 16 * 1024
"""Larger messages count toward the port's memory limit."""
_PREFIX_BYTES: Final = 5  # of a gRPC message: a flag for compression, and the length
_GRPC_START: Final = {
    "type": "http.response.start", "status": 200, "trailers": True,
    "headers": [(b"content-type", b"application/grpc")],
}  # fmt: skip
_GRPC_OK: Final = {"type": "http.response.trailers", "headers": [(b"grpc-status", b"0")]}
_PRINTABLE: Final = "".join(map(chr, range(0x20, 0x7F))).replace("%", "")
_HTTP_STATUSES: Final = {
    Code.INVALID_ARGUMENT: 400, Code.NOT_FOUND: 404, Code.PERMISSION_DENIED: 403,
    Code.RESOURCE_EXHAUSTED: 429, Code.FAILED_PRECONDITION: 412, Code.OUT_OF_RANGE: 400,
    Code.UNIMPLEMENTED: 501, Code.INTERNAL: 500, Code.UNAVAILABLE: 503, Code.UNAUTHENTICATED: 401,
}  # fmt: skip
_JSON_TYPE: Final = b"application/json"
_encode_json: Final = json.JSONEncoder(separators=(",", ":")).encode


class Exchange:
    """The requests and responses of one call."""

    __slots__ = ("_call", "_is_started", "_receive", "_send")
    body_bytes_max: int

    def __init__(self, call: Call, receive: Receive, send: Send) -> None:
        self._call = call
        self._receive = receive
        self._send = send
        self._is_started = False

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

    async def _read_body(self) -> bytes:
        """Read the whole body, but stop once it exceeds `body_bytes_max`. Hot path."""
        event = await self._receive()
        body: bytes = event.get("body", b"")
        if not event.get("more_body") and len(body) <= UNCOUNTED_BYTES_MAX:
            return _checked(event, body)
        parts = bytearray()
        try:
            async with asyncio.timeout(self._call.service.settings.limits.body_ms_max / 1000):
                while True:
                    self._call.reserve(len(body))
                    parts += _checked(event, body)
                    if not event.get("more_body") or len(parts) > self.body_bytes_max:
                        return bytes(parts)
                    event = await self._receive()
                    body = event.get("body", b"")
        except TimeoutError:
            raise EtcdError(*TIMED_OUT) from None

    async def _chunks(self) -> AsyncIterator[bytes]:
        while True:
            event = await self._receive()
            yield _checked(event, event.get("body", b""))
            if not event.get("more_body"):
                return


class GrpcExchange(Exchange):
    """Length-prefixed protobuf messages, with the status in the trailers."""

    __slots__ = ()
    body_bytes_max = _PREFIX_BYTES + MESSAGE_BYTES_MAX

    async def read(self, kind: Any) -> pb.Message:
        body = await self._read_body()
        if _message_end(body, MESSAGE_BYTES_MAX) != len(body):
            raise EtcdError(Code.INTERNAL, "grpc: expected exactly one request message")
        return _parse(kind, body[_PREFIX_BYTES:])

    async def respond(self, response: pb.Message) -> None:
        send, data = self._send, response.SerializeToString()
        await send(_GRPC_START)
        await send({"type": "http.response.body", "body": len(data).to_bytes(_PREFIX_BYTES) + data})
        await send(_GRPC_OK)

    async def read_stream(self, kind: Any) -> AsyncIterator[pb.Message]:
        buffer = bytearray()
        async for chunk in self._chunks():
            buffer += chunk
            while (end := _message_end(buffer, STREAM_MESSAGE_BYTES_MAX)) <= len(buffer):
                yield _parse(kind, bytes(buffer[_PREFIX_BYTES:end]))
                del buffer[:end]
        if buffer:
            raise EtcdError(Code.INTERNAL, "grpc: the stream ended inside a message")

    async def send(self, response: pb.Message) -> None:
        data = response.SerializeToString()
        await self._write(len(data).to_bytes(_PREFIX_BYTES) + data, more=True)

    async def end(self, error: EtcdError | None) -> None:
        await self._write(b"", more=False)
        if error is None:
            return await self._send(_GRPC_OK)
        text = quote(error.text[:1024].strip(), _PRINTABLE, errors="replace").encode()
        trailers = [(b"grpc-status", b"%d" % error.code), (b"grpc-message", text)]
        await self._send({**_GRPC_OK, "headers": trailers})

    async def _write(self, body: bytes, *, more: bool) -> None:
        if not self._is_started:
            self._is_started = True
            await self._send(_GRPC_START)
        await self._send({"type": "http.response.body", "body": body, "more_body": more})


class JsonExchange(Exchange):
    """JSON objects. Each response of a stream is one line and one chunk, which clients rely on."""

    __slots__ = ()
    body_bytes_max = JSON_BYTES_MAX

    async def read(self, kind: Any) -> pb.Message:
        body = await self._read_body()
        if len(body) > JSON_BYTES_MAX:
            raise EtcdError(*REQUEST_TOO_LARGE)
        return await decode_body(self._call.service, len(body), _parse_json, kind, body)

    async def respond(self, response: pb.Message) -> None:
        await send_page(self._send, 200, await self._encode(response))

    async def read_stream(self, kind: Any) -> AsyncIterator[pb.Message]:
        buffer, decoder = "", json.JSONDecoder()
        async for chunk in self._chunks():
            buffer += chunk.decode("latin-1")  # the fields that matter are ASCII
            while buffer := buffer.lstrip():
                try:
                    end = decoder.raw_decode(buffer[:STREAM_MESSAGE_BYTES_MAX])[1]
                except (ValueError, RecursionError):
                    break  # incomplete, or invalid
                yield _parse_json(kind, buffer[:end])
                buffer = buffer[end:]
            if len(buffer) > STREAM_MESSAGE_BYTES_MAX:
                raise EtcdError(*REQUEST_TOO_LARGE)
        if buffer:
            _parse_json(kind, buffer)  # raises the syntax error

    async def send(self, response: pb.Message) -> None:
        await self._write(b'{"result":%b}\n' % await self._encode(response), more=True)

    async def end(self, error: EtcdError | None) -> None:
        if error is None:
            return await self._write(b"", more=False)
        status, text, code = _HTTP_STATUSES[error.code], error.text, error.code
        if not (self._is_started or self._call.is_stream):
            body = _encode_json({"error": text, "code": code, "message": text})
            return await send_page(self._send, status, body.encode())
        details = {"grpc_code": code, "http_code": status, "message": text}
        body = _encode_json({"error": {**details, "http_status": HTTPStatus(status).phrase}})
        await self._write(f"{body}\n".encode(), more=False, status=status)

    async def _encode(self, response: pb.Message) -> bytes:
        return await decode_body(self._call.service, response.ByteSize(), _dump_json, response)

    async def _write(self, body: bytes, *, more: bool, status: int = 200) -> None:
        if not self._is_started:
            self._is_started = True
            headers = [(b"content-type", _JSON_TYPE)]
            await self._send({"type": "http.response.start", "status": status, "headers": headers})
        await self._send({"type": "http.response.body", "body": body, "more_body": more})


async def send_page(send: Send, status: int, body: bytes, content_type: bytes = _JSON_TYPE) -> None:
    """Send a whole HTTP response."""
    headers = [(b"content-type", content_type), (b"content-length", b"%d" % len(body))]
    await send({"type": "http.response.start", "status": status, "headers": headers})
    await send({"type": "http.response.body", "body": body})


def _checked(event: Any, body: bytes) -> bytes:
    if event["type"] == "http.disconnect":  # an incomplete request must do nothing
        raise ConnectionResetError
    return body


def _message_end(data: bytes | bytearray, bytes_max: int) -> int:
    """Return where the first gRPC message ends, which may be beyond the data."""
    if len(data) < _PREFIX_BYTES:
        return _PREFIX_BYTES
    if data[0]:
        raise EtcdError(Code.UNIMPLEMENTED, "grpc: compressed messages are not supported")
    if (size := int.from_bytes(data[1:_PREFIX_BYTES])) > bytes_max:
        text = f"grpc: received message larger than max ({size} vs. {bytes_max})"
        raise EtcdError(Code.RESOURCE_EXHAUSTED, text)
    return _PREFIX_BYTES + size


def _parse(kind: Any, data: bytes) -> pb.Message:
    try:
        return kind.FromString(data)
    except DecodeError as error:
        raise EtcdError(Code.INTERNAL, f"grpc: error unmarshalling request: {error}") from None


def _parse_json(kind: Any, text: bytes | str) -> pb.Message:
    try:
        return from_json(kind, json.loads(text.strip() or "{}"))
    except (ValueError, RecursionError) as error:
        raise EtcdError(Code.INVALID_ARGUMENT, str(error)[:1024]) from None


def _dump_json(response: pb.Message) -> bytes:
    return _encode_json(to_json(response)).encode()
