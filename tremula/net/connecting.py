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
from math import inf
from typing import Any, Final, NamedTuple

import idna

from tremula.lazy_imports import trio

ATTEMPT_EVERY_S: Final = 0.25
"""The connection attempt delay of RFC 8305, section 5."""
ATTEMPTS_OPEN_MAX: Final = 8
"""Sockets that one connection may use. A further attempt replaces the oldest."""
_IN_PROGRESS: Final = (errno.EINPROGRESS, errno.EWOULDBLOCK)  # the second on Windows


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


class Race:
    """`connect` with `repeat`, for a caller that does the waiting.

    Call `advance` when one of `attempts` is writable and at `next_attempt_at`, and `close` at last.
    """

    def __init__(self, addresses: Sequence[Address]) -> None:
        self.attempts: dict[socket.socket, Address] = {}  # oldest first
        self.next_attempt_at = -inf
        self._addresses = addresses
        self._upcoming = cycle(addresses)
        self._problems: dict[Address, OSError] = {}

    def advance(self, now: float) -> socket.socket | None:
        """Return a connected socket, if any. Raise OSError once every address has failed."""
        for sock, address in list(self.attempts.items()):
            if code := sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
                self._problems[address] = _failure(code, address)
                self._abandon(sock)
                self.next_attempt_at = now
            elif _is_connected(sock):
                del self.attempts[sock]
                return sock
        while now >= self.next_attempt_at:
            if len(self._problems) == len(self._addresses):
                raise _combine_errors([self._problems[address] for address in self._addresses])
            address = next(each for each in self._upcoming if each not in self._problems)
            try:
                self._start(address)
                self.next_attempt_at = now + ATTEMPT_EVERY_S
            except OSError as problem:
                self._problems[address] = problem
        return None

    def close(self) -> None:
        """Abandon the remaining attempts."""
        for sock in list(self.attempts):
            self._abandon(sock)

    def _start(self, address: Address) -> None:
        if len(self.attempts) == ATTEMPTS_OPEN_MAX:
            self._abandon(next(iter(self.attempts)))
        sock = socket.socket(address.family)
        self.attempts[sock] = address
        sock.setblocking(False)
        code = sock.connect_ex(address.sockaddr)
        if code and code not in _IN_PROGRESS:
            self._abandon(sock)
            raise _failure(code, address)

    def _abandon(self, sock: socket.socket) -> None:
        del self.attempts[sock]
        sock.close()


def _is_connected(sock: socket.socket) -> bool:
    try:
        sock.getpeername()
        sock.send(b"")  # Windows names the peer while it is still connecting
    except OSError:
        return False
    return True


async def resolve(host: str, port: int) -> list[Address]:
    """Return the addresses of `host`. Raises OSError."""
    found = await trio.socket.getaddrinfo(_encoded(host), port, type=socket.SOCK_STREAM)
    return _interleave(found)


def resolve_blocking(host: str, port: int) -> list[Address]:
    """Like `resolve`, in the calling thread."""
    return _interleave(socket.getaddrinfo(_encoded(host), port, type=socket.SOCK_STREAM))


def needs_name_server(host: str) -> bool:
    """Return whether resolving `host` may take long."""
    return not (host == "localhost" or ":" in host or host.replace(".", "").isdecimal())


def _encoded(host: str) -> bytes:
    # For a str, Python loads its IDNA tables, which is 5 % of a short command's run time.
    return host.encode() if host.isascii() else idna.encode(host, uts46=True)


def _interleave(found: Sequence[tuple[Any, ...]]) -> list[Address]:
    """Keep the system's order, but alternate between families, which tend to fail as a whole."""
    families: dict[int, list[Address]] = {}
    for family, *_, sockaddr in found:
        families.setdefault(family, []).append(Address(family, sockaddr))
    interleaved = chain.from_iterable(zip_longest(*families.values()))
    return list(dict.fromkeys(address for address in interleaved if address is not None))


async def _connect_one(sock: socket.socket, address: Address) -> socket.socket:
    try:
        sock.setblocking(False)
        code = sock.connect_ex(address.sockaddr)
        if code in _IN_PROGRESS:
            await trio.lowlevel.wait_writable(sock)
            code = sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
        if code:
            raise _failure(code, address)
    except BaseException:
        sock.close()
        raise
    return sock


def _failure(code: int, address: Address) -> OSError:
    return OSError(code, f"{format_address(address.sockaddr)}: {_describe(code)}")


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
