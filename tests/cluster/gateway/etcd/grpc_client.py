"""A small blocking gRPC client that shows every status, and can misbehave."""

import socket
import ssl
from collections import defaultdict
from typing import Any, Self
from urllib.parse import unquote

from jh2 import events
from jh2.config import H2Configuration
from jh2.connection import H2Connection

from cluster.gateway.etcd import messages as pb
from tests.harness.etcd.ports import HOST, TIMEOUT_S


class Failed(Exception):
    """A call has failed. Its arguments are the code and the text."""


def framed(message: Any) -> bytes:
    data = message if isinstance(message, bytes) else message.SerializeToString()
    return len(data).to_bytes(5) + data


class _Connection(H2Connection):
    def _receive_goaway_frame(self, frame: Any) -> Any:
        """Let open calls finish after a graceful GOAWAY, which jh2 treats as the end."""
        return super()._receive_goaway_frame(frame) if frame.error_code else ([], [])


class GrpcClient:
    """One connection. It reads only while a test waits for something."""

    def __init__(self, port: int, tls: ssl.SSLContext | None = None) -> None:
        self.socket = socket.create_connection((HOST, port), TIMEOUT_S)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, True)
        if tls is not None:
            self.socket = tls.wrap_socket(self.socket, server_hostname=HOST)
        self.h2 = _Connection(H2Configuration(client_side=True))
        self.h2.initiate_connection()
        self._data: defaultdict[int, bytearray] = defaultdict(bytearray)
        self._statuses: dict[int, tuple[int, str]] = {}

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.socket.close()

    def call(self, method: str, request: Any, **metadata: str) -> Any:
        """Make a unary call such as `KV/Put`. Raises Failed."""
        stream = self.open(method, **metadata)
        self.send(stream, framed(request), is_last=True)
        name = type(request).__name__.replace("Request", "Response")
        return self.receive(stream, pb.CLASSES.get(name, pb.PutResponse))

    def error(self, method: str, request: Any, **metadata: str) -> tuple[int, str]:
        """Return the status of a unary call."""
        stream = self.open(method, **metadata)
        self.send(stream, framed(request), is_last=True)
        return self.status(stream)

    def read_together(self, keys: list[bytes], **metadata: str) -> list[int]:
        """Start a Range for each key in one write, and return the streams."""
        streams = []
        for key in keys:
            streams.append(self.open("KV/Range", **metadata))
            self.h2.send_data(streams[-1], framed(pb.RangeRequest(key=key)), end_stream=True)
        self.flush()
        return streams

    def open(self, method: str, **metadata: str) -> int:
        stream: int = self.h2.get_next_available_stream_id()
        path = method if method.startswith("/") else f"/etcdserverpb.{method}"
        headers = {
            ":method": "POST", ":scheme": "http", ":path": path,
            ":authority": HOST, "content-type": "application/grpc", "te": "trailers", **metadata,
        }  # fmt: skip
        self.h2.send_headers(stream, [*headers.items()])
        return stream

    def send(self, stream: int, data: bytes, *, is_last: bool = False) -> None:
        """Send data, unless the server ends the call first."""
        while stream not in self._statuses:
            size = min(self.h2.local_flow_control_window(stream), self.h2.max_outbound_frame_size)
            if size == 0:
                self.read()
                continue
            self.h2.send_data(stream, data[:size], is_last and size >= len(data))
            if not (data := data[size:]):
                break
        self.flush()

    def receive(self, stream: int, kind: Any) -> Any:
        """Return the next message. Raises Failed if the call ends first."""
        data = self._data[stream]
        while len(data) < (end := 5 + int.from_bytes(data[1:5])):
            if stream in self._statuses:
                raise Failed(*self._statuses[stream])
            self.read()
        message = kind.FromString(bytes(data[5:end]))
        del data[:end]
        return message

    def status(self, stream: int) -> tuple[int, str]:
        """Wait for the end of a call. A reset is reported with its negated HTTP/2 code."""
        while stream not in self._statuses:
            self.read()
        return self._statuses[stream]

    def flush(self) -> None:
        self.socket.sendall(self.h2.data_to_send())

    def read(self) -> None:
        """Wait for data, and process it."""
        self.flush()
        if not (data := self.socket.recv(1 << 16)):
            raise ConnectionResetError
        for event in self.h2.receive_data(data):
            if isinstance(event, events.DataReceived):
                self._data[event.stream_id] += event.data
                self.h2.acknowledge_received_data(event.flow_controlled_length, event.stream_id)
            elif isinstance(event, events.StreamReset):
                self._statuses.setdefault(event.stream_id, (-event.error_code, "reset"))
            elif b"grpc-status" in (headers := dict(getattr(event, "headers", ()))):
                text = unquote(headers.get(b"grpc-message", b""))
                self._statuses[event.stream_id] = int(headers[b"grpc-status"]), text
