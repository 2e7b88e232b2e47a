"""A node's pages /metrics, /livez and /readyz, for probes and for Prometheus.

The listener (cluster.core.net) limits the number of connections. With TLS, probes need no client
certificate, because those of Kubernetes have none. The metrics require one, like the other ports.
"""

from collections.abc import Callable
from functools import partial
from http import HTTPStatus
from typing import Final

from cluster.core.metrics.registry import NodeMetrics
from tremula.net.dialer import Session
from tremula.net.http import METRICS, Response, exchange, probe_response
from tremula.net.tls import Subject

REQUEST_TIMEOUT_S: Final = 5.0  # Prometheus gives up after 10 s, a Kubernetes probe after 1 s

Refusal = Callable[[Subject | None], str | None]


class HttpPages:
    """The pages of one node; `serve` is the handler to give to `Network.serve`."""

    def __init__(
        self, metrics: NodeMetrics, *, ready: Callable[[], str | None], refusal: Refusal | None
    ) -> None:
        """`ready` returns why the node is not, and with TLS `refusal` why a certificate fails."""
        self._metrics = metrics
        self._ready = ready
        self._refusal = refusal

    async def serve(self, session: Session) -> None:
        """Read one request and send the response."""

        async def send(data: bytes) -> None:
            session.send_nowait(data)
            await session.drain()

        pages = partial(self._respond, session)
        if reason := await exchange(session.receive, send, pages, REQUEST_TIMEOUT_S):
            self._metrics.refused_connections.labels("http", reason).inc()

    async def _respond(self, session: Session, method: str, path: str) -> Response:
        if method not in ("GET", "HEAD"):
            return Response(HTTPStatus.METHOD_NOT_ALLOWED, b"GET and HEAD only\n")
        if path in ("/livez", "/readyz"):
            return probe_response(self._ready() if path == "/readyz" else None)
        if path != "/metrics":
            return Response(HTTPStatus.NOT_FOUND, b"there are /metrics, /livez, /readyz\n")
        subject = session.peer.subject
        if self._refusal and (subject is None or self._refusal(subject)):
            reason = self._refusal(subject) or "the metrics require a client certificate"
            return Response(HTTPStatus.FORBIDDEN, f"{reason}\n".encode())
        return Response(HTTPStatus.OK, await self._metrics.render(), METRICS)
