"""Serve the native protocol on loopback, so that the production clients reach a `FakeCluster`."""

from __future__ import annotations

import socket
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from tremula import protocol
from tremula.errors import Malformed, TremulaError
from tremula.limits.keys import REQUEST_BYTES_MAX
from tremula.testing.redirection import HOST


class FakeServer:
    """Has a thread for each connection, until `close`."""

    def __init__(self, cluster_id: str, execute: Callable[[str, list[Any]], object]) -> None:
        self._info: dict[str, object] = {
            "node": "fake", "cluster_id": cluster_id, "request_bytes_max": REQUEST_BYTES_MAX,
        }  # fmt: skip
        self._execute = execute
        self._listener = socket.create_server((HOST, 0))
        self.port: int = self._listener.getsockname()[1]
        self._is_closing = False
        self._connections: dict[socket.socket, threading.Thread] = {}
        self._acceptor = _start_thread(self._accept)

    def close(self) -> None:
        self._is_closing = True
        socket.create_connection((HOST, self.port)).close()  # the portable way to end `accept`
        self._acceptor.join()
        self._listener.close()
        for connection, thread in self._connections.items():
            with suppress(OSError):  # the client has left
                connection.shutdown(socket.SHUT_RDWR)
            thread.join()

    def _accept(self) -> None:
        while not self._is_closing:
            connection, _ = self._listener.accept()
            self._connections[connection] = _start_thread(self._serve, connection)

    def _serve(self, connection: socket.socket) -> None:
        reader = protocol.Reader(REQUEST_BYTES_MAX)
        respond = self._greet
        with connection, suppress(OSError, protocol.ProtocolViolation):
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, True)
            while chunk := connection.recv(protocol.CHUNK_BYTES_MAX):
                reader.feed(chunk)
                for message in reader.take(len(chunk)):
                    connection.sendall(respond(message))
                    respond = self._respond

    def _greet(self, message: Any) -> bytes:
        return protocol.server_greeting(protocol.choose_version(message), self._info)

    def _respond(self, message: Any) -> bytes:
        request_id, name, args, *_ = message
        try:
            response = [protocol.OK, self._execute(name, args)]
        except TremulaError as error:
            response = [protocol.ERROR, error.to_wire()]
        except (AttributeError, LookupError, TypeError, ValueError) as error:
            response = [protocol.ERROR, Malformed(f"{name}: {error}").to_wire()]
        if request_id == protocol.NO_REQUEST:
            return b""
        return protocol.encode([request_id, *response])


def _start_thread(target: Callable[..., None], *args: object) -> threading.Thread:
    thread = threading.Thread(target=target, args=args, name="tremula-fake-cluster", daemon=True)
    thread.start()
    return thread
