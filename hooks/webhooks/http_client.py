"""The one way by which requests leave for receivers outside.

A name is looked up once, every address that it has is judged, and the very address that was judged
is connected to. No redirect is followed and no proxy is taken from the environment: behind either
would be somebody whom nobody has judged. Without TLS nothing leaves the opened networks.

The caller bounds the time of the whole exchange; here its bytes are.
"""

from __future__ import annotations

import math
import ssl
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final, NamedTuple

import httpcore2
import trio

from hooks.webhooks.address_guard import Network, is_opened, refusal

ANSWER_BYTES_MAX: Final = 4 * 1024
"""So much of an answer is read; its sender learns nothing of the rest."""
CONNECTIONS_MAX: Final = 2_048
"""More than a node makes attempts at a time, which have a bound of their own: a receiver that hangs
must not take the place of others."""
IDLE_MAX: Final = 64
IDLE_S: Final = 30
_BROKEN: Final = (httpcore2.NetworkError, httpcore2.ProtocolError, httpcore2.TimeoutException)


class NotSent(Exception):
    """Nothing was sent, or nobody knows whether it arrived; says why."""


class Forbidden(NotSent):
    """The receiver is where nothing may go."""


class Answer(NamedTuple):
    """What a receiver said."""

    status: int
    headers: Mapping[str, str]  # by lower-case names
    body: bytes  # the beginning

    @property
    def is_taken(self) -> bool:
        """Whether it has what it was sent."""
        return 200 <= self.status < 300


class _Guarded(httpcore2.TrioBackend):
    """Connects only to what was judged."""

    def __init__(self, opened: Sequence[Network], *, has_tls: bool) -> None:
        self._opened = opened
        self._has_tls = has_tls

    async def connect_tcp(
        self,
        host: str,
        port: int,
        timeout: float | None = None,
        local_address: str | None = None,
        socket_options: Iterable[Any] | None = None,
    ) -> httpcore2.AsyncNetworkStream:
        """See `AsyncNetworkBackend`."""
        try:
            found = await trio.socket.getaddrinfo(host, port, type=trio.socket.SOCK_STREAM)
        except OSError as error:
            raise NotSent(f"{host}: {error.strerror or error}") from None
        except UnicodeError:  # a part of it is empty or has more than 63 letters
            raise NotSent(f"{host}: no host has such a name") from None
        addresses = list(dict.fromkeys(str(place[4][0]) for place in found))
        for address in addresses:
            self._judge(host, address)
        problem: Exception | None = None
        for address in addresses:
            try:
                return await super().connect_tcp(
                    address, port, timeout, local_address, socket_options
                )
            except httpcore2.ConnectError as error:
                problem = error
        raise NotSent(f"{host}:{port}: {problem}")

    def _judge(self, host: str, address: str) -> None:
        name = "" if host == address else f"{host}: "
        if reason := refusal(address, self._opened):
            raise Forbidden(f"{name}{reason}")
        if not self._has_tls and not is_opened(address, self._opened):
            raise Forbidden(f"{name}over the internet only https is sent")


class Sender:
    """Sends requests, and keeps connections for the next ones."""

    def __init__(self, opened: Sequence[Network] = (), tls: ssl.SSLContext | None = None) -> None:
        """`opened`: networks beside the internet to which something may be sent."""
        self._opened = opened
        self._tls = tls
        self._pools: dict[bytes, httpcore2.AsyncConnectionPool] = {}

    async def post(
        self, url: str, headers: Mapping[str, str], body: bytes, rest_s: float | None = None
    ) -> Answer:
        """Send a request and read the beginning of its answer; raises NotSent. With `rest_s` the
        head of the answer is what counts, and of the body what comes within that time."""
        target = httpcore2.URL(url)
        if target.scheme not in (b"https", b"http"):
            raise Forbidden(f"{url}: only https is sent, and http within opened networks")
        lines = [(name.encode(), value.encode()) for name, value in headers.items()]
        lines += [(b"Host", _host(target)), (b"Content-Length", b"%d" % len(body))]
        pool = self._pools.get(target.scheme) or self._open(target.scheme)
        found: list[bytes] = []
        response: httpcore2.Response | None = None
        try:
            async with pool.stream("POST", target, headers=lines, content=body) as response:
                with trio.move_on_after(math.inf if rest_s is None else rest_s):
                    await _read(response, found)
        except _BROKEN as error:
            if response is None or rest_s is None:
                raise NotSent(f"{type(error).__name__}: {_reason(error)}".rstrip(": ")) from None
        answered = {
            name.decode("latin-1").lower(): value.decode("latin-1")
            for name, value in response.headers
        }
        return Answer(response.status, answered, b"".join(found)[:ANSWER_BYTES_MAX])

    def _open(self, scheme: bytes) -> httpcore2.AsyncConnectionPool:
        has_tls = scheme == b"https"
        if has_tls and self._tls is None:
            try:  # once: to read what this machine trusts takes longer than a request
                self._tls = httpcore2.default_ssl_context()
            except OSError as error:
                raise NotSent(f"what SSL_CERT_FILE names cannot be read: {error}") from None
        self._pools[scheme] = httpcore2.AsyncConnectionPool(
            ssl_context=self._tls,
            max_connections=CONNECTIONS_MAX,
            max_keepalive_connections=IDLE_MAX,
            keepalive_expiry=IDLE_S,
            network_backend=_Guarded(self._opened, has_tls=has_tls),
        )
        return self._pools[scheme]

    async def aclose(self) -> None:
        """Close the connections that are kept."""
        for pool in self._pools.values():
            await pool.aclose()


def _reason(error: BaseException | None) -> str:
    """What it says, or what it came from: of a certificate only that tells what is wrong."""
    while error is not None:
        if text := str(error):
            return text
        error = error.__cause__ or error.__context__
    return ""


async def _read(response: httpcore2.Response, found: list[bytes]) -> None:
    size = 0
    async for part in response.aiter_stream():
        found.append(part)
        size += len(part)
        if size >= ANSWER_BYTES_MAX:
            break


def _host(url: httpcore2.URL) -> bytes:
    usual = {b"https": 443, b"http": 80}[url.scheme]
    host = b"[%s]" % url.host if b":" in url.host else url.host
    return host if url.port in (None, usual) else b"%s:%d" % (host, url.port)
