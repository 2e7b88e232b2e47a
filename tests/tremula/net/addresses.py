"""Resolve names to chosen loopback addresses, whose servers may not respond."""

import socket
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

import trio
import trio.testing
from trio.abc import HostnameResolver

GOOD, OTHER = "127.0.0.1", "127.0.0.2"


class FakeResolver(HostnameResolver):
    """Resolves every name to these addresses."""

    def __init__(self, *addresses: tuple[str, int]) -> None:
        self.addresses = addresses

    async def getaddrinfo(
        self, host: Any, port: Any, family: int = 0, type: int = 0, proto: int = 0, flags: int = 0
    ) -> list[Any]:
        return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", address) for address in self.addresses]

    async def getnameinfo(self, sockaddr: Any, flags: int) -> tuple[str, str]:
        raise NotImplementedError


@contextmanager
def resolving(*addresses: tuple[str, int]) -> Iterator[None]:
    before = trio.socket.set_custom_hostname_resolver(FakeResolver(*addresses))
    try:
        yield
    finally:
        trio.socket.set_custom_hostname_resolver(before)


def listening(stack: ExitStack, host: str, backlog: int = 10) -> socket.socket:
    server = stack.enter_context(socket.socket())
    server.bind((host, 0))
    server.listen(backlog)
    return server


def unresponsive_server(stack: ExitStack) -> socket.socket:
    """Return a server whose backlog is full, so that it ignores new connections."""
    server = listening(stack, OTHER, backlog=0)
    for _ in range(2):
        waiting = stack.enter_context(socket.socket())
        waiting.setblocking(False)
        waiting.connect_ex(server.getsockname())
    return server
