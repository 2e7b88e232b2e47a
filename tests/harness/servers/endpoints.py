"""Thousands of webhook endpoints in one process, each with a loopback address of its own."""

import socket
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from functools import partial
from ipaddress import IPv4Address
from typing import Final

import trio

from cluster.bench.receiver import RequestHandler, serve_connection
from cluster.core.net.descriptors import raise_limit
from cluster.core.net.network import LISTEN_BACKLOG

SETTINGS: Final = '[hooks.webhooks]\nopen_networks = ["127.0.0.0/8"]\n'
_FIRST_ADDRESS: Final = IPv4Address("127.1.0.1")
_CONCURRENT_ACTIONS: Final = 64


def loopback_socket() -> socket.socket:
    """Return a socket that is bound to a free port on all loopback addresses, and no others."""
    bound = socket.socket()
    bound.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, b"lo")
    bound.bind(("", 0))
    return bound


def url_of(port: int, number: int) -> str:
    """Return the URL of an endpoint. No two share a connection."""
    return f"http://{_FIRST_ADDRESS + number}:{port}/{number}"


def number_of(head: bytes) -> int:
    """Return the number of the endpoint that a request is for."""
    return int(head.split(b" ", 2)[1][1:])


async def serve_endpoints(
    handle: RequestHandler, task_status: trio.TaskStatus[int] = trio.TASK_STATUS_IGNORED
) -> None:
    """Serve all endpoints until cancelled. Report their port through `task_status`."""
    with suppress(OSError, ValueError):
        raise_limit()
    with trio.socket.from_stdlib_socket(loopback_socket()) as listening:
        listening.listen(LISTEN_BACKLOG)
        task_status.started(listening.getsockname()[1])
        listeners = [trio.SocketListener(listening)]
        await trio.serve_listeners(partial(serve_connection, handle), listeners)


async def for_each(numbers: Iterable[int], action: Callable[[int], Awaitable[object]]) -> None:
    """Run an action for each number, a few at a time."""
    remaining = iter(numbers)

    async def work() -> None:
        for number in remaining:
            await action(number)

    async with trio.open_nursery() as nursery:
        for _ in range(_CONCURRENT_ACTIONS):
            nursery.start_soon(work)
