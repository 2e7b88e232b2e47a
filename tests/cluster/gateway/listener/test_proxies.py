"""Test the proxy configurations in docs/guides/gateway.md with real nginx and Caddy."""

import json
import os
import re
import shutil
import socket
import ssl
import subprocess
from collections.abc import Iterator
from contextlib import closing, contextmanager
from datetime import UTC, datetime
from grp import getgrgid
from http.client import HTTPSConnection
from pathlib import Path
from pwd import getpwuid

import pytest
from websockets.sync.client import connect

from cluster.core.security.certs import create_ca, issue
from cluster.gateway.requests.route_call import PREFIX, STREAM_PATH
from tests.cluster.gateway.ui.browser import find_browser, running_browser
from tests.harness.cli_node import run, running_node
from tests.harness.gateways import TIMEOUT_S, gateway_process
from tests.harness.paths import ROOT
from tests.harness.ports import free_port_numbers, is_listening
from tests.harness.waiting import until_sync
from tremula.limits.keys import VALUE_BYTES_MAX
from tremula.net.identity import HolderKind

NAME = "tremula.example.com"
PAGE = (ROOT / "docs/guides/gateway.md").read_text()
AROUND = {
    "nginx": """
user {user}; daemon off; pid {at}/pid; error_log stderr;
events {{}}
http {{ access_log off; client_body_temp_path {at}/body; proxy_temp_path {at}/proxy;
fastcgi_temp_path {at}/f; uwsgi_temp_path {at}/u; scgi_temp_path {at}/s;
{text} }}""",
    "caddy": "{{\nadmin off\nauto_https disable_redirects\nskip_install_trust\n}}\n{text}",
}
REPLACED_FOR_PREFIX = {"nginx": r"location .*\n.*proxy_pass .*", "caddy": r"reverse_proxy .*"}
MIB = 1024 * 1024


def program_of(name: str) -> str | None:
    """Find a program in its environment variable, the PATH or /usr/sbin."""
    return os.environ.get(f"TREMULA_{name.upper()}") or shutil.which(
        name, path=f"{os.environ.get('PATH', '')}:/usr/sbin"
    )


@contextmanager
def running_proxy(name: str, program: str, at: Path, gateway: int, prefix: str) -> Iterator[int]:
    """Run a proxy with the documented configuration, changing only ports and directories."""
    (port,) = free_port_numbers(1)
    text, prefixed = re.findall(rf"```{name}\n(.*?)```", PAGE, re.DOTALL)
    if prefix:
        text = re.sub(REPLACED_FOR_PREFIX[name], lambda _: prefixed, text)
    for old, new in (
        ("/etc/tremula", str(at)), ("127.0.0.1:7473", f"127.0.0.1:{gateway}"),
        ("listen 443", f"listen 127.0.0.1:{port}"), (f"{NAME} {{", f"{NAME}:{port} {{"),
    ):  # fmt: skip
        text = text.replace(old, new)
    file = at / f"{name}.conf"
    user = f"{getpwuid(os.getuid()).pw_name} {getgrgid(os.getgid()).gr_name}"
    file.write_text(AROUND[name].format(at=at, text=text, user=user))
    command = {
        "nginx": [program, "-p", at, "-c", file],
        "caddy": [program, "run", "--adapter", "caddyfile", "--config", file],
    }[name]
    environment = {**os.environ, "HOME": str(at), "XDG_DATA_HOME": str(at)}
    errors = at / f"{name}.log"
    with (
        errors.open("wb") as log,
        subprocess.Popen(command, env=environment, stdout=log, stderr=log) as process,
    ):
        try:
            until_sync(lambda: is_listening(port) or process.poll() is not None, errors.read_text)
            assert process.poll() is None, errors.read_text()
            yield port
        finally:
            process.terminate()


class ProxyClient:
    """Sends requests through a proxy, using its host name."""

    def __init__(self, port: int, authority: Path, token: str, prefix: str) -> None:
        self.port = port
        self.prefix = prefix
        self.token = token
        self.context = ssl.create_default_context(cafile=authority)
        self.context.verify_flags &= ~ssl.VERIFY_X509_STRICT
        self.headers = {"Host": f"{NAME}:{port}", "Authorization": f"Bearer {token}"}

    def open(self, method: str, path: str, body: bytes | None = None) -> HTTPSConnection:
        """Send one request and return the open connection."""
        connection = HTTPSConnection(NAME, self.port, timeout=TIMEOUT_S, context=self.context)
        plain = socket.create_connection(("127.0.0.1", self.port))
        connection.sock = self.context.wrap_socket(plain, server_hostname=NAME)
        connection.request(method, self.prefix + PREFIX + path, body, self.headers)
        return connection

    def request(self, method: str, path: str, body: bytes | None = None) -> tuple[int, bytes]:
        """Send one request and return the response's status and body."""
        connection = self.open(method, path, body)
        response = connection.getresponse()
        result = response.status, response.read()
        connection.close()
        return result


@contextmanager
def proxied_gateway(name: str, prefix: str, folder: Path) -> Iterator[ProxyClient]:
    """Run a node, a gateway and a proxy, and yield a client with an admin token."""
    if (program := program_of(name)) is None:
        pytest.skip(f"{name} is not installed: install it, or set TREMULA_{name.upper()}")
    now = datetime.now(UTC)
    create_ca(folder, "test", now)
    issue(folder, "web", kind=HolderKind.NODE, hosts=(NAME,), days=1, now=now)
    (port,) = free_port_numbers(1)
    options = ("--host", NAME, "--trusted-proxy", "127.0.0.1")
    with running_node(folder) as endpoint:
        created = run("token", "create", "me", "--role", "admin", "--json", "--endpoints", endpoint)
        with (
            gateway_process(endpoint, f"127.0.0.1:{port}", *options),
            running_proxy(name, program, folder, port, prefix) as proxy,
        ):
            yield ProxyClient(proxy, folder / "ca.crt", created.json["token"], prefix)


@pytest.mark.slow
@pytest.mark.parametrize("prefix", ["", "/tremula"])
@pytest.mark.parametrize("name", AROUND)
def test_a_proxy_is_transparent(name: str, prefix: str, tmp_path: Path) -> None:
    """Keys, tokens, large bodies, streams and WebSockets pass through unchanged and unbuffered."""
    with proxied_gateway(name, prefix, tmp_path) as through:
        check_requests_are_unchanged(through)
        check_streams_are_unbuffered(through)
        check_urls_have_the_prefix(through)


@pytest.mark.slow
@pytest.mark.costly
@pytest.mark.parametrize("name", AROUND)
def test_the_dashboard_stays_under_its_prefix(name: str, tmp_path: Path) -> None:
    """So do its redirects, its WebSocket, its links, the manual and the API reference."""
    if (program := find_browser()) is None:
        pytest.skip("no browser found: install Debian's chromium, or set TREMULA_BROWSER")
    flags = (f"--host-resolver-rules=MAP {NAME} 127.0.0.1", "--ignore-certificate-errors")
    with (
        proxied_gateway(name, "/tremula", tmp_path) as through,
        running_browser(program, tmp_path / "profile", *flags) as page,
    ):
        root = f"{NAME}:{through.port}/tremula"
        page.open(f"https://{root}#/events?pattern=live")
        page.fill("Token", through.token)
        page.click("Sign in")
        stream = f"wss://{root}{STREAM_PATH}"
        page.wait_until(lambda: page.text() and stream in page.requested_urls)
        through.request("POST", "/topics/live", b"through the socket")
        page.wait_for("through the socket")
        assert page.evaluate("Object.keys(sessionStorage)") == ["tremula.token/tremula"]
        links = []
        for path, text in (
            ("/ui", "Write rate"), ("/ui/docs/guides/gateway.md", "under a path prefix"),
            (f"{PREFIX}/docs", "openapi.json"), ("/#/runs", "No runs."),
        ):  # fmt: skip
            page.open(f"https://{root}{path}")
            page.wait_for(text)
            links += page.evaluate("[...document.links].map((link) => link.href)")
        inside = re.compile(rf"(https|wss)://{re.escape(root)}(/|$)|data:")  # the browser's icons
        assert [url for url in page.requested_urls + links if not inside.match(url)] == []
        assert page.console_errors == []
        assert [each for each in page.failed_requests if "401" not in each] == []


def check_urls_have_the_prefix(through: ProxyClient) -> None:
    """Check the URLs in responses."""
    api = through.prefix + PREFIX
    assert json.loads(through.request("GET", "/openapi.json")[1])["servers"] == [{"url": api}]
    with closing(through.open("POST", "/leases", b'{"ttl": "10s"}')) as connection:
        assert connection.getresponse().headers["Location"].startswith(f"{api}/leases/")


def check_requests_are_unchanged(through: ProxyClient) -> None:
    """Check that keys are not normalised, and that only the gateway limits the body size."""
    value = b"x" * 100
    for path, key in (("a//b/../c", "a//b/../c"), ("a%2Fb%252F%3F", "a/b%2F?")):
        status, result = through.request("PUT", f"/kv/{path}", value)
        assert status == 200, result
        assert through.request("GET", f"/kv/{path}") == (200, value)
        listed = json.loads(through.request("GET", f"/kv?keys_only&prefix={path}")[1])["keys"]
        assert [each["key"] for each in listed] == [key]
    puts = [{"put": {"key": key, "value": "x" * MIB}} for key in ("one", "two")]
    assert through.request("POST", "/txn", json.dumps({"then": puts}).encode())[0] == 200
    status, result = through.request("PUT", "/kv/large", b"x" * (VALUE_BYTES_MAX + 1))
    assert (status, json.loads(result)["code"]) == (413, "limit_exceeded")
    assert b'"token:me"' in through.request("GET", "/whoami")[1]


def check_streams_are_unbuffered(through: ProxyClient) -> None:
    """Check that short events and WebSocket messages are not buffered."""
    connection = through.open("GET", "/events/stream?pattern=live")
    stream = connection.getresponse()
    address = f"wss://{NAME}:{through.port}{through.prefix}{PREFIX}/events/stream"
    plain = socket.create_connection(("127.0.0.1", through.port))
    token = {"Authorization": through.headers["Authorization"]}
    # This client reads and writes in two threads, which can race with the tickets of TLS 1.3.
    through.context.maximum_version = ssl.TLSVersion.TLSv1_2
    with connect(address, sock=plain, ssl=through.context, additional_headers=token) as page:
        page.send('{"subscribe": {"id": 1, "pattern": "live"}}')
        assert "bookmark" in page.recv(TIMEOUT_S)
        assert through.request("POST", "/topics/live", b"now")[0] == 201
        assert '"live"' in page.recv(TIMEOUT_S)
    assert any(b'"live"' in line for line in iter(stream.readline, b""))
    connection.close()
