"""Connect to whichever address of a host name responds first (Happy Eyeballs, RFC 8305).

Every outgoing connection is opened here. Attempts run concurrently with staggered starts, so an
address that drops packets hides no working one. The caller applies the overall timeout.
"""

from __future__ import annotations

import errno
import os
import socket
import sys
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from itertools import chain, cycle, zip_longest
from typing import Any, Final, NamedTuple

from tremula.lazy_imports import trio

ATTEMPT_EVERY_S: Final = 0.25
"""The connection attempt delay of RFC 8305, section 5."""
ATTEMPTS_OPEN_MAX: Final = 8
"""Sockets that one connection may use. A further attempt replaces the oldest."""


class Address(NamedTuple):
    """One result of `resolve`."""

    family: int
    sockaddr: Any  # (host, port), plus flow info and scope id for IPv6


async def _new_socket(family: int) -> socket.socket:
    return socket.socket(family)


async def open_stream(host: str, port: int) -> trio.SocketStream:
    """Connect to a host. Raises OSError."""
    sock = await connect(await resolve(host, port))
    return trio.SocketStream(trio.socket.from_stdlib_socket(sock))


async def connect(
    addresses: Sequence[Address],
    *,
    repeat: bool = False,
    new_socket: Callable[[int], Awaitable[socket.socket]] = _new_socket,
) -> socket.socket:
    """Return a non-blocking socket that is connected to one of exactly these addresses.

    Raise OSError once every attempt has failed. With `repeat`, addresses that do not respond get
    new attempts until cancelled. After an outage there is then no wait for the kernel, which
    retransmits a lost SYN only after one, two and four seconds.
    """
    problems: dict[Address, OSError] = {}
    connected: list[socket.socket] = []
    running: deque[trio.CancelScope] = deque()

    async def attempt(address: Address, failed: trio.Event) -> None:
        if len(running) == ATTEMPTS_OPEN_MAX:
            running.popleft().cancel()
        with trio.CancelScope() as scope:
            running.append(scope)
            try:
                connected.append(await _connect_one(await new_socket(address.family), address))
            except OSError as problem:
                problems[address] = problem
                failed.set()
                if scope in running:
                    running.remove(scope)
            else:
                nursery.cancel_scope.cancel()

    try:
        async with trio.open_nursery() as nursery:
            for address in cycle(addresses) if repeat else addresses:
                if address not in problems:
                    failed = trio.Event()
                    nursery.start_soon(attempt, address, failed)
                    with trio.move_on_after(ATTEMPT_EVERY_S):
                        await failed.wait()
                if len(problems) == len(addresses):
                    nursery.cancel_scope.cancel()
                    break
    except BaseException:  # cancelled just as an attempt succeeded
        for sock in connected:
            sock.close()
        raise
    if connected:
        for extra in connected[1:]:  # several attempts succeeded at once
            extra.close()
        return connected[0]
    raise _combine_errors([problems[address] for address in addresses if address in problems])


async def resolve(host: str, port: int) -> list[Address]:
    """Resolve `host` in the system's order, but interleave families, which tend to fail as a
    whole."""
    # For a str, Python loads its IDNA tables, which is 5 % of a short command's run time.
    name = host.encode() if host.isascii() else host
    found = await trio.socket.getaddrinfo(name, port, type=socket.SOCK_STREAM)
    families: dict[int, list[Address]] = {}
    for family, *_, sockaddr in found:
        families.setdefault(family, []).append(Address(family, sockaddr))
    interleaved = chain.from_iterable(zip_longest(*families.values()))
    return list(dict.fromkeys(address for address in interleaved if address is not None))


async def _connect_one(sock: socket.socket, address: Address) -> socket.socket:
    try:
        sock.setblocking(False)
        code = sock.connect_ex(address.sockaddr)
        if code in (errno.EINPROGRESS, errno.EWOULDBLOCK):  # the second on Windows
            await trio.lowlevel.wait_writable(sock)
            code = sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
        if code:
            raise OSError(code, f"{format_address(address.sockaddr)}: {_describe(code)}")
    except BaseException:
        sock.close()
        raise
    return sock


def _describe(code: int) -> str:
    if sys.platform == "win32":  # `os.strerror` does not know the codes of Winsock
        import ctypes

        return ctypes.FormatError(code)
    return os.strerror(code)


def _combine_errors(problems: Sequence[OSError]) -> OSError:
    """Combine the errors into one with the first errno and all messages."""
    first = problems[0]
    if len(problems) == 1:
        return first
    return OSError(first.errno, "; ".join(str(problem.strerror) for problem in problems))


def format_address(address: tuple[object, ...]) -> str:
    """Format a socket address as `host:port`."""
    host, port = address[:2]
    return f"[{host}]:{port}" if ":" in str(host) else f"{host}:{port}"
