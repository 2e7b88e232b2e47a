"""Receive the body of a request within the gateway's limits.

A small body usually arrives together with its headers. The connection then marks the request as
`COMPLETE` in its ASGI scope, and the body is read without the cost of a timeout.
"""

import asyncio
from http import HTTPStatus

from starlette.exceptions import HTTPException
from starlette.requests import ClientDisconnect, Request

from cluster.gateway.backend.service import Service
from cluster.gateway.protocol import content
from cluster.gateway.protocol.headers import BODY_HEADERS, COMPLETE, TRAILERS, headers_of
from tremula.errors import LimitExceeded


class IncomingRequest:
    """A request whose body counts against the shared memory limit until `release`."""

    def __init__(self, request: Request, service: Service) -> None:
        self.request = request
        self.service = service
        self._body_bytes = 0  # received so far, and counted toward the shared limit

    async def read_body(self) -> bytes:
        """Wait for the complete body, and check it against its headers and the limits. Hot path."""
        scope = self.request.scope
        headers = headers_of(scope)
        needs_checks = not content.CONTENT_HEADERS.isdisjoint(headers)
        if needs_checks:
            content.check_headers(headers)
        if COMPLETE not in scope:
            body = await self._wait(headers)
        elif scope.get("method") == "GET" and BODY_HEADERS.isdisjoint(headers):
            body = b""
        else:
            body = await self._receive()
        if needs_checks:
            content.check_body(body, headers, scope.get(TRAILERS, ()))
        return body

    async def _wait(self, headers: dict[bytes, bytes]) -> bytes:
        """Receive a body that is still arriving, unless it is too large or takes too long."""
        size_max = self.service.settings.limits.body_bytes_max
        # The parser has checked the number, but it allows any number of leading zeros.
        size = int(headers.get(b"content-length", b"").lstrip(b"0") or 0)
        if size > size_max:
            raise LimitExceeded("body_bytes_max", size, size_max)
        body_ms_max = self.service.settings.limits.body_ms_max
        try:
            async with asyncio.timeout(body_ms_max / 1000):
                return await self._receive()
        except TimeoutError:
            detail = f"the body did not arrive within {body_ms_max} ms"
            raise HTTPException(HTTPStatus.REQUEST_TIMEOUT, detail) from None

    async def _receive(self) -> bytes:
        size_max, parts, is_more = self.service.settings.limits.body_bytes_max, [], True
        while is_more:
            message = await self.request.receive()
            if message["type"] == "http.disconnect":
                raise ClientDisconnect
            part, is_more = message.get("body", b""), message.get("more_body", False)
            self.service.reserve_body_bytes(len(part))
            self._body_bytes += len(part)
            if self._body_bytes > size_max:
                raise LimitExceeded("body_bytes_max", self._body_bytes, size_max)
            parts.append(part)
        return b"".join(parts)

    def release(self) -> None:
        """Stop counting the body, after the request was handled."""
        self.service.reserve_body_bytes(-self._body_bytes)
