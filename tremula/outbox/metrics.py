"""The Prometheus metrics of a relay. It serves them itself, also while the cluster is down."""

import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from http import HTTPStatus

from tremula.lazy_imports import trio
from tremula.net import http
from tremula.net.address import parse_address
from tremula.outbox.drivers import TIMEOUT_S
from tremula.outbox.errors import OutboxError
from tremula.outbox.table import Status
from tremula.outbox.term import log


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
    is_v6 = address.startswith("[")
    family = socket.AF_INET6 if is_v6 else socket.AF_INET
    try:
        port = socket.create_server(parse_address(address), family=family, dualstack_ipv6=is_v6)
    except (OSError, ValueError) as error:
        raise OutboxError(f"cannot serve metrics at {address}: {error}") from None
    stop = threading.Event()
    thread = threading.Thread(target=trio.run, args=(_serve, port, collect, stop), daemon=True)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()


async def _serve(port: socket.socket, collect: Callable[[], str], stop: threading.Event) -> None:
    collecting = trio.CapacityLimiter(1)  # scrapes must not use up the database's connections

    async def respond(method: str, path: str) -> http.Response:
        try:
            text = await trio.to_thread.run_sync(
                collect, limiter=collecting, abandon_on_cancel=True
            )
        except Exception as error:  # one failed scrape must not end the server
            log.warning("cannot collect the metrics: %s", error)
            return http.probe_response("the database is unavailable; see the relay's log")
        return http.Response(HTTPStatus.OK, text.encode(), http.METRICS)

    listener = trio.SocketListener(trio.socket.from_stdlib_socket(port))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(http.serve, [listener], respond, TIMEOUT_S)
        await trio.to_thread.run_sync(stop.wait, abandon_on_cancel=True)
        nursery.cancel_scope.cancel()
