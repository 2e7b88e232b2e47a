"""Make the OTLP/HTTP exporter connect with staggered attempts.

Its HTTP library, urllib3, spends the whole timeout on the first address of a collector or proxy.
The exporter has no option for that, so `install` wraps the function that opens urllib3's sockets.
Handlers share the process, and their own requests are passed through.
"""

import math
import socket
from contextvars import ContextVar
from typing import Any, Final

import trio

from tremula.net import connecting

is_exporting: Final = ContextVar("is_exporting", default=False)


def install() -> None:
    """Stagger the connections that are opened while `is_exporting` is set."""
    from urllib3.util import connection  # only the HTTP exporter depends on it

    sequential = connection.create_connection

    def create_connection(address: tuple[str, int], *args: Any, **options: Any) -> socket.socket:
        # A handler that calls `force_flush` exports in its own thread, where trio may be running.
        if not is_exporting.get() or trio.lowlevel.in_trio_run():
            return sequential(address, *args, **options)
        return trio.run(lambda: _connect(address, *args, **options))

    connection.create_connection = create_connection


async def _connect(
    address: tuple[str, int], timeout: float | None, socket_options: Any = None, **_: object
) -> socket.socket:
    host, port = address
    with trio.move_on_after(timeout or math.inf):
        sock = await connecting.connect(await connecting.resolve(host.strip("[]"), port))
        sock.settimeout(timeout)
        for option in socket_options or ():
            sock.setsockopt(*option)
        return sock
    raise TimeoutError("timed out")
