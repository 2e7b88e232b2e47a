"""Tests for the gateway's listener, TLS, host names, CORS and per-caller limits."""

import json
import socket
import ssl
from collections.abc import Iterator
from contextlib import ExitStack
from datetime import UTC, datetime
from http.client import HTTPConnection, HTTPResponse, HTTPSConnection
from pathlib import Path
from typing import Any, cast

import pytest
from websockets.exceptions import ConnectionClosed
from websockets.sync.client import connect

from cluster.cli.console.outcome import Exit
from cluster.core.net.network import HANDSHAKE_TIMEOUT_S
from cluster.core.security.certs import create_ca, issue
from cluster.gateway.requests.route_call import PREFIX
from tests.harness.cli_node import run, running_node
from tests.harness.gateways import TIMEOUT_S, gateway_process
from tests.harness.ports import free_port_numbers
from tests.harness.waiting import until_sync
from tremula.net.identity import HolderKind
from tremula.net.tls import subject_of

SITE = "https://app.example"
LIMITS = {
    "address_connections_max": "12", "caller_requests_max": "2", "caller_streams_max": "2",
    "head_bytes_max": "2000", "head_max": "1s", "body_bytes_max": "1000", "body_max": "1s",
}  # fmt: skip


@pytest.fixture(scope="module")
def endpoint(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """Run the node behind `small`."""
    with running_node(tmp_path_factory.mktemp("node")) as address:
        yield address


@pytest.fixture(scope="module")
def small(endpoint: str) -> Iterator[int]:
    """Yield the port of a gateway with small limits and one allowed CORS origin."""
    (port,) = free_port_numbers(1)
    options = [word for name, value in LIMITS.items() for word in ("--limit", f"{name}={value}")]
    with gateway_process(endpoint, f"127.0.0.1:{port}", "--cors-origin", SITE, *options):
        yield port


def send_request(
    port: int, path: str, method: str = "GET", body: bytes | None = None, **headers: str
) -> HTTPResponse:
    """Send one request on a new connection and read the whole response."""
    connection = HTTPConnection("127.0.0.1", port, timeout=TIMEOUT_S)
    named = {name.replace("_", "-"): value for name, value in headers.items()}
    connection.request(method, path, body, named)
    response = connection.getresponse()
    response.read()
    connection.close()
    return response


@pytest.mark.parametrize(
    ("options", "word"),
    [
        (("--listen", "0.0.0.0:7473"), "plaintext"),
        (("--tls-certificate", "a.crt"), "belong together"),
        (("--cors-origin", "*"), "origin"),
        (("--cors-origin", "https://a.example/"), "origin"),
        (("--trusted-proxy", "nginx"), "10.0.0.0/8"),
        (("--host", "a b"), "host name"),
        (("--limit", "head_bytes=1"), "head_bytes_max"),
        (("--limit", "head_max=10"), "like 90s"),
        (("--limit", "connections_max=x"), "number"),
        (("--limit", "connections_max=1"), "address_connections_max <= connections_max"),
    ],
)
def test_invalid_options_are_refused_before_listening(options: tuple[str, ...], word: str) -> None:
    """The error says what is accepted."""
    ran = run("gateway", "--endpoints", "127.0.0.1:1", *options)
    assert (ran.code, word in " ".join(ran.err.split())) == (Exit.USAGE, True), ran.err


@pytest.mark.slow
def test_a_public_gateway_always_requires_a_token(endpoint: str) -> None:
    """Pages and probes need no token. Host names must be configured, but IP addresses need not."""
    (port,) = free_port_numbers(1)
    with gateway_process(endpoint, f"0.0.0.0:{port}", "--insecure", "--host", "api.example"):
        refused = send_request(port, f"{PREFIX}/kv/a")
        assert (refused.status, refused.headers["WWW-Authenticate"]) == (401, "Bearer")
        assert send_request(port, f"{PREFIX}/kv/a", "PUT", b"1").status == 401
        assert send_request(port, "/ui/", Host="API.example:80").status == 200
        assert send_request(port, "/ui/", Host="10.1.2.3:80").status == 200
        assert send_request(port, "/ui/", Host="evil.example").status == 421
        assert send_request(port, "/livez", Host="whatever").status == 200
        assert send_request(port, "/readyz", Host="whatever").status == 200


@pytest.mark.slow
def test_the_gateway_serves_tls_with_its_own_certificate(endpoint: str, tmp_path: Path) -> None:
    """Callers need no certificate, and one that never starts the handshake is disconnected."""
    now = datetime.now(UTC)
    create_ca(tmp_path, "test", now)
    issue(tmp_path, "web", kind=HolderKind.NODE, hosts=("localhost",), days=1, now=now)
    (port,) = free_port_numbers(1)
    files = ("--tls-certificate", str(tmp_path / "web.crt"), "--tls-key", str(tmp_path / "web.key"))
    with gateway_process(endpoint, f"0.0.0.0:{port}", *files):
        silent = socket.create_connection(("localhost", port), 2 * HANDSHAKE_TIMEOUT_S)
        context = ssl.create_default_context(cafile=tmp_path / "ca.crt")
        context.verify_flags &= ~ssl.VERIFY_X509_STRICT
        connection = HTTPSConnection("localhost", port, timeout=TIMEOUT_S, context=context)
        connection.request("GET", "/readyz")
        assert connection.getresponse().status == 200
        connection.close()
        with silent:
            assert silent.recv(1) == b""


@pytest.mark.slow
def test_a_renewed_certificate_is_reloaded(endpoint: str, tmp_path: Path) -> None:
    """New connections get the renewed certificate and old ones stay open.

    A half-replaced pair of files changes nothing.
    """
    now = datetime.now(UTC)
    create_ca(tmp_path, "test", now)
    for name in ("web", "next"):
        issue(tmp_path, name, kind=HolderKind.NODE, hosts=("localhost",), days=1, now=now)
    context = ssl.create_default_context(cafile=tmp_path / "ca.crt")
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    (port,) = free_port_numbers(1)

    def served_subject() -> str:
        with (
            socket.create_connection(("localhost", port), TIMEOUT_S) as raw,
            context.wrap_socket(raw, server_hostname="localhost") as session,
        ):
            return str(subject_of(cast("dict[str, Any]", session.getpeercert())))

    files = ("--tls-certificate", str(tmp_path / "web.crt"), "--tls-key", str(tmp_path / "web.key"))
    log = tmp_path / "log"
    with (
        log.open("wb") as stderr,
        gateway_process(endpoint, f"0.0.0.0:{port}", *files, stderr=stderr),
    ):
        first = served_subject()
        stays = HTTPSConnection("localhost", port, timeout=TIMEOUT_S, context=context)
        stays.request("GET", "/readyz")
        stays.getresponse().read()
        (tmp_path / "next.key").replace(tmp_path / "web.key")
        until_sync(lambda: "keeping the previous certificate" in log.read_text())
        assert served_subject() == first
        (tmp_path / "next.crt").replace(tmp_path / "web.crt")
        until_sync(lambda: served_subject() != first)
        assert "next" in served_subject()
        stays.request("GET", "/readyz")
        assert stays.getresponse().status == 200
        stays.close()


@pytest.mark.slow
def test_cors_allows_only_configured_origins(small: int) -> None:
    """An allowed origin passes the preflight and can read the ETag. Other origins are refused."""
    path = f"{PREFIX}/kv/cors"
    preflight = send_request(
        small, path, "OPTIONS", Origin=SITE, Access_Control_Request_Method="PUT"
    )
    assert (preflight.status, preflight.headers["Access-Control-Allow-Origin"]) == (204, SITE)
    assert "PUT" in preflight.headers["Access-Control-Allow-Methods"]
    written = send_request(small, path, "PUT", b"1", Origin=SITE, Sec_Fetch_Site="cross-site")
    assert (written.status, written.headers["Access-Control-Allow-Origin"]) == (200, SITE)
    assert "ETag" in written.headers["Access-Control-Expose-Headers"]
    other = send_request(small, path, "PUT", b"2", Origin="https://evil.example")
    assert (other.status, other.headers["Access-Control-Allow-Origin"]) == (403, None)
    assert (
        send_request(small, f"{PREFIX}/status", "OPTIONS").headers["Allow"] == "GET, HEAD, OPTIONS"
    )
    assert send_request(small, f"{PREFIX}/nosuch", "OPTIONS").status == 404


@pytest.mark.slow
@pytest.mark.parametrize("path", ["/events?wait=20&after=999999", "/events/stream"])
def test_concurrent_requests_are_limited_per_caller(small: int, path: str) -> None:
    """A caller over its limit gets 429 with Retry-After, and a finished request frees a slot."""
    with ExitStack() as stack:
        held = [HTTPConnection("127.0.0.1", small, timeout=TIMEOUT_S) for _ in range(2)]
        for each in held:
            stack.callback(each.close)
            each.request("GET", PREFIX + path)
        wait_for_status(small, PREFIX + path, 429)
        refused = send_request(small, PREFIX + path)
        assert (refused.status, refused.headers["Retry-After"]) == (429, "1")
        assert send_request(small, "/readyz").status == 200
    wait_for_status(small, f"{PREFIX}/status", 200)


def wait_for_status(port: int, path: str, status: int) -> None:
    """Poll with HEAD, to which a stream responds at once."""
    until_sync(lambda: send_request(port, path, "HEAD").status == status)


@pytest.mark.slow
def test_heads_and_bodies_are_bounded_in_size_and_time(small: int) -> None:
    """Each limit has its own status code."""
    path = f"{PREFIX}/kv/big"
    assert send_request(small, path, "PUT", b"x" * 1001).status == 413
    assert send_request(small, path, "GET", X_Long="x" * 2000).status == 431
    for sent, status in (
        (b"GET / HTTP/1.1\r\nX: " + b"x" * 300_000, b"431"),
        (b"GET / HTTP/1.1\r\nHost: localhost\r\n", b"408"),
        (
            b"PUT %b HTTP/1.1\r\nHost: localhost\r\nContent-Length: 9\r\n\r\n1" % path.encode(),
            b"408",
        ),
        (b"", b""),
    ):
        with socket.create_connection(("127.0.0.1", small), TIMEOUT_S) as raw:
            raw.sendall(sent)
            assert raw.recv(4096).partition(b" ")[2][:3] == status


def test_the_gateway_and_not_its_parser_checks_the_host(small: int) -> None:
    """So the routes that accept any host name also accept none."""
    with socket.create_connection(("127.0.0.1", small), TIMEOUT_S) as raw:
        raw.sendall(f"GET {PREFIX}/health HTTP/1.1\r\n\r\n".encode())
        assert raw.recv(4096).startswith(b"HTTP/1.1 421 ")


def test_connections_are_limited_per_address(small: int) -> None:
    """An excess connection gets 429. Closed connections, including WebSockets, free their slots."""
    address = f"ws://127.0.0.1:{small}{PREFIX}/events/stream"
    for _ in range(8):
        with connect(address):
            pass
    with ExitStack() as stack:
        for _ in range(12):
            stack.enter_context(socket.create_connection(("127.0.0.1", small), TIMEOUT_S))
        with socket.create_connection(("127.0.0.1", small), TIMEOUT_S) as raw:
            assert b"429" in raw.recv(4096)
    wait_for_status(small, f"{PREFIX}/status", 200)


@pytest.mark.slow
@pytest.mark.parametrize(("proxy", "statuses"), [("127.0.0.0/8", {401}), ("10.0.0.1", {401, 429})])
def test_only_configured_proxies_are_trusted(endpoint: str, proxy: str, statuses: set[int]) -> None:
    """Otherwise any caller could spoof its address with X-Forwarded-For."""
    (port,) = free_port_numbers(1)
    limit = ("--limit", "requests_per_s_max=2")
    with gateway_process(endpoint, f"127.0.0.1:{port}", "--trusted-proxy", proxy, *limit):
        responses = [
            send_request(port, f"{PREFIX}/status", X_Forwarded_For=f"10.9.9.{n}") for n in range(9)
        ]
        assert {each.status for each in responses} == statuses


@pytest.mark.slow
def test_stopping_closes_websockets_with_service_restart(endpoint: str) -> None:
    """Close code 1012 tells browsers to reconnect."""
    (port,) = free_port_numbers(1)
    with gateway_process(endpoint, f"127.0.0.1:{port}") as process:
        with connect(f"ws://127.0.0.1:{port}{PREFIX}/events/stream") as page:
            page.send(json.dumps({"subscribe": {"id": 1}}))
            assert json.loads(page.recv(TIMEOUT_S)) == {
                "id": 1,
                "bookmark": pytest.approx(0, abs=99),
            }
            process.terminate()
            with pytest.raises(ConnectionClosed) as closed:
                page.recv(TIMEOUT_S)
        assert closed.value.rcvd is not None
        assert closed.value.rcvd.code == 1012


@pytest.mark.slow
def test_a_request_that_outlasts_the_shutdown_has_an_unknown_outcome(endpoint: str) -> None:
    """It gets 504 as a problem, not the 500 that stands for a bug."""
    (port,) = free_port_numbers(1)
    with (
        gateway_process(endpoint, f"127.0.0.1:{port}") as process,
        socket.create_connection(("127.0.0.1", port), TIMEOUT_S) as caller,
    ):
        headers = "Host: 127.0.0.1\r\nContent-Length: 1\r\nExpect: 100-continue"
        caller.sendall(f"PUT {PREFIX}/kv/k HTTP/1.1\r\n{headers}\r\n\r\n".encode())
        assert caller.recv(1000).startswith(b"HTTP/1.1 100")
        process.terminate()
        assert caller.recv(1000).startswith(b"HTTP/1.1 504")
        process.wait(TIMEOUT_S)
