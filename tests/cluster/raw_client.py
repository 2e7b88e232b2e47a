"""A minimal client that follows only docs/reference/protocol.md."""

from typing import Any

import msgpack
import trio

from tests.harness.waiting import TIMEOUT_S
from tremula.net.dialer import Session


class RawClient:
    """One connection that sends exactly what a test says and returns exactly what arrives."""

    def __init__(self, session: Session) -> None:
        self.session = session
        self._unpacker = msgpack.Unpacker()

    async def greet(self) -> list[Any]:
        """Exchange greetings and return the node's greeting."""
        self.send(["tremula", [1], {"client": "raw"}])
        return list(await self.receive())

    def send(self, *messages: Any) -> None:
        """Send messages in one write."""
        self.session.send_nowait(b"".join(msgpack.packb(message) for message in messages))

    async def receive(self) -> Any:
        """Return the next message, or None if the node has closed the connection."""
        with trio.fail_after(TIMEOUT_S):
            while True:
                for message in self._unpacker:
                    return message
                chunk = await self.session.receive()
                if not chunk:
                    return None
                self._unpacker.feed(chunk)

    async def request(self, request_id: int, name: str, *args: Any, meta: Any = None) -> list[Any]:
        """Send one request and return its [status, value]; nothing else may arrive before it."""
        self.send([request_id, name, list(args), meta])
        response_id, status, value = await self.receive()
        assert response_id == request_id
        return [status, value]
