"""The rules of RFC 9113, with frames that no client library would write this way."""

import socket
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import NamedTuple

import pytest
from jh2.errors import ErrorCodes

from benchmarks.peers.grpc_wire import (
    DATA,
    END_HEADERS,
    END_STREAM,
    GOAWAY,
    HEADERS,
    PING,
    PREFACE,
    RESET,
    SETTINGS,
    WINDOW_UPDATE,
    frame,
)
from cluster.features.etcd.supervisor import EtcdSupervisor
from cluster.gateway.etcd import messages as pb
from cluster.gateway.listener.connections import REFUSED_MAX
from tests.cluster.gateway.etcd.frames import (
    ALTSVC,
    CALL,
    CONTINUATION,
    GET,
    GREETING,
    PADDED,
    PRIORITY,
    block,
    body,
    headers,
)
from tests.cluster.gateway.etcd.grpc_client import GrpcClient, framed
from tests.harness.etcd.ports import HOST, TIMEOUT_S, LivePort, live_port


class Frame(NamedTuple):
    kind: int
    flags: int
    stream: int
    body: bytes


def call_of(method: str) -> bytes:
    return headers([*CALL[:2], (":path", f"/etcdserverpb.{method}"), CALL[3]])


class Wire:
    """A connection that shows every frame."""

    def __init__(self, sock: socket.socket) -> None:
        self.send = sock.sendall
        self._read = sock.makefile("rb").read
        self.seen: list[Frame] = []

    def until(self, kind: int, flags: int = 0) -> Frame:
        """Read up to the next frame of a kind that has these flags."""
        while head := self._read(9):
            data = self._read(int.from_bytes(head[:3]))
            self.seen.append(found := Frame(head[3], head[4], int.from_bytes(head[5:]), data))
            if found.kind == kind and found.flags & flags == flags:
                return found
        raise EOFError(self.seen)

    def ping(self) -> None:
        self.send(frame(PING, 0, 0, b"12345678"))
        assert self.until(PING).body == b"12345678"

    def data(self) -> bytes:
        return b"".join(each.body for each in self.seen if each.kind == DATA)


@contextmanager
def connect(port: int, frames: bytes, greeting: bytes = GREETING) -> Iterator[Wire]:
    with socket.create_connection((HOST, port), TIMEOUT_S) as sock:
        sock.sendall(PREFACE + greeting + frames)
        yield Wire(sock)


EMPTY_FIELDS = (
    frame(HEADERS, 0, 1, b"")
    + frame(CONTINUATION, 0, 1, bytes(15_000)) * 20
    + frame(CONTINUATION, END_HEADERS, 1, b"")
)
ALLOWED = {
    "goaway": headers() + frame(GOAWAY, 0, 0, bytes(8)) + body(),
    "padding": headers() + frame(DATA, END_STREAM | PADDED, 1, b"\3" + GET + bytes(3)),
    "continuation": frame(HEADERS, 0, 1, block(CALL)[:9])
    + frame(CONTINUATION, END_HEADERS, 1, block(CALL)[9:])
    + body(),
    "trailers": headers() + frame(DATA, 0, 1, GET) + headers([("a", "b")], END_STREAM),
    "unknown frames": frame(77, 0, 0, b"x") + headers() + frame(77, 0, 1, b"x") + body(),
    "unknown setting": frame(SETTINGS, 0, 0, b"\1\1" + bytes(4)) + headers() + body(),
    "invalid extension": frame(ALTSVC, 0, 0, b"x") + headers() + body(),
    "reserved bit": headers() + frame(WINDOW_UPDATE, 0, 1, b"\x80\0\0\1") + body(),
    "idle priority": frame(PRIORITY, 0, 1, b"\0\0\0\1\0") + headers() + body(),
    "bytewise": headers() + b"".join(frame(DATA, 0, 1, bytes([n])) for n in GET) + body(b""),
}
STREAM_ERRORS = {
    "capitals": headers([*CALL, ("Token", "x")]),
    "line break": headers([*CALL, ("a", "b\r\nc")]),
    "connection": headers([*CALL, ("connection", "close")]),
    "te": headers([*CALL, ("te", "gzip")]),
    "no path": headers(CALL[:2]),
    "two paths": headers([(":path", "/"), *CALL]),
    "order": headers(CALL[::-1]),
    "status": headers([(":status", "100"), *CALL]),
    "no headers": headers([]),
    "wrong length": headers([*CALL, ("content-length", "1")]) + body(),
    "length without body": headers([*CALL, ("content-length", "1")], END_STREAM),
    "invalid length": headers([*CALL, ("content-length", "x")]),
    "open trailers": headers() + headers([("a", "b")]),
    "path in trailers": headers() + headers([(":path", "/")], END_STREAM),
    "no increment": headers() + frame(WINDOW_UPDATE, 0, 1, bytes(4)),
    "own priority": headers() + frame(PRIORITY, 0, 1, b"\0\0\0\1\0"),
}


@pytest.mark.parametrize("name", ALLOWED)
def test_unusual_request_is_served(port: LivePort, name: str) -> None:
    """After GOAWAY, too: Node's gRPC client sends it while calls are in flight."""
    with connect(port.etcd.port, ALLOWED[name]) as wire:
        wire.until(HEADERS, END_STREAM)
        assert pb.RangeResponse.FromString(wire.data()[5:]).header.revision


@pytest.mark.parametrize("name", STREAM_ERRORS)
def test_malformed_request_resets_only_its_stream(port: LivePort, name: str) -> None:
    """Data that was already on its way is ignored."""
    with connect(port.etcd.port, STREAM_ERRORS[name]) as wire:
        assert wire.until(RESET) == (RESET, 0, 1, ErrorCodes.PROTOCOL_ERROR.to_bytes(4))
        wire.send(body() + headers(stream=3) + body(stream=3))
        assert wire.until(DATA).stream == 3
        assert [each.kind for each in wire.seen].count(RESET) == 1


@pytest.mark.parametrize(
    ("frames", "code"),
    [
        (headers(), ErrorCodes.PROTOCOL_ERROR),
        (GREETING + headers() + frame(RESET, 0, 3, bytes(4)), ErrorCodes.PROTOCOL_ERROR),
        (GREETING + headers() + frame(HEADERS, 5, 1, b"\x80"), ErrorCodes.COMPRESSION_ERROR),
        (GREETING + headers() + body(bytes(20_000)), ErrorCodes.FRAME_SIZE_ERROR),
        (GREETING + frame(WINDOW_UPDATE, 0, 0, bytes(4)), ErrorCodes.PROTOCOL_ERROR),
        (GREETING + frame(SETTINGS, 1, 0, bytes(6)), ErrorCodes.FRAME_SIZE_ERROR),
        (GREETING + frame(HEADERS, END_HEADERS, 1, b"\xff"), ErrorCodes.COMPRESSION_ERROR),
        (GREETING + EMPTY_FIELDS, ErrorCodes.ENHANCE_YOUR_CALM),
    ],
    ids=[
        "no settings",
        "idle stream",
        "hpack",
        "large frame",
        "no increment",
        "ack",
        "cut index",
        "huge head",
    ],
)
def test_connection_error_has_its_code(port: LivePort, frames: bytes, code: int) -> None:
    """GOAWAY says why the connection ends."""
    with connect(port.etcd.port, frames, greeting=b"") as wire:
        assert int.from_bytes(wire.until(GOAWAY).body[4:]) == code


def test_oversized_headers_fail_only_their_call(grpc: GrpcClient) -> None:
    """The next call refers to the fields that they have added to the HPACK table."""
    request = pb.RangeRequest(key=b"absent")
    for size in 33_000, 200_000:
        status = grpc.error("KV/Range", request, large="x" * size, small=str(size))
        assert status == (-ErrorCodes.ENHANCE_YOUR_CALM, "reset")
        assert grpc.call("KV/Range", request, small=str(size)).count == 0


@pytest.mark.slow
def test_connection_is_refused_in_its_own_protocol(tmp_path: Path) -> None:
    """Its calls do not run, and only a few refused connections stay open."""
    limits = "[limits.gateway]\naddress_connections_max = 3\nhead_max = '10m'\n"
    put = call_of("KV/Put") + body(framed(pb.PutRequest(key=b"k")))
    with live_port(tmp_path, limits) as port, ExitStack() as stack:
        silent = [
            stack.enter_context(socket.create_connection((HOST, port.etcd.port), TIMEOUT_S))
            for _ in range(4 + REFUSED_MAX)
        ]
        assert silent[3].recv(1) == b""
        assert port.etcd("kv/put", key="aw==", value="A" * 1_000_000)["status"] == 429
        with connect(port.etcd.port, put) as wire:
            reason = ErrorCodes.ENHANCE_YOUR_CALM.to_bytes(4) + b"there are too many connections"
            assert wire.until(GOAWAY).body == bytes(4) + reason
            assert [each.kind for each in wire.seen] == [SETTINGS, GOAWAY]
        assert port.client.get("k") is None


def test_default_window_of_a_stream_is_obeyed(port: LivePort, grpc: GrpcClient) -> None:
    """Go's and Node's clients do not announce it, and fail a call that exceeds it."""
    grpc.call("KV/Put", pb.PutRequest(key=b"large", value=bytes(200_000)))
    more, request = (1 << 20).to_bytes(4), body(framed(pb.RangeRequest(key=b"large")))
    with connect(port.etcd.port, frame(WINDOW_UPDATE, 0, 0, more) + headers() + request) as wire:
        wire.until(DATA)
        wire.ping()
        assert len(wire.data()) == 65_535
        wire.send(frame(SETTINGS, 0, 0, b"\0\4" + more))
        wire.until(HEADERS, END_STREAM)
        assert len(pb.RangeResponse.FromString(wire.data()[5:]).kvs[0].value) == 200_000


def test_watch_outlives_the_clients_goaway(port: LivePort, grpc: GrpcClient) -> None:
    """And the end of its requests."""
    request = body(framed(pb.WatchRequest(create_request={"key": b"watched"})))
    with connect(port.etcd.port, call_of("Watch/Watch") + request) as wire:
        wire.until(DATA)
        wire.send(frame(GOAWAY, 0, 0, bytes(8)))
        wire.ping()
        grpc.call("KV/Put", pb.PutRequest(key=b"watched"))
        assert pb.WatchResponse.FromString(wire.until(DATA).body[5:]).events


@pytest.mark.slow
def test_goaway_comes_before_the_last_responses(tmp_path: Path) -> None:
    """So the client sends no more calls to a port that is stopping."""
    with (
        live_port(tmp_path) as port,
        connect(port.etcd.port, call_of("Cluster/MemberList")) as wire,
    ):
        wire.ping()
        port.node.replica.on_flush.append(port.node.components[EtcdSupervisor].stop)
        port.client.put("k", b"v")
        assert wire.until(GOAWAY).body == (1).to_bytes(4) + bytes(4)
        wire.send(headers(stream=3))
        assert wire.until(RESET) == (RESET, 0, 3, ErrorCodes.REFUSED_STREAM.to_bytes(4))
        wire.send(body(framed(b"")))
        assert pb.MemberListResponse.FromString(wire.until(DATA).body[5:]).members
