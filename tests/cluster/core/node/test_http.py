"""Tests for a node's three HTTP pages, over real loopback connections."""

import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
import trio

from cluster.core.metrics.registry import NodeMetrics
from cluster.core.net.network import TcpNetwork
from cluster.core.node.http import HttpPages
from tests.cluster.certificates import CertificateAuthority
from tremula.net.http import REQUEST_BYTES_MAX
from tremula.net.tls import server_context


class Server:
    """Serves a node's pages on a separate port. /readyz reports `problem`."""

    def __init__(self, port: int, metrics: NodeMetrics) -> None:
        self.port = port
        self.metrics = metrics
        self.problem: str | None = None

    async def request(
        self, request: bytes, tls: ssl.SSLContext | None = None
    ) -> tuple[str, str, str]:
        """Send `request` and return the status, headers and body of the response."""
        stream: trio.abc.Stream = await trio.open_tcp_stream("127.0.0.1", self.port)
        if tls is not None:
            stream = trio.SSLStream(stream, tls, server_hostname="127.0.0.1", https_compatible=True)
        async with stream:
            await stream.send_all(request)
            response = b"".join([chunk async for chunk in stream]).decode()
        head, _, body = response.partition("\r\n\r\n")
        status, _, headers = head.partition("\r\n")
        return status.removeprefix("HTTP/1.1 "), headers, body

    def rejected_count(self, reason: str) -> float:
        """Return the number of connections that were rejected for `reason`."""
        sample = self.metrics.registry.get_sample_value
        return sample("tremula_strangers_total", {"port": "http", "reason": reason}) or 0.0


@asynccontextmanager
async def _serving(tls: ssl.SSLContext | None = None) -> AsyncIterator[Server]:
    async with trio.open_nursery() as nursery:
        metrics = NodeMetrics()
        server = Server(0, metrics)
        refusal = None if tls is None else lambda subject: None
        pages = HttpPages(metrics, ready=lambda: server.problem, refusal=refusal)
        network = TcpNetwork(nursery)
        listener = await network.serve("127.0.0.1", 0, tls, pages.serve, nursery)
        server.port = listener.port
        yield server
        listener.close()
        nursery.cancel_scope.cancel()


def _get(path: str) -> bytes:
    return f"GET {path} HTTP/1.1\r\nHost: x\r\n\r\n".encode()


async def test_metrics_are_served_in_prometheus_format() -> None:
    """A scrape gets the node's registry, with the content type that Prometheus knows."""
    async with _serving() as server:
        status, headers, body = await server.request(_get("/metrics?x=1"))
    assert status == "200 OK"
    assert "Content-Type: text/plain; version=0.0.4" in headers
    assert "# TYPE tremula_raft_fsync_seconds histogram" in body
    assert f"Content-Length: {len(body)}" in headers


async def test_readiness_says_why_not() -> None:
    """/readyz is 503 with the reason until the node can serve. /livez is unaffected."""
    async with _serving() as server:
        server.problem = "no leader is known"
        assert (await server.request(_get("/readyz")))[::2] == (
            "503 Service Unavailable",
            "no leader is known\n",
        )
        assert (await server.request(_get("/livez")))[::2] == ("200 OK", "ok\n")
        server.problem = None
        assert (await server.request(_get("/readyz")))[::2] == ("200 OK", "ok\n")


async def test_a_probe_needs_no_certificate_and_the_metrics_do(tmp_path: Path) -> None:
    """With TLS, Kubernetes probes need no client certificate, but /metrics requires one."""
    authority = CertificateAuthority(tmp_path, "authority")
    pem = authority.issue("node")
    async with _serving(server_context(authority.path, pem, pem, for_probes=True)) as server:
        statuses = [
            (await server.request(_get(page), authority.client_context(name)))[0]
            for page in ("/livez", "/readyz", "/metrics")
            for name in (None, "prometheus")
        ]
    assert statuses == ["200 OK"] * 4 + ["403 Forbidden", "200 OK"]


async def test_head_has_no_body() -> None:
    """HEAD returns the same headers as GET, without the body."""
    async with _serving() as server:
        status, headers, body = await server.request(b"HEAD /livez HTTP/1.1\r\n\r\n")
    assert (status, body) == ("200 OK", "")
    assert "Content-Length: 3" in headers


@pytest.mark.parametrize(
    ("request_line", "status"),
    [("POST /metrics", "405 Method Not Allowed"), ("GET /secret", "404 Not Found")],
)
async def test_other_methods_and_pages_are_refused(request_line: str, status: str) -> None:
    """Only the three pages exist, and they are read-only."""
    async with _serving() as server:
        assert (await server.request(f"{request_line} HTTP/1.1\r\n\r\n".encode()))[0] == status


@pytest.mark.parametrize(
    "request_bytes",
    [
        b"hello\r\n\r\n",
        b"GET http://x/ HTTP/1.1\r\n\r\n",
        b"GET / HTTP/2\r\n\r\n",
        b"GET /" + b"x" * REQUEST_BYTES_MAX + b" HTTP/1.1\r\n\r\n",
    ],
    ids=["words", "proxy", "version", "long"],
)
async def test_malformed_requests_are_rejected_and_counted(request_bytes: bytes) -> None:
    """Anything but a short HTTP/1.1 request gets 400, and the connection is closed and counted."""
    async with _serving() as server:
        assert (await server.request(request_bytes))[0] == "400 Bad Request"
        assert server.rejected_count("malformed") == 1


async def test_silent_caller_is_cut_off(autojump_clock: trio.testing.MockClock) -> None:
    """A connection that sends nothing is closed after the timeout and counted as slow."""

    class Silent:
        """A session on which nothing ever arrives."""

        peer = None
        buffered_bytes = 0
        closed = False
        close_reason = None

        async def receive(self) -> bytes:
            await trio.sleep(3600)
            return b""

        def send_nowait(self, data: bytes) -> None:
            raise AssertionError("no request was sent")

        async def drain(self) -> None:
            await trio.lowlevel.checkpoint()

        def close(self, reason: str = "closed") -> None:
            pass

    metrics = NodeMetrics()
    pages = HttpPages(metrics, ready=lambda: None, refusal=None)
    await pages.serve(Silent())  # type: ignore[arg-type]
    labels = {"port": "http", "reason": "slow"}
    assert metrics.registry.get_sample_value("tremula_strangers_total", labels) == 1
