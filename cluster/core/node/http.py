"""Serve /metrics, /livez and /readyz over HTTP/1.1, for probes and for Prometheus.

This is not a general web server: it supports GET and HEAD without a body, and one request per
connection. The size of a request and the time for the exchange are limited here, and the number of
connections by the listener (cluster.core.net). With TLS, probes need no client certificate, because
those of Kubernetes have none. The metrics require one, like the other ports.
"""

from collections.abc import Callable
from typing import Final

import trio

from cluster.core.metrics.registry import NodeMetrics
from tremula.net.dialer import Session
from tremula.net.tls import Subject

REQUEST_BYTES_MAX: Final = 8_192  # nginx and Apache take 8 KiB of request line and headers
REQUEST_TIMEOUT_S: Final = 5.0  # Prometheus gives up after 10 s, a Kubernetes probe after 1 s
TEXT: Final = "text/plain; charset=utf-8"
METRICS: Final = "text/plain; version=0.0.4; charset=utf-8"

# A check returns None if all is well, or else a description of the problem.
Check = Callable[[], str | None]
Refusal = Callable[[Subject | None], str | None]


class HttpPages:
    """The pages of one node; `serve` is the handler to give to `Network.serve`."""

    def __init__(
        self, metrics: NodeMetrics, *, live: Check, ready: Check, refusal: Refusal | None = None
    ) -> None:
        """With TLS, `refusal` returns why a verified certificate is not accepted."""
        self._metrics = metrics
        self._refusal = refusal
        self._checks = {"/livez": live, "/readyz": ready}

    async def serve(self, session: Session) -> None:
        """Read one request and send the response."""
        reason: str | None = "slow"
        with trio.move_on_after(REQUEST_TIMEOUT_S):
            head = await _request_head(session)
            response = await self._respond(head, session.peer.subject)
            reason = None if head is not None else "malformed"
            session.send_nowait(response)
            await session.drain()
        if reason is not None:
            self._metrics.refused_connections.labels("http", reason).inc()

    async def _respond(self, head: tuple[str, str] | None, subject: Subject | None) -> bytes:
        if head is None:
            return _response("400 Bad Request", TEXT, b"this is not an HTTP/1.1 request\n")
        method, target = head
        path = target.partition("?")[0]
        if method not in ("GET", "HEAD"):
            return _response(
                "405 Method Not Allowed", TEXT, b"GET and HEAD only\n", "Allow: GET, HEAD"
            )
        if path == "/metrics" and self._refusal and (subject is None or self._refusal(subject)):
            reason = self._refusal(subject) or "the metrics require a client certificate"
            status, content_type, body = "403 Forbidden", TEXT, f"{reason}\n".encode()
        elif path == "/metrics":
            status, content_type, body = "200 OK", METRICS, await self._metrics.render()
        elif check := self._checks.get(path):
            problem = check()
            status = "503 Service Unavailable" if problem else "200 OK"
            content_type, body = TEXT, f"{problem or 'ok'}\n".encode()
        else:
            known = ", ".join(("/metrics", *self._checks))
            status, content_type = "404 Not Found", TEXT
            body = f"there are {known}\n".encode()
        return _response(status, content_type, body, with_body=method == "GET")


async def _request_head(session: Session) -> tuple[str, str] | None:
    """Return the method and the target, or None if the bytes are not an HTTP request."""
    received = b""
    while b"\r\n\r\n" not in received:
        chunk = await session.receive()
        received += chunk
        if not chunk or len(received) > REQUEST_BYTES_MAX:
            return None
    match received.partition(b"\r\n")[0].split(b" "):
        case [method, target, version] if version.startswith(b"HTTP/1.") and target[:1] == b"/":
            return method.decode("ascii", "replace"), target.decode("ascii", "replace")
    return None


def _response(
    status: str, content_type: str, body: bytes, *headers: str, with_body: bool = True
) -> bytes:
    lines = [
        f"HTTP/1.1 {status}",
        f"Content-Type: {content_type}",
        f"Content-Length: {len(body)}",
        "Cache-Control: no-store",
        "Connection: close",
        *headers,
    ]
    head = "\r\n".join(lines).encode() + b"\r\n\r\n"
    return head + body if with_body else head
