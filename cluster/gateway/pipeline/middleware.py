"""The checks that every request and WebSocket passes before routing.

Another site can make a browser send requests to this machine. So a request that changes something
must come from this origin, from a configured origin, or not from a browser, and its `Host` must be
one that is served. Incoming webhooks are exempt: they are signed, and may use any host name.
"""

import logging
from contextlib import AbstractContextManager
from http import HTTPStatus
from itertools import chain
from random import getrandbits
from time import monotonic
from typing import Final

from starlette.applications import Starlette
from starlette.datastructures import MutableHeaders
from starlette.requests import HTTPConnection
from starlette.responses import Response
from starlette.routing import Match, Route
from starlette.types import Message, Receive, Scope, Send

from cluster.core.config.gateway import browser_origin
from cluster.gateway.backend.callers import known_caller, ticket_of
from cluster.gateway.backend.service import Service, address_of
from cluster.gateway.pipeline.spans import TRACEPARENT, serve_traced
from cluster.gateway.protocol import problems
from cluster.gateway.protocol.headers import header, headers_of, routing_path
from cluster.gateway.requests.route_call import STREAM_PATH
from tremula.errors import Malformed, Overloaded

log: Final = logging.getLogger("tremula.http")
SAFE_METHODS: Final = ("GET", "HEAD", "OPTIONS")
SAME_ORIGIN_SITES: Final = ("same-origin", "none")
PREFLIGHT_HEADERS: Final = {
    "Access-Control-Allow-Methods": "GET, HEAD, PUT, POST, DELETE",
    "Access-Control-Max-Age": "600",
    "Vary": "Access-Control-Request-Headers",
}
ALLOWED_HEADERS: Final = (
    "Accept, Authorization, Content-Digest, Content-Type, Idempotency-Key, If-Match, "
    "If-None-Match, Last-Event-ID, Tremula-Break-Glass, X-Request-Id, baggage, traceparent, "
    "tracestate"
)
"""A preflight request that names its headers gets those: the origin is what is trusted."""
EXPOSED_HEADERS: Final = "ETag, Retry-After, WWW-Authenticate, X-Request-Id"
_STARTS: Final = ("http.response.start", "websocket.http.response.start", "websocket.accept")
_PROBES: Final = ("/livez", "/readyz")


class Middleware:
    """Wraps the application with probes, origin checks, CORS, rate limits and request ids."""

    def __init__(self, app: Starlette, service: Service) -> None:
        self.service = service
        self._app = app
        self._settings = service.settings
        self._origins = {*filter(None, map(browser_origin, service.settings.cors_origins))}
        self._webhook_paths = {each.path for each in service.settings.incoming}

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Pass a request to the application, or refuse it."""
        if scope["type"] == "lifespan":
            return await self._app(scope, receive, send)
        request, began = HTTPConnection(scope), monotonic()
        # for any host name, and without a token
        if scope["type"] == "http" and scope["path"] in _PROBES:
            return await (await self._probe(scope["path"]))(scope, receive, send)
        refusal = self._read_head(scope)
        ticket = ticket_of(request) if refusal is None and scope["path"] == STREAM_PATH else None
        name = (header(request, b"x-request-id") or f"{getrandbits(48):012x}")[:64]

        async def send_with_headers(message: Message) -> None:
            if message["type"] in _STARTS:
                request_id = b"x-request-id", name.encode("latin-1")
                message["headers"] = [*message.get("headers", ()), request_id]
                if ticket is not None and scope["type"] == "http":
                    # An idle connection would count against the limit of the other callers.
                    message["headers"].append((b"connection", b"close"))
                if self._settings.cors_origins:
                    self._add_cors_headers(request, MutableHeaders(scope=message))
                verb, status = scope.get("method", "WebSocket"), message.get("status", 101)
                took_ms = (monotonic() - began) * 1000
                log.info("%s %r %d %.1f ms %s", verb, scope["path"], status, took_ms, name)
            await send(message)

        response = refusal or self._refusal(request) or self._options(request)
        if response is None:
            try:
                with self._acquire_slot(request, ticket, began):
                    if TRACEPARENT in headers_of(scope):
                        return await serve_traced(self._app, scope, receive, send_with_headers)
                    return await self._app(scope, receive, send_with_headers)
            except Overloaded as error:
                response = problems.error_response(error)
        return await response(scope, receive, send_with_headers)

    def _acquire_slot(
        self, request: HTTPConnection, ticket: str | None, now: float
    ) -> AbstractContextManager[None]:
        """Take a slot of the caller: its token if that is known, and otherwise its address."""
        if ticket is not None:
            return self.service.rate_limiter.viewer_slot(address_of(request), ticket, now)
        caller = known_caller(request, self.service.callers) or address_of(request)
        is_stream = request.scope["path"] == STREAM_PATH
        return self.service.rate_limiter.slot(caller, now, is_stream=is_stream)

    def _read_head(self, scope: Scope) -> Response | None:
        """Prepare the headers and the path for routing; return a refusal if they are invalid."""
        try:
            headers_of(scope)
            if b"%" in scope["raw_path"]:
                scope["path"] = routing_path(scope["raw_path"])
        except Malformed as error:
            return problems.error_response(error)
        size = sum(map(len, chain((scope["raw_path"], scope["query_string"]), *scope["headers"])))
        if size > (size_max := self._settings.limits.head_bytes_max):
            detail = f"the request line and headers have {size} bytes; the limit is {size_max}"
            return problems.problem(HTTPStatus.REQUEST_HEADER_FIELDS_TOO_LARGE, detail)
        return None

    def _refusal(self, request: HTTPConnection) -> Response | None:
        """Check the host and the origin.

        A WebSocket never counts as a safe method: browsers let any page open one and read from it.
        """
        if request.scope["path"] in self._webhook_paths:
            return None
        host = header(request, b"host") or ""
        without_port, colon, port = host.rpartition(":")
        name = (without_port if colon and port.isdigit() else host).strip("[]").lower()
        if not self._settings.is_host(name):
            detail = f'this API is not served under the name "{name}"; see hosts'
            return problems.problem(HTTPStatus.MISDIRECTED_REQUEST, detail)
        if request.scope.get("method") in SAFE_METHODS:
            return None
        site, origin = header(request, b"sec-fetch-site"), header(request, b"origin")
        is_own = (
            site in SAME_ORIGIN_SITES
            if site
            else (origin is None or origin.partition("://")[2] == header(request, b"host"))
        )
        if is_own or origin in self._origins:
            return None
        return problems.problem(
            HTTPStatus.FORBIDDEN, "cross-origin request refused; see cors_origins"
        )

    def _options(self, request: HTTPConnection) -> Response | None:
        """Respond to OPTIONS, which browsers send before a cross-origin request."""
        scope = request.scope
        if scope.get("method") != "OPTIONS":
            return None
        found: set[str] = set()
        for route in self._app.routes:
            if isinstance(route, Route) and route.matches(scope)[0] is not Match.NONE:
                found |= route.methods or {"GET", "HEAD"}
        if not found:
            return None
        allowed = header(request, b"access-control-request-headers") or ALLOWED_HEADERS
        headers = {"Allow": ", ".join(sorted({*found, "OPTIONS"})), **PREFLIGHT_HEADERS}
        return Response(None, 204, {**headers, "Access-Control-Allow-Headers": allowed})

    def _add_cors_headers(self, request: HTTPConnection, headers: MutableHeaders) -> None:
        """Add the CORS headers for a configured origin."""
        headers.add_vary_header("Origin")
        if (origin := header(request, b"origin")) in self._origins:
            headers["Access-Control-Allow-Origin"] = str(origin)
            headers["Access-Control-Expose-Headers"] = EXPOSED_HEADERS

    async def _probe(self, path: str) -> Response:
        """Respond to a liveness or readiness probe. The gateway is ready if a node is."""
        problem = None
        if path == "/readyz" and self.service.closing.is_set():
            problem = "stopping"
        elif path == "/readyz":
            problem = await self.service.problem(needs_ready=True)
        return Response(f"{problem or 'ok'}\n", 503 if problem else 200, media_type="text/plain")
