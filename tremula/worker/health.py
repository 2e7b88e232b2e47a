"""The worker's HTTP health check. The supervisor's own loop serves it, so a hang shows too."""

from collections.abc import Callable
from contextlib import suppress
from typing import Final

import trio

from tremula.runtime.loading.program import WorkerError

REQUEST_BYTES_MAX: Final = 8 * 1024
REQUEST_S_MAX: Final = 2.0
CONNECTIONS_MAX: Final = 64  # the supervisor needs its descriptors for processes


async def serve_health(
    address: tuple[str, int],
    find_problem: Callable[[], str | None],
    task_status: trio.TaskStatus[None],
) -> None:
    """Respond to /live with 200, and to any other path with 200, or with 503 and the problem."""
    connections = trio.Semaphore(CONNECTIONS_MAX)

    async def respond(stream: trio.SocketStream) -> None:
        if not connections.value:
            return
        with trio.move_on_after(REQUEST_S_MAX), suppress(trio.BrokenResourceError):
            async with connections:
                request = await _read_request(stream)
                problem = None if request.split()[1:2] == [b"/live"] else find_problem()
                status = "503 Service Unavailable" if problem else "200 OK"
                response = (
                    f"HTTP/1.0 {status}\r\nContent-Type: text/plain\r\n\r\n{problem or 'ok'}\n"
                )
                await stream.send_all(response.encode())

    host, port = address
    try:
        listeners = await trio.open_tcp_listeners(port, host=host)
    except OSError as error:
        raise WorkerError(f"cannot serve the health check at {host}:{port}: {error}") from None
    task_status.started()
    await trio.serve_listeners(respond, listeners)


async def _read_request(stream: trio.SocketStream) -> bytes:
    request = b""
    async for data in stream:
        request += data
        if b"\r\n\r\n" in request or len(request) > REQUEST_BYTES_MAX:
            break
    return request
