"""Serve a few pages over HTTP/1.1: the probes and metrics of nodes, workers and relays.

This is not a general web server: it supports requests without a body, one per connection.
"""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from http import HTTPStatus
from typing import Final, Literal, NamedTuple

from tremula.lazy_imports import trio

REQUEST_BYTES_MAX: Final = 8_192  # nginx and Apache take 8 KiB of request line and headers
CONNECTIONS_MAX: Final = 64  # in `serve`; a worker needs its descriptors for processes
METRICS: Final = "text/plain; version=0.0.4; charset=utf-8"


class Response(NamedTuple):
    status: HTTPStatus
    body: bytes
    content_type: str = "text/plain; charset=utf-8"


type Pages = Callable[[str, str], Awaitable[Response]]  # from a method and a path


def probe_response(problem: str | None) -> Response:
    """Return 200, or 503 with the problem."""
    status = HTTPStatus.SERVICE_UNAVAILABLE if problem else HTTPStatus.OK
    return Response(status, f"{problem or 'ok'}\n".encode())


async def serve(listeners: list[trio.SocketListener], pages: Pages, timeout_s: float) -> None:
    """Serve without TLS until cancelled. A node calls `exchange` from its own listener instead."""
    connections = trio.Semaphore(CONNECTIONS_MAX)

    async def handle(stream: trio.SocketStream) -> None:
        if connections.value:
            async with connections:
                with suppress(trio.BrokenResourceError):
                    await exchange(stream.receive_some, stream.send_all, pages, timeout_s)

    await trio.serve_listeners(handle, listeners)


async def exchange(
    receive: Callable[[], Awaitable[bytes]],
    send: Callable[[bytes], Awaitable[None]],
    pages: Pages,
    timeout_s: float,
) -> Literal["slow", "malformed"] | None:
    """Read one request and send its response. Return what the client did wrong, if anything.

    `timeout_s` limits the whole wait for the client. The time that a page takes does not count.
    """
    with trio.move_on_after(timeout_s) as waiting:
        request = await _read_request(receive)
        if request is None:
            await send(_encode(Response(HTTPStatus.BAD_REQUEST, b"expected an HTTP/1.1 request\n")))
            return "malformed"
        method, path = request
        remaining_s = max(waiting.relative_deadline, 0)
        waiting.relative_deadline = float("inf")
        response = await pages(method, path)
        waiting.relative_deadline = remaining_s
        await send(_encode(response, with_body=method != "HEAD"))
        return None
    return "slow"


async def _read_request(receive: Callable[[], Awaitable[bytes]]) -> tuple[str, str] | None:
    """Return the method and the path, or None if the bytes are not an HTTP request."""
    received = b""
    while b"\r\n\r\n" not in received:
        chunk = await receive()
        received += chunk
        if not chunk or len(received) > REQUEST_BYTES_MAX:
            return None
    match received.partition(b"\r\n")[0].decode("ascii", "replace").split(" "):
        case [method, target, version] if version.startswith("HTTP/1.") and target[:1] == "/":
            return method, target.partition("?")[0]
    return None


def _encode(response: Response, *, with_body: bool = True) -> bytes:
    lines = [
        f"HTTP/1.1 {response.status.value} {response.status.phrase}",
        f"Content-Type: {response.content_type}",
        f"Content-Length: {len(response.body)}",
        "Cache-Control: no-store",
        "Connection: close",
    ]
    if response.status == HTTPStatus.METHOD_NOT_ALLOWED:
        lines.append("Allow: GET, HEAD")
    head = "\r\n".join(lines).encode() + b"\r\n\r\n"
    return head + response.body if with_body else head
