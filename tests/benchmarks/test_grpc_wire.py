"""Test the benchmark's gRPC client against a scripted server: framing, flow control and errors."""

import socket
import struct
from collections.abc import Iterator

import pytest

from benchmarks.peers import etcd_messages
from benchmarks.peers.grpc_wire import (
    ACK,
    DATA,
    END_HEADERS,
    END_STREAM,
    HEADERS,
    PING,
    PREFACE,
    SETTINGS,
    WINDOW_UPDATE,
    CallFailed,
    GrpcConnection,
    frame,
)


class Server:
    """The server side of one connection."""

    def __init__(self) -> None:
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.client = GrpcConnection("127.0.0.1", self._listener.getsockname()[1])
        self._socket, _ = self._listener.accept()
        self.client.flush()
        assert self.read_exactly(len(PREFACE)) == PREFACE
        assert [kind for kind, *_ in (self.frame(), self.frame())] == [SETTINGS, WINDOW_UPDATE]

    def close(self) -> None:
        for one in (self._socket, self._listener, self.client):
            one.close()

    def read_exactly(self, count: int) -> bytes:
        return self._socket.recv(count, socket.MSG_WAITALL)

    def frame(self) -> tuple[int, int, int, bytes]:
        """Read the client's next frame as (kind, flags, stream, body)."""
        high, low, kind, flags, stream = struct.unpack(">BHBBI", self.read_exactly(9))
        size = high << 16 | low
        return kind, flags, stream, self.read_exactly(size) if size else b""

    def is_silent(self) -> bool:
        """Return whether the client has sent no further data."""
        self._socket.setblocking(False)
        try:
            self._socket.recv(1, socket.MSG_PEEK)
        except BlockingIOError:
            return True
        finally:
            self._socket.setblocking(True)
        return False

    def send(self, data: bytes) -> None:
        self._socket.sendall(data)

    def response(self, stream: int, message: bytes) -> bytes:
        body = struct.pack(">BI", 0, len(message)) + message
        return (
            frame(HEADERS, END_HEADERS, stream, b"\x88")
            + frame(DATA, 0, stream, body)
            + frame(HEADERS, END_HEADERS | END_STREAM, stream, b"\xbe")
        )


@pytest.fixture
def server() -> Iterator[Server]:
    one = Server()
    yield one
    one.close()


def test_second_call_reuses_indexed_headers(server: Server) -> None:
    """HPACK's dynamic table makes the second request's headers six bytes."""
    first, second = server.client.call(b"/x/Y", b"one"), server.client.call(b"/x/Y", b"two")
    server.client.flush()
    kind, flags, stream, block = server.frame()
    assert (kind, flags, stream) == (HEADERS, END_HEADERS, first)
    assert b"/x/Y" in block
    assert b"application/grpc" in block
    assert server.frame() == (DATA, END_STREAM, first, b"\x00\x00\x00\x00\x03one")
    assert server.frame() == (HEADERS, END_HEADERS, second, b"\x83\x86\xc1\xc0\xbf\xbe")
    assert server.frame() == (DATA, END_STREAM, second, b"\x00\x00\x00\x00\x03two")


def test_response_can_arrive_in_fragments(server: Server) -> None:
    """However the bytes are split, the call returns its message exactly once."""
    for piece in range(1, 40):
        stream = server.client.call(b"/x/Y", b"")
        data = server.response(stream, b"reply")
        got: list[tuple[int, bytes]] = []
        for at in range(0, len(data), piece):
            server.send(data[at : at + piece])
            got += server.client.receive()
        assert got == [(stream, b"reply")]


def test_a_call_that_ends_without_a_message_has_failed(server: Server) -> None:
    """gRPC reports errors in headers that end the stream. They do not count as a response."""
    stream = server.client.call(b"/x/Y", b"")
    server.send(frame(HEADERS, END_HEADERS | END_STREAM, stream, b"\x88"))
    assert server.client.receive() == []
    assert server.client.failed == {stream}


def test_calls_wait_for_flow_control_and_keep_their_order(server: Server) -> None:
    """No more than 65,535 bytes are sent before the server grants more."""
    server.client.call(b"/x/Y", b"a" * 40_000)
    server.client.call(b"/x/Y", b"b" * 40_000)
    server.client.call(b"/x/Y", b"c")
    server.client.flush()
    assert [server.frame()[0] for _ in range(2)] == [HEADERS, DATA]
    assert server.is_silent()
    server.send(frame(WINDOW_UPDATE, 0, 0, struct.pack(">I", 40_005)))
    server.client.receive()
    server.client.flush()
    assert [server.frame()[3][5:6] for _ in range(4)][1::2] == [b"b", b"c"]


def test_ping_is_acknowledged_with_its_payload(server: Server) -> None:
    """etcd probes connections with pings and drops those that do not respond."""
    server.send(frame(PING, 0, 0, b"12345678") + frame(SETTINGS, 0, 0, b""))
    server.client.receive()
    server.client.flush()
    assert server.frame() == (PING, ACK, 0, b"12345678")
    assert server.frame() == (SETTINGS, ACK, 0, b"")


def test_stream_messages_are_returned_individually(server: Server) -> None:
    """Two watch events split unevenly over two frames are each returned once complete."""
    stream = server.client.open_stream(b"/x/Watch", b"")
    both = struct.pack(">BI", 0, 2) + b"e1" + struct.pack(">BI", 0, 2) + b"e2"
    server.send(frame(HEADERS, END_HEADERS, stream, b"\x88") + frame(DATA, 0, stream, both[:9]))
    assert server.client.receive() == [(stream, b"e1")]
    server.send(frame(DATA, 0, stream, both[9:]))
    assert server.client.receive() == [(stream, b"e2")]


def test_a_closed_connection_is_an_error(server: Server) -> None:
    """A closed connection raises an error instead of leaving the call waiting."""
    server.client.call(b"/x/Y", b"")
    server._socket.close()
    with pytest.raises((CallFailed, ConnectionResetError)):
        server.client.receive()


def test_messages_are_protobuf() -> None:
    """The encoder produces the same bytes as etcd's own tools."""
    assert etcd_messages.put(b"k", b"v" * 3) == b"\x0a\x01k\x12\x03vvv"
    pairs = [(b"k", b"v" * 200)]
    message = etcd_messages.transaction_of_puts(pairs)
    assert message == b"\x12\xd1\x01\x12\xce\x01\x0a\x01k\x12\xc8\x01" + b"v" * 200
    assert etcd_messages.watch_prefix(b"a/") == b"\x0a\x08\x0a\x02a/\x12\x02a0"


@pytest.mark.parametrize(("leader", "expected"), [(300, True), (301, False), (0, False)])
def test_status_reports_whether_its_sender_is_leader(leader: int, expected: bool) -> None:
    """A member is the leader if the `leader` field holds its own id."""
    number = bytes([leader & 0x7F | 0x80, leader >> 7]) if leader > 127 else bytes([leader])
    status = b"\x0a\x03\x10\xac\x02" + b"\x12\x053.5.1" + b"\x20" + number
    assert etcd_messages.is_leader(status) is expected
    assert etcd_messages.version(status) == "3.5.1"
