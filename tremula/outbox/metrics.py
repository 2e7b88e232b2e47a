"""The Prometheus metrics of a relay. It serves them itself, also while the cluster is down."""

import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from tremula.net.address import parse_address
from tremula.outbox.drivers import TIMEOUT_S
from tremula.outbox.errors import OutboxError
from tremula.outbox.table import Status


def format_metrics(status: Status, is_active: bool, delivered: int) -> str:
    metrics = (
        ("backlog_rows", "gauge", status.backlog, "Rows that wait for delivery."),
        ("oldest_age_seconds", "gauge", status.oldest_age_ms / 1000, "Age of the oldest of them."),
        ("refused_rows", "gauge", status.refused, "Rows that were set aside."),
        ("active", "gauge", int(is_active), "Whether this relay is the active one."),
        ("delivered_total", "counter", delivered, "Rows that this relay has delivered."),
    )
    return "".join(
        f"# HELP tremula_outbox_{name} {text}\n# TYPE tremula_outbox_{name} {kind}\n"
        f"tremula_outbox_{name} {value}\n"
        for name, kind, value, text in metrics
    )


@contextmanager
def serve_metrics(address: str, collect: Callable[[], str]) -> Iterator[None]:
    """Serve the result of `collect` over HTTP. Raises OutboxError for an unusable address."""
    collecting = threading.Lock()  # scrapes must not use up the database's connections

    class Handler(BaseHTTPRequestHandler):
        timeout = TIMEOUT_S

        def do_GET(self) -> None:
            try:
                with collecting:
                    body = collect().encode()
            except OutboxError:
                return self.send_error(503, "The database is unavailable; see the relay's log")
            self.send_response(200)
            self.send_header("Content-Type", "text/plain; version=0.0.4")
            self.end_headers()
            self.wfile.write(body)

        def log_message(self, *_: object) -> None:
            pass

    class Server(ThreadingHTTPServer):
        address_family = socket.AF_INET6 if address.startswith("[") else socket.AF_INET

    try:
        server = Server(parse_address(address), Handler)
    except (OSError, ValueError) as error:
        raise OutboxError(f"cannot serve metrics at {address}: {error}") from None
    with server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield
        finally:
            server.shutdown()
