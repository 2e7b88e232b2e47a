"""A minimal, fast client of the NATS text protocol for benchmarking JetStream.

The caller encodes commands before timing starts. Incoming messages are sliced from the buffer with
`bytes.find`, without a task, future or dictionary per message. The client omits TLS, authentication
and reconnecting, but nothing that would reduce the server's work.
"""

import json
import socket
from typing import Any, NamedTuple

RECEIVE_BYTES = 1 << 18
_HELLO = (
    b'CONNECT {"verbose":false,"pedantic":false,"headers":true,"no_responders":true,"protocol":1,'
    b'"lang":"python","version":"1"}\r\n'
)


class NatsFailed(Exception):
    """The server rejected a request, or the connection was closed."""


class Message(NamedTuple):
    """A received message. `header` is empty if it has no headers."""

    subject: bytes
    subscription: int
    reply: bytes
    header: bytes
    payload: bytes


_message = Message._make


class NatsConnection:
    """A connection with buffered commands and messages: `flush` sends, `receive` reads once."""

    def __init__(self, host: str, port: int, timeout_s: float = 5.0) -> None:
        self.address = f"{host}:{port}"
        self.socket = socket.create_connection((host, port), timeout_s)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.inbox = b"_INBOX.%x" % id(self)
        self._in = b""
        self._out = bytearray(_HELLO)
        self._subscriptions = 0
        self._inbox_open = False
        self.server_version = ""
        self.send = self._out.extend  # buffers encoded commands

    def fileno(self) -> int:
        return self.socket.fileno()

    def close(self) -> None:
        self.socket.close()

    def flush(self) -> None:
        """Send the buffered data, blocking if the socket is full."""
        if self._out:
            self.socket.sendall(self._out)
            self._out.clear()

    def receive(self) -> list[Message]:
        """Read once, and return all complete messages."""
        try:
            data = self.socket.recv(RECEIVE_BYTES)
        except TimeoutError:
            raise NatsFailed(f"{self.address} is silent") from None
        if not data:
            raise NatsFailed(f"{self.address} closed the connection")
        return self._parse(self._in + data if self._in else data)

    def subscribe(self, subject: bytes) -> int:
        """Subscribe, and return the subscription id that its messages will carry."""
        self._subscriptions += 1
        self.send(b"SUB %b %d\r\n" % (subject, self._subscriptions))
        return self._subscriptions

    def request(self, subject: str, body: object = None) -> dict[str, Any]:
        """Call the JetStream API and wait. Raise NatsFailed if it fails or is unavailable.

        Use this only while no other messages arrive on the connection.
        """
        if not self._inbox_open:
            self._inbox_open = True
            self.subscribe(self.inbox + b".api")
        payload = b"" if body is None else json.dumps(body).encode()
        self.send(publish(subject.encode(), payload, self.inbox + b".api"))
        self.flush()
        while True:
            for message in self.receive():
                if message.subject == self.inbox + b".api":
                    return _parse_response(subject, message)

    def _parse(self, data: bytes) -> list[Message]:
        """Return the complete messages in `data`, and buffer the rest. Hot path."""
        found: list[Message] = []
        add, find, at = found.append, data.find, data.startswith
        position, end = 0, len(data)
        while (line_end := find(b"\r\n", position)) >= 0:
            start = line_end + 2
            if at(b"MSG ", position):
                fields = data[position + 4 : line_end].split(b" ")
                stop = start + int(fields[-1])
                if stop + 2 > end:
                    break
                reply = fields[2] if len(fields) == 4 else b""
                add(_message((fields[0], int(fields[1]), reply, b"", data[start:stop])))
                position = stop + 2
            elif at(b"HMSG ", position):
                fields = data[position + 5 : line_end].split(b" ")
                stop = start + int(fields[-1])
                if stop + 2 > end:
                    break
                body = start + int(fields[-2])
                reply = fields[2] if len(fields) == 5 else b""
                header = data[start:body]
                add(_message((fields[0], int(fields[1]), reply, header, data[body:stop])))
                position = stop + 2
            else:
                self._control(data[position:line_end])
                position = start
        self._in = data[position:]
        return found

    def _control(self, line: bytes) -> None:
        if line == b"PING":
            self.send(b"PONG\r\n")
        elif line.startswith(b"INFO "):
            self.server_version = str(json.loads(line[5:]).get("version", ""))
        elif line.startswith(b"-ERR"):
            raise NatsFailed(f"{self.address} says {line[4:].decode(errors='replace').strip()}")
        elif not line.startswith((b"PONG", b"+OK")):
            raise NatsFailed(f"{self.address} says {line[:80]!r}, which is not NATS")


def publish(
    subject: bytes, payload: bytes, reply: bytes = b"", headers: dict[str, str] | None = None
) -> bytes:
    """Encode the command that publishes one message. The acknowledgement is sent to `reply`."""
    target = b"%b %b" % (subject, reply) if reply else subject
    if not headers:
        return b"PUB %b %d\r\n%b\r\n" % (target, len(payload), payload)
    lines = "".join(f"{name}: {text}\r\n" for name, text in headers.items())
    block = f"NATS/1.0\r\n{lines}\r\n".encode()
    size = len(block) + len(payload)
    return b"HPUB %b %d %d\r\n%b%b\r\n" % (target, len(block), size, block, payload)


def _parse_response(subject: str, message: Message) -> dict[str, Any]:
    if message.header:  # no responders: JetStream is not up yet
        raise NatsFailed(f"{subject}: {message.header.decode().strip()}")
    response: dict[str, Any] = json.loads(message.payload)
    if "error" in response:
        raise NatsFailed(f"{subject}: {response['error'].get('description')}")
    return response
