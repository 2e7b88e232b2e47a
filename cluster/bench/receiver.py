"""A minimal local webhook receiver, so that the benchmark measures delivery and not the
receiver."""

from collections.abc import Callable
from functools import partial
from typing import Final

import trio

PORT: Final = 7479
"""The port that configs/bench-hooks.toml sends to."""
_READ_BYTES: Final = 64 * 1024
_LENGTH: Final = b"content-length:"
_END: Final = b"\r\n\r\n"

RequestHandler = Callable[[bytes, bytes], int]
"""Takes a request's header block and body, and returns the response status."""


async def receive(
    handle: RequestHandler,
    port: int = PORT,
    *,
    task_status: trio.TaskStatus[int] = trio.TASK_STATUS_IGNORED,
) -> None:
    """Serve until cancelled. Report the bound port through `task_status`."""
    listeners = await trio.open_tcp_listeners(port, host="127.0.0.1")
    task_status.started(listeners[0].socket.getsockname()[1])
    await trio.serve_listeners(partial(serve_connection, handle), listeners)


async def serve_connection(handle: RequestHandler, stream: trio.SocketStream) -> None:
    """Serve the requests of one connection in order. Hot path."""
    rest = b""
    try:
        while True:
            while (end := rest.find(_END)) < 0:
                if not (more := await stream.receive_some(_READ_BYTES)):
                    return
                rest += more
            head = rest[:end].lower()
            size = int(head.partition(_LENGTH)[2].partition(b"\r\n")[0])
            body = rest[end + len(_END) :]
            while len(body) < size:
                if not (more := await stream.receive_some(_READ_BYTES)):
                    return
                body += more
            status = handle(head, body[:size])
            rest = body[size:]
            await stream.send_all(b"HTTP/1.1 %d -\r\nContent-Length: 0\r\n\r\n" % status)
    except trio.BrokenResourceError, trio.ClosedResourceError:
        pass
