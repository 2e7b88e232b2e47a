"""Event stream readers on real sockets, which disconnect abruptly and resume."""

import json
import socket
import struct
from collections.abc import Iterator
from contextlib import closing, suppress
from functools import partial
from http.client import HTTPConnection
from typing import Any, Final

from websockets.sync.client import connect

from cluster.gateway.requests.route_call import PREFIX

TIMEOUT_S: Final = 30
KINDS: Final = ("sse", "ndjson", "websocket")
_RESET: Final = struct.pack("ii", 1, 0)  # SO_LINGER: discard data in flight

Message = tuple[int | None, dict[str, Any] | None]
"""The position after a message, and its event or error."""


class Reader:
    """Reads events that match a pattern after revision `position`, across any number of
    reconnects."""

    def __init__(self, kind: str, port: int, position: int, pattern: str = "live") -> None:
        self.seen: list[int] = []
        self.errors: list[dict[str, Any]] = []
        self.position = position
        self._kind = kind
        self._port = port
        self._pattern = pattern

    def read(self, events_max: int, last: int | None = None) -> None:
        """Connect, read, and disconnect abruptly.

        Stops after `events_max` messages, at revision `last`, or when the gateway ends the stream.
        """
        with closing(self.messages()) as messages:
            for _, (position, content) in zip(range(events_max), messages, strict=False):
                if content is not None and "revision" in content:
                    self.seen.append(content["revision"])
                elif content is not None:
                    self.errors.append(content)
                    return
                self.position = self.position if position is None else position
                if last is not None and self.position >= last:
                    return

    def messages(self) -> Iterator[Message]:
        """Iterate over one connection's messages. Closing the iterator resets the connection."""
        return self._websocket() if self._kind == "websocket" else self._stream()

    def _stream(self) -> Iterator[Message]:
        connection = HTTPConnection("127.0.0.1", self._port, timeout=TIMEOUT_S)
        headers = {"Last-Event-ID": str(self.position)}
        if self._kind == "ndjson":
            headers["Accept"] = "application/x-ndjson"
        connection.request("GET", f"{PREFIX}/events/stream?pattern={self._pattern}", None, headers)
        sock, response = connection.sock, connection.getresponse()
        try:
            assert response.status == 200, response.read()
            parsed = _parse_sse if self._kind == "sse" else _parse_ndjson
            with suppress(ConnectionError):
                yield from parsed(_split_lines(iter(partial(response.read1, 1 << 20), b"")))
        finally:
            with suppress(OSError):
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET)
            response.close()
            connection.close()

    def _websocket(self) -> Iterator[Message]:
        address = f"ws://127.0.0.1:{self._port}{PREFIX}/events/stream"
        # A reader that stalls would not see the replies to its own pings.
        with connect(
            address, max_size=None, max_queue=1, ping_interval=None, close_timeout=0.1
        ) as page:
            subscription = {"id": 1, "pattern": self._pattern, "after": self.position}
            page.send(json.dumps({"subscribe": subscription}))
            for text in page:
                yield _parse_message(json.loads(text))


def _split_lines(parts: Iterator[bytes]) -> Iterator[bytes]:
    """Yield whole lines. `readline` on a chunked response reads only a few bytes at a time."""
    rest: list[bytes] = []
    for part in parts:
        first, *others = part.split(b"\n")
        rest.append(first)
        for line in others:
            yield b"".join(rest)
            rest = [line]


def _parse_sse(lines: Iterator[bytes]) -> Iterator[Message]:
    """Parse server-sent events, each of which ends with an empty line."""
    fields: dict[bytes, bytes] = {}
    for line in lines:
        if line:
            name, _, value = line.partition(b": ")
            fields |= {name: value} if name else {}  # a comment has no name
            continue
        if not fields:
            continue
        position, data = fields.get(b"id"), fields.get(b"data")
        yield (
            None if position is None else int(position),
            None if data is None else json.loads(data),
        )
        fields = {}


def _parse_ndjson(lines: Iterator[bytes]) -> Iterator[Message]:
    return (_parse_message(json.loads(line)) for line in lines)


def _parse_message(message: dict[str, Any]) -> Message:
    content = message.get("event", message.get("error"))
    return message.get("bookmark", (content or {}).get("revision")), content
