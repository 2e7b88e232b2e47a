"""A webhook receiver on loopback with scripted responses."""

import ssl
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Final, NamedTuple

LOOPBACK: Final = ("127.0.0.0/8",)


class Received(NamedTuple):
    """One request."""

    path: str
    headers: dict[str, str]  # names are in lower case
    body: bytes


Responder = Callable[[BaseHTTPRequestHandler], None]


class Receiver:
    """The receiver's URL and the requests that it received."""

    def __init__(self, url: str) -> None:
        self.url = url
        self.received: list[Received] = []


def responding(status: int, body: bytes = b"", **headers: str) -> Responder:
    """Return a responder that always sends this response."""

    def respond(handler: BaseHTTPRequestHandler) -> None:
        handler.send_response(status)
        for name, value in headers.items():
            handler.send_header(name.replace("_", "-"), value)
        handler.send_header("Content-Length", str(len(body)))
        handler.end_headers()
        handler.wfile.write(body)

    return respond


@contextmanager
def running_receiver(*answers: Responder, tls: ssl.SSLContext | None = None) -> Iterator[Receiver]:
    """Run a receiver during the block. It uses each responder once and repeats the last one."""
    waiting = list(answers) or [responding(204)]

    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def do_POST(self) -> None:
            body = self.rfile.read(int(self.headers["Content-Length"]))
            headers = {name.lower(): value for name, value in self.headers.items()}
            receiver.received.append(Received(self.path, headers, body))
            (waiting.pop(0) if len(waiting) > 1 else waiting[0])(self)

        def log_message(self, format: str, *args: object) -> None:
            """Log nothing."""

    server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    server.daemon_threads = True
    if tls is not None:
        server.socket = tls.wrap_socket(server.socket, server_side=True)
    thread = threading.Thread(target=server.serve_forever, args=(0.05,))
    thread.start()
    scheme, host = ("http", "127.0.0.1") if tls is None else ("https", "localhost")
    receiver = Receiver(f"{scheme}://{host}:{server.server_port}/hook")
    try:
        yield receiver
    finally:
        server.shutdown()
        thread.join()
        server.server_close()
