"""Serve the native protocol on loopback, so that the production clients reach a `FakeCluster`."""

import socket
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

from tremula import protocol
from tremula.errors import Malformed, TremulaError
from tremula.limits.keys import REQUEST_BYTES_MAX
from tremula.testing.fake_log import WriteCause
from tremula.testing.redirection import HOST

_WAITS: Final = ("call.wait", "reply.wait")  # meanwhile, hooks may use the same connection


class FakeServer:
    """Has a thread for each connection and for each of the `_WAITS`, until `close`."""

    def __init__(
        self, cluster_id: str, execute: Callable[[str, list[Any], WriteCause], object]
    ) -> None:
        self._info: dict[str, object] = {
            "node": "fake", "cluster_id": cluster_id, "request_bytes_max": REQUEST_BYTES_MAX,
            "checks_starts": True,  # or the client takes it for an outdated node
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
        sending = threading.Lock()
        waits: list[threading.Thread] = []

        def respond(message: Any) -> None:
            response = self._respond(message)
            with sending, suppress(OSError):
                connection.sendall(response)

        is_greeted = False
        with connection, suppress(OSError, protocol.ProtocolViolation):
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, True)
            while chunk := connection.recv(protocol.CHUNK_BYTES_MAX):
                reader.feed(chunk)
                for message in reader.take(len(chunk)):
                    if not is_greeted:
                        connection.sendall(self._greet(message))
                        is_greeted = True
                    elif message[1] in _WAITS:
                        waits.append(_start_thread(respond, message))
                    else:
                        respond(message)
        for thread in waits:
            thread.join()

    def _greet(self, message: Any) -> bytes:
        return protocol.server_greeting(protocol.choose_version(message), self._info)

    def _respond(self, message: Any) -> bytes:
        request_id, name, args, *rest = message
        try:
            trace = (
                WriteCause(*rest[0][3:]) if any(rest) else WriteCause()
            )  # after the session and timeout
            response = [protocol.OK, self._execute(name, args, trace)]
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
