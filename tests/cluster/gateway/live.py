"""A live node with its gateway and an incoming webhook, and raw HTTP connections to it."""

import hmac
import socket
from collections.abc import Iterator
from contextlib import contextmanager
from hashlib import sha256
from http.client import parse_headers
from pathlib import Path
from typing import Final, NamedTuple

from cluster.core.node.node import Node
from cluster.gateway.requests.route_call import PREFIX
from tests.cluster.gateway.http_client import Api, HttpResponse
from tests.harness.cli_node import running_node
from tests.harness.gateways import TIMEOUT_S
from tests.harness.ports import free_port_numbers
from tests.harness.waiting import until_sync
from tremula import Client, open_client
from tremula.requests import REQUESTS, Kind

INCOMING: Final = "/hooks/in"
WEBSOCKET: Final = (
    "Connection: Upgrade", "Upgrade: websocket", "Sec-WebSocket-Version: 13",
    "Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==",
)  # fmt: skip
_SECRET: Final = b"s3cret"
_CONFIGURATION: Final = f"""
[gateway]
listen = "127.0.0.1:{{port}}"

[[webhooks.incoming]]
path = "{INCOMING}"
sender = "hmac"
secret_file = "secret"
topic = "incoming"

[[hooks.handlers]]
name = "triggered"
pattern = "large.trigger"
type = "shell"
command = ["true"]
"""
_BOOKKEEPING: Final = (
    "session.", "group.define", "group.join", "group.keepalive", "group.renew",
    "group.leave", "group.checkpoint",
    "reply.forget",
)  # fmt: skip
"""Operations that clients and handlers also send in the background."""


class LiveGateway(NamedTuple):
    """The gateway, a native client beside it, and the node."""

    api: Api
    client: Client
    node: Node

    def commits(self) -> dict[str, int]:
        """Count the operations that requests have committed, by name."""
        return {
            name: counts[0]
            for name, counts in dict(self.node.machine.operations).items()
            if counts[0] and _is_requested(name)
        }

    @contextmanager
    def unchanged(self) -> Iterator[None]:
        """Fail if a request inside the block commits anything."""
        before = self.commits()
        yield
        self.api("DELETE", "/kv/barrier", If_Match='"1"')  # follows whatever is still in flight
        assert self.commits() == before

    @contextmanager
    def connect(self) -> Iterator[RawConnection]:
        """Open a connection that sends bytes as they are."""
        with socket.create_connection(("127.0.0.1", self.api.port), TIMEOUT_S) as sock:
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, True)
            connection = RawConnection(sock)
            with connection.file:
                yield connection

    def exchange(self, request: bytes) -> HttpResponse:
        """Send one raw request on a new connection, and return the response."""
        with self.connect() as connection:
            connection.socket.sendall(request)
            return connection.read()


class RawConnection:
    """A socket, and the responses that arrive on it."""

    def __init__(self, sock: socket.socket) -> None:
        self.socket = sock
        self.file = sock.makefile("rb")

    def read(self) -> HttpResponse:
        """Read one response. The body of a stream is left unread."""
        line = self.file.readline()
        assert line, "the connection was closed without a response"
        headers = {name.lower(): value for name, value in parse_headers(self.file).items()}
        body = self.file.read(int(headers.get("content-length", 0)))
        return HttpResponse(int(line.split()[1]), headers, body)

    def read_all(self) -> list[int]:
        """Read until the gateway closes the connection, and return the statuses."""
        statuses = []
        while self.file.peek(1):
            statuses.append(self.read().status)
        return statuses


@contextmanager
def live_gateway(folder: Path, configuration: str = "") -> Iterator[LiveGateway]:
    """Run a cluster of one with a gateway."""
    (port,) = free_port_numbers(1)
    (folder / "secret").write_bytes(_SECRET)
    nodes: list[Node] = []
    with (
        running_node(folder, _CONFIGURATION.format(port=port) + configuration, nodes.append) as at,
        open_client(at) as client,
    ):
        until_sync(lambda: nodes[0].gateway.is_up)
        yield LiveGateway(Api(port), client, nodes[0])
        assert nodes[0].gateway.restarts == 0


def head(method: str, path: str, *headers: str) -> bytes:
    """Encode a request head. The path is below the API, unless it is the incoming webhook's."""
    target = path if path == INCOMING else PREFIX + path
    lines = [f"{method} {target} HTTP/1.1", "Host: localhost", *headers, "", ""]
    return "\r\n".join(lines).encode("latin-1")


def request(method: str, path: str, body: bytes, *headers: str) -> bytes:
    """Encode a request with Content-Length."""
    return head(method, path, f"Content-Length: {len(body)}", *headers) + body


def chunked(method: str, path: str, body: bytes, *headers: str, trailer: str = "") -> bytes:
    """Encode a request whose body is sent in two chunks."""
    chunks = b"".join(b"%x\r\n%b\r\n" % (len(part), part) for part in (body[:1], body[1:]) if part)
    end = f"0\r\n{trailer}\r\n\r\n" if trailer else "0\r\n\r\n"
    return head(method, path, "Transfer-Encoding: chunked", *headers) + chunks + end.encode()


def signature(body: bytes) -> str:
    """Return the header that signs a body for the incoming webhook."""
    return f"X-Signature-256: {hmac.digest(_SECRET, body, sha256).hex()}"


def _is_requested(name: str) -> bool:
    row = REQUESTS.get(name)
    is_timer = row is not None and row.kind is Kind.INTERNAL and not row.audited_as
    return not is_timer and not name.startswith(_BOOKKEEPING)
