"""A minimal HTTP/1.1 client for benchmarks.

Requests are encoded before they are sent, and responses are framed by Content-Length. It only needs
to understand the responses of the two measured servers.
"""

import selectors
import socket
import time
from collections import deque
from collections.abc import Iterator, Sequence

from benchmarks.peers.rows import Measured

HOST = "127.0.0.1"


class HttpConnection:
    """A connection with one request in flight at a time."""

    def __init__(self, port: int) -> None:
        self.socket = socket.create_connection((HOST, port))
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.due = 0.0
        self._response = b""

    def send(self, request: bytes, due: float) -> None:
        """Send a complete request, whose latency counts from `due`."""
        self.due = due
        self._response = b""
        self.socket.sendall(request)

    def receive(self) -> bool | None:
        """Read once. Return whether the status is 2xx, or None if the response is incomplete."""
        part = self.socket.recv(1 << 20)
        if not part:
            raise ConnectionError("the server hung up")
        self._response += part
        head, end, body = self._response.partition(b"\r\n\r\n")
        if not end:
            return None
        length = int(head.lower().partition(b"content-length:")[2].partition(b"\r")[0])
        return head[9:10] == b"2" if len(body) >= length else None


def request(method: str, path: str, body: bytes = b"") -> bytes:
    """Encode a request with the headers that a typical client sends."""
    head = f"{method} {path} HTTP/1.1\r\nHost: {HOST}\r\nContent-Type: application/json\r\n"
    return f"{head}Content-Length: {len(body)}\r\n\r\n".encode() + body


def drive(
    port: int, requests: Iterator[bytes], seconds: float, *, connections: int = 64, rate: int = 0
) -> Measured:
    """Send requests as fast as the server responds, with one in flight per connection.

    With `rate`, send that many per second instead, and time each from when it was due.
    """
    opened = [HttpConnection(port) for _ in range(connections)]
    with selectors.EpollSelector() as selector:
        for connection in opened:
            selector.register(connection.socket, selectors.EVENT_READ, connection)
        try:
            return _loop(selector, opened, requests, seconds, rate)
        finally:
            for connection in opened:
                connection.socket.close()


def _loop(
    selector: selectors.EpollSelector,
    opened: Sequence[HttpConnection],
    requests: Iterator[bytes],
    seconds: float,
    rate: int,
) -> Measured:
    idle, latencies, failed, sent = deque(opened), [], 0, 0
    began = now = time.perf_counter()
    end = began + seconds
    while now < end or len(idle) < len(opened):
        while idle and now < end:
            due = began + sent / rate if rate else now
            if due > now:
                break
            idle.popleft().send(next(requests), due)
            sent += 1
        wait = max(0.0, began + sent / rate - now) if rate and idle and now < end else 1.0
        for key, _ in selector.select(wait):
            done = key.data.receive()
            if done is not None:
                latencies.append(time.perf_counter() - key.data.due)
                failed += not done
                idle.append(key.data)
        now = time.perf_counter()
    return Measured(
        calls=len(latencies), failed=failed, seconds=now - began, latencies=sorted(latencies)
    )
