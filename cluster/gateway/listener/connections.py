"""Limit the gateway's connections, in total and per address.

The protocol classes here extend uvicorn's: each connection takes a slot when it opens, and releases
it when it closes. A connection that gets no slot receives 429 or 503.

Viewers do not count against `connections_max`, but only a request shows who is one. So a trusted
proxy may open further connections, as after a restart. Each is refused unless it is a viewer's.
"""

import asyncio
from collections import deque
from http import HTTPStatus
from ipaddress import ip_address, ip_network
from typing import Any, Final, cast

import uvloop
from uvicorn.protocols.websockets.websockets_sansio_impl import WebSocketsSansIOProtocol

from cluster.core.machine.access.secrets import TICKET_PREFIX
from cluster.core.net import descriptors
from cluster.core.net.network import HANDSHAKE_TIMEOUT_S
from cluster.core.node.refusals import Limit
from cluster.gateway.backend.service import Service
from cluster.gateway.listener.framing import FramedProtocol, closing_response
from cluster.gateway.requests.route_call import STREAM_PATH

TOO_MANY: Final = "there are too many connections"
_SETTINGS: Final = {
    HTTPStatus.TOO_MANY_REQUESTS: "address_connections_max and trusted_proxies",
    HTTPStatus.SERVICE_UNAVAILABLE: "connections_max and the limit on open files",
}
RETRY_AFTER_S: Final = 1
REFUSED_MAX: Final = 64
"""Refused connections that may stay open briefly, so that their clients can read the reason."""


class ConnectionSlots:
    """Counts connections.

    A trusted proxy is exempt from the limit per address. By default, viewers have a total limit of
    their own, so that they cannot crowd out other callers.
    """

    def __init__(self, service: Service) -> None:
        self.limits = service.settings.limits
        self._service = service
        self._count = 0
        self._proxies = [ip_network(each) for each in service.settings.trusted_proxies]
        self._by_address: dict[str, set[asyncio.BaseTransport]] = {}
        self._refused: deque[asyncio.BaseTransport] = deque()

    @property
    def is_full(self) -> bool:
        """Whether `connections_max` is reached."""
        limiter = self._service.rate_limiter
        exempt = min(limiter.viewers, limiter.viewer_connections_max)
        return self._count - exempt >= self.limits.connections_max

    def acquire(
        self, address: str, connection: asyncio.BaseTransport, *, may_be_viewer: bool
    ) -> HTTPStatus | None:
        """Take a slot for a connection, or return the status with which to refuse it."""
        taken = self._by_address.get(address, set())
        total_max = self.limits.connections_max + self._service.rate_limiter.viewer_connections_max
        if self.is_full and not (
            may_be_viewer and self._count < total_max and self._is_proxy(address)
        ):
            self._service.report_full("connections_max", address)
            return HTTPStatus.SERVICE_UNAVAILABLE
        number = connection.get_extra_info("socket").fileno()
        if descriptors.is_reserved(number, descriptors.RESERVED_FROM_CLIENTS):
            self._service.refusals.record(Limit.of_descriptors(), address)
            return HTTPStatus.SERVICE_UNAVAILABLE
        if len(taken) >= self.limits.address_connections_max and not self._is_proxy(address):
            self._service.report_full("address_connections_max", address)
            return HTTPStatus.TOO_MANY_REQUESTS
        self._by_address.setdefault(address, taken).add(connection)
        self._count += 1
        return None

    def add_refused(self, connection: asyncio.BaseTransport) -> None:
        """Count a connection without a slot, and close the oldest if there are too many."""
        self._refused.append(connection)
        if len(self._refused) > REFUSED_MAX:
            self._refused.popleft().close()

    def release(self, address: str, connection: asyncio.BaseTransport) -> None:
        """Release the slot of a closed connection, if it has one."""
        taken = self._by_address.get(address, set())
        if connection in taken:
            taken.remove(connection)
            self._count -= 1
            if not taken:
                del self._by_address[address]

    def _is_proxy(self, address: str) -> bool:
        if not self._proxies or not address:  # a connection that was reset has no address
            return False
        ip = ip_address(address)
        return any(ip in network for network in self._proxies)


class Loop(uvloop.Loop):
    """An event loop with the same TLS handshake timeout as the ports of the nodes."""

    async def create_server(self, *args: Any, **options: Any) -> Any:
        """Start listening, with that timeout if the server uses TLS."""
        if options.get("ssl"):
            options["ssl_handshake_timeout"] = HANDSHAKE_TIMEOUT_S
        return await super().create_server(*args, **options)


class _CoalescingTransport:
    """A transport that joins a write with the next one in the same loop iteration.

    The head and the body of a response are two writes, and each system call is expensive.
    """

    def __init__(self, transport: asyncio.Transport, loop: asyncio.AbstractEventLoop) -> None:
        self._transport = transport
        self._soon = loop.call_soon
        self._first = b""
        self.is_closing = transport.is_closing
        self.get_extra_info = transport.get_extra_info

    def __getattr__(self, name: str) -> Any:
        return getattr(self._transport, name)

    def write(self, data: bytes) -> None:
        """Hold data until the next write or the next loop iteration, whichever comes first."""
        if self._first:
            data, self._first = self._first + data, b""
            self._transport.write(data)
        elif data:
            self._first = data
            self._soon(self._flush)

    def close(self) -> None:
        """Send the held data, and close the connection."""
        self._flush()
        self._transport.close()

    def write_eof(self) -> None:
        """Send the held data, and close the sending half of the connection."""
        self._flush()
        self._transport.write_eof()

    def _flush(self) -> None:
        data, self._first = self._first, b""
        if data and not self.is_closing():  # uvloop raises once the connection is lost
            self._transport.write(data)


class GatewayConnection(FramedProtocol):
    """An HTTP connection."""

    slots: ConnectionSlots
    _must_be_viewer = False  # it has got a slot beyond `connections_max`

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        super().connection_made(
            cast("asyncio.Transport", _CoalescingTransport(transport, self.loop))
        )
        self._must_be_viewer = self.slots.is_full
        self._acquire_slot(may_be_viewer=True)

    def data_received(self, data: bytes) -> None:  # type: ignore[override]
        if self._must_be_viewer:
            self._must_be_viewer = False
            if not _is_viewer_request(data):
                self.slots.release(_address(self), self.transport)
                self._acquire_slot(may_be_viewer=False)
        super().data_received(data)

    def _acquire_slot(self, *, may_be_viewer: bool) -> None:
        refusal = self.slots.acquire(_address(self), self.transport, may_be_viewer=may_be_viewer)
        if refusal is not None:
            self._must_be_viewer = False
            self.slots.add_refused(self.transport)
            detail = f"{TOO_MANY}; see {_SETTINGS[refusal]}"
            self.on_refused(closing_response(refusal, detail, b"Retry-After: %d" % RETRY_AFTER_S))

    def on_refused(self, response: bytes) -> None:
        """Send the response to a connection that got no slot, and close it."""
        self._finish(response)

    def connection_lost(self, exc: Exception | None) -> None:
        self.slots.release(_address(self), self.transport)
        super().connection_lost(exc)


class Socket(WebSocketsSansIOProtocol):
    """A connection that was upgraded to a WebSocket."""

    slots: ConnectionSlots

    def connection_lost(self, exc: Exception | None) -> None:
        self.slots.release(_address(self), self.transport)
        super().connection_lost(exc)


def protocols(
    slots: ConnectionSlots, http: type[GatewayConnection] = GatewayConnection
) -> tuple[type[asyncio.Protocol], type[asyncio.Protocol]]:
    """Return uvicorn's protocol classes for HTTP and WebSocket connections."""
    shared = {"slots": slots, "limits": slots.limits}
    return type("Http", (http,), shared), type("WebSocket", (Socket,), shared)


def _is_viewer_request(head: bytes) -> bool:
    """Check the first bytes of a connection. A proxy sends the whole head at once."""
    return head.startswith(f"GET {STREAM_PATH}".encode()) and TICKET_PREFIX.encode() in head


def _address(connection: Any) -> str:
    return connection.client[0] if connection.client else ""
