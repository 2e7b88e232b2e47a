"""Test the benchmark's NATS client against a scripted server: parsing, headers and errors."""

import socket
from collections.abc import Iterator

import pytest

from benchmarks.peers.nats_wire import Message, NatsConnection, NatsFailed, publish


class Server:
    """The server side of one connection."""

    def __init__(self) -> None:
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.client = NatsConnection("127.0.0.1", self._listener.getsockname()[1])
        self._socket, _ = self._listener.accept()
        self.client.flush()
        self._lines = self._socket.makefile("rb")
        assert self.line().startswith(b"CONNECT {")

    def close(self) -> None:
        for one in (self._lines, self._socket, self._listener, self.client):
            one.close()

    def line(self) -> bytes:
        return self._lines.readline().removesuffix(b"\r\n")

    def send(self, data: bytes) -> None:
        self._socket.sendall(data)


@pytest.fixture
def server() -> Iterator[Server]:
    one = Server()
    yield one
    one.close()


PLAIN = b"MSG a.b 7 5\r\nhello\r\n"
WITH_REPLY = b"MSG a.b 7 $JS.ACK.x 2\r\n\r\n\r\n"
HEADERS = b"NATS/1.0\r\nA: 1\r\n\r\n"
WITH_HEADERS = b"HMSG c 12 _R %d %d\r\n%bMSG\r\n" % (len(HEADERS), len(HEADERS) + 3, HEADERS)
STREAM = b'INFO {"server":1}\r\n' + PLAIN + b"PONG\r\n" + WITH_REPLY + WITH_HEADERS + b"+OK\r\n"
EXPECTED = [
    Message(b"a.b", 7, b"", b"", b"hello"),
    Message(b"a.b", 7, b"$JS.ACK.x", b"", b"\r\n"),
    Message(b"c", 12, b"_R", HEADERS, b"MSG"),
]


def test_messages_can_arrive_in_fragments(server: Server) -> None:
    """However the bytes are split, each message is returned once, complete and in order."""
    for piece in range(1, len(STREAM) + 1):
        got: list[Message] = []
        for at in range(0, len(STREAM), piece):
            server.send(STREAM[at : at + piece])
            got += server.client.receive()
        assert got == EXPECTED


def test_a_payload_may_look_like_the_protocol(server: Server) -> None:
    """The declared size determines where a message ends, regardless of its content."""
    server.send(b"MSG x 1 %d\r\n%b\r\n" % (len(PLAIN), PLAIN) + PLAIN)
    assert [message.payload for message in server.client.receive()] == [PLAIN, b"hello"]


def test_status_is_a_header_only_message(server: Server) -> None:
    """An empty pull ends with a status line and no payload."""
    block = b"NATS/1.0 408 Request Timeout\r\n\r\n"
    server.send(b"HMSG inbox 3 %d %d\r\n%b\r\n" % (len(block), len(block), block))
    assert server.client.receive() == [Message(b"inbox", 3, b"", block, b"")]


def test_a_ping_is_answered(server: Server) -> None:
    """A server disconnects a client that does not respond to pings."""
    server.send(b"PING\r\n")
    assert server.client.receive() == []
    server.client.flush()
    assert server.line() == b"PONG"


@pytest.mark.parametrize("line", [b"-ERR 'Unknown Protocol Operation'", b"HTTP/1.1 400"])
def test_server_error_or_unknown_line_raises(server: Server, line: bytes) -> None:
    """A server error or a response that is not NATS aborts the run."""
    server.send(line + b"\r\n")
    with pytest.raises(NatsFailed, match="says"):
        server.client.receive()


def test_a_closed_connection_is_an_error(server: Server) -> None:
    """A closed connection raises an error instead of leaving the client waiting."""
    server._lines.close()
    server._socket.close()
    with pytest.raises((NatsFailed, ConnectionResetError)):
        server.client.receive()


def test_commands_are_buffered_until_the_flush(server: Server) -> None:
    """Several commands are sent in one write."""
    server.client.subscribe(b"a.>")
    assert server.client.subscribe(b"b") == 2
    server.client.send(publish(b"a.b", b"one") + publish(b"a.b", b"two", b"_R.1"))
    server.client.flush()
    lines = [server.line() for _ in range(6)]
    assert lines == [b"SUB a.> 1", b"SUB b 2", b"PUB a.b 3", b"one", b"PUB a.b _R.1 3", b"two"]


def test_header_size_is_sent_separately() -> None:
    """HPUB gives the size of the headers, then the total size."""
    command = publish(b"a", b"data", b"_R", {"Nats-Msg-Id": "7"})
    assert command == b"HPUB a _R 28 32\r\nNATS/1.0\r\nNats-Msg-Id: 7\r\n\r\ndata\r\n"


def test_api_error_raises(server: Server) -> None:
    """Error responses and "no responders" statuses raise NatsFailed; a valid response is
    returned."""
    inbox = server.client.inbox + b".api"
    refusal = b'{"error":{"code":400,"description":"no such stream"}}'
    server.send(b"MSG %b 1 %d\r\n%b\r\n" % (inbox, len(refusal), refusal))
    with pytest.raises(NatsFailed, match=r"STREAM.INFO.x: no such stream"):
        server.client.request("$JS.API.STREAM.INFO.x")
    no_responders = b"NATS/1.0 503\r\n\r\n"
    server.send(
        b"HMSG %b 1 %d %d\r\n%b\r\n"
        % (inbox, len(no_responders), len(no_responders), no_responders)
    )
    with pytest.raises(NatsFailed, match="503"):
        server.client.request("$JS.API.INFO")
    server.send(b'MSG %b 1 14\r\n{"streams": 3}\r\n' % inbox)
    assert server.client.request("$JS.API.INFO") == {"streams": 3}
