"""The only HTTP client for outgoing requests, with the address guard built in.

A host name is resolved once, all of its addresses are checked, and the connection goes to a checked
address. Redirects are not followed and proxy variables are ignored, because either could lead to an
unchecked host. Plain HTTP is allowed only within the configured networks.

The caller applies the timeout; this module limits the size of the response. The cost of a request
does not depend on the number of other requests or connections, and requests share nothing that a
hanging receiver could use up, except for the file descriptors of the process.
"""

import math
import os
import socket
import ssl
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple
from urllib.parse import urlsplit

import h11
import trio

from hooks.outgoing.address_guard import Network, destination_problem
from hooks.outgoing.http_connection import ERRORS, OutgoingConnection
from tremula.net import connecting

USER_AGENT: Final = "Tremula"
"""Web application firewalls, such as AWS WAF's common rules, block requests without one."""
RESPONSE_BYTES_MAX: Final = 4 * 1024
"""Only this much of a response body is read."""
IDLE_MAX: Final = 512
"""Connections kept for reuse, to all receivers together. One with TLS takes about 60 kB."""
IDLE_S: Final = 30
REUSE_S_MAX: Final = 60
"""An older connection gets no further request, so that a busy sender follows a change in DNS."""
_DESCRIPTOR_POLL_S: Final = 0.1
_DEFAULT_PORTS: Final = {"https": 443, "http": 80}


class NotSent(Exception):
    """The request was not sent, or may not have arrived. The message gives the cause."""


class Forbidden(NotSent):
    """The address guard does not allow the receiver's address."""


class Unresolved(NotSent):
    """The receiver's host name has no address."""


class Response(NamedTuple):
    """A receiver's response."""

    status: int
    headers: Mapping[str, str]  # by lower-case names
    body: bytes  # truncated

    @property
    def is_success(self) -> bool:
        """Whether the receiver accepted the request."""
        return 200 <= self.status < 300


class _Origin(NamedTuple):
    has_tls: bool
    host: str
    port: int


class _IdleConnections:
    """The connections that are kept for reuse. Each operation takes constant time."""

    def __init__(self) -> None:
        self._by_age: dict[
            OutgoingConnection, tuple[_Origin, float]
        ] = {}  # with the time of expiry
        self._by_origin: dict[_Origin, dict[OutgoingConnection, None]] = {}
        self.added = trio.Event()

    def add(self, origin: _Origin, connection: OutgoingConnection) -> None:
        self._by_age[connection] = origin, trio.current_time() + IDLE_S
        self._by_origin.setdefault(origin, {})[connection] = None
        self.added.set()
        self.trim(IDLE_MAX)

    def take(self, origin: _Origin) -> OutgoingConnection | None:
        """Remove and return the newest connection to an origin that is open and not too old."""
        self.trim(IDLE_MAX)
        while origin in self._by_origin:
            self._remove(connection := next(reversed(self._by_origin[origin])))
            age_s = trio.current_time() - connection.opened_at
            if age_s < REUSE_S_MAX and not connection.socket.is_readable():
                return connection
            connection.socket.close()
        return None

    def trim(self, count_max: int) -> float | None:
        """Close expired connections, and the oldest beyond `count_max`. Return the next expiry."""
        while self._by_age:
            connection, (_, expiry) = next(iter(self._by_age.items()))
            if len(self._by_age) <= count_max and trio.current_time() < expiry:
                return expiry
            self._remove(connection)
            connection.socket.close()
        return None

    def _remove(self, connection: OutgoingConnection) -> None:
        origin, _ = self._by_age.pop(connection)
        del self._by_origin[origin][connection]
        if not self._by_origin[origin]:
            del self._by_origin[origin]


class Sender:
    """Sends requests over pooled connections."""

    def __init__(
        self,
        allowed: Sequence[Network] = (),
        tls: ssl.SSLContext | None = None,
        descriptors_max: float = math.inf,
    ) -> None:
        """`allowed` are the networks that are allowed in addition to the public internet.

        A request waits while the process has `descriptors_max` open files. Idle connections use
        only the lower half of them.
        """
        self._allowed = allowed
        self._tls = tls
        self._descriptors_max = descriptors_max
        self._idle = _IdleConnections()

    async def post(
        self, url: str, headers: Mapping[str, str], body: bytes, body_timeout_s: float | None = None
    ) -> Response:
        """Send a request and read the start of its response. Raises NotSent.

        With `body_timeout_s`, the status and headers are enough, and the body is read for at most
        that long.
        """
        return await self._send("POST", url, headers, body, RESPONSE_BYTES_MAX, body_timeout_s)

    async def get(self, url: str, headers: Mapping[str, str], bytes_max: int) -> Response:
        """Fetch a document, truncated to `bytes_max`. Raises NotSent."""
        return await self._send("GET", url, headers, None, bytes_max, None)

    async def _send(
        self,
        method: str,
        url: str,
        headers: Mapping[str, str],
        body: bytes | None,
        bytes_max: int,
        body_timeout_s: float | None,
    ) -> Response:
        origin, request = _prepare(method, url, headers, body)
        connection = self._idle.take(origin) or await self._connect(origin)
        head: h11.Response | None = None
        content = bytearray()
        try:
            head = await connection.send(request, body or b"")
            with trio.move_on_after(math.inf if body_timeout_s is None else body_timeout_s):
                await connection.read_body(content, bytes_max)
        except ERRORS as error:
            if head is None or body_timeout_s is None:
                kind = "ProtocolError" if isinstance(error, h11.ProtocolError) else "NetworkError"
                raise NotSent(f"{kind}: {_reason(error)}".rstrip(": ")) from None
        finally:
            if connection.reset() and 2 * connection.socket.fileno() < self._descriptors_max:
                self._idle.add(origin, connection)
            else:
                connection.socket.close()
        found = {name.decode("latin-1"): value.decode("latin-1") for name, value in head.headers}
        return Response(head.status_code, found, bytes(content[:bytes_max]))

    async def _connect(self, origin: _Origin) -> OutgoingConnection:
        """Connect to the first address that accepts, if all addresses pass the guard."""
        has_tls, host, port = origin
        tls = self._tls_context() if has_tls else None
        try:
            found = await connecting.resolve(host, port)
        except OSError as error:
            raise Unresolved(f"{host}: {error.strerror or error}") from None
        except UnicodeError:  # a label is empty or longer than 63 characters
            raise NotSent(f"{host}: not a valid host name") from None
        addresses = [str(address.sockaddr[0]) for address in found]
        if reason := destination_problem(host, addresses, self._allowed, has_tls=has_tls):
            raise Forbidden(reason)
        try:
            sock = await connecting.connect(found, new_socket=self._new_socket)
        except OSError as error:  # without the addresses, which a webhook's owner would see
            problem = os.strerror(error.errno) if error.errno else str(error)
            raise NotSent(f"{host}:{port}: {problem}") from None
        return OutgoingConnection(trio.socket.from_stdlib_socket(sock), tls, host)

    async def _new_socket(self, family: int) -> socket.socket:
        # The kernel gives each new file the lowest free number.
        while (sock := socket.socket(family)).fileno() >= self._descriptors_max:
            sock.close()
            self._idle.trim(0)
            await trio.sleep(_DESCRIPTOR_POLL_S)
        return sock

    def _tls_context(self) -> ssl.SSLContext:
        if self._tls is None:  # only once: loading the trust store takes longer than a request
            from httpcore2 import default_ssl_context  # slow to load

            try:
                self._tls = default_ssl_context()
            except OSError as error:
                raise NotSent(f"cannot read the file in SSL_CERT_FILE: {error}") from None
            self._tls.set_alpn_protocols(["http/1.1"])
        return self._tls

    async def close_idle_connections(self) -> None:
        """Close idle connections as they expire, until cancelled. Otherwise requests do it."""
        while True:
            if (expiry := self._idle.trim(IDLE_MAX)) is None:
                self._idle.added = trio.Event()
                await self._idle.added.wait()
            else:
                await trio.sleep_until(expiry + 1)  # in batches

    async def aclose(self) -> None:
        """Close the pooled connections."""
        self._idle.trim(0)


def _prepare(
    method: str, url: str, headers: Mapping[str, str], body: bytes | None
) -> tuple[_Origin, h11.Request]:
    """Return a request's origin and head. Errors quote nothing that may contain a token."""
    try:
        parts = urlsplit(url)
        if parts.scheme not in _DEFAULT_PORTS or not (host := parts.hostname):
            raise Forbidden("expected an https URL, or http within an allowed network")
        default_port = _DEFAULT_PORTS[parts.scheme]
        port = parts.port or default_port
        name = f"[{host}]" if ":" in host else host
        lines = {"Host": name if port == default_port else f"{name}:{port}", **headers}
        if "user-agent" not in map(str.lower, headers):
            lines["User-Agent"] = USER_AGENT
        if body is not None:
            lines["Content-Length"] = str(len(body))
        request = h11.Request(
            method=method,
            target=(parts.path or "/") + (f"?{parts.query}" if parts.query else ""),
            headers=[(name.encode(), value.encode()) for name, value in lines.items()],
        )
    except ValueError, h11.LocalProtocolError:
        raise NotSent("the URL or a header has a character that HTTP does not allow") from None
    return _Origin(parts.scheme == "https", host, port), request


def _reason(error: BaseException | None) -> str:
    """Return the first message in the chain of causes. TLS errors have theirs only in a cause."""
    while error is not None:
        if text := str(error):
            return text
        error = error.__cause__ or error.__context__
    return ""
