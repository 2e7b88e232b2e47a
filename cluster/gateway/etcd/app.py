"""Find the method of a call, authenticate it, run it and report its errors.

A call arrives as gRPC on HTTP/2 (`start_http2`), or as JSON on either version of HTTP. An
`Exchange` hides that difference, so all calls continue in `_serve`. Other paths, such as `/health`,
are plain pages.
"""

import asyncio
import json
import re
from collections.abc import AsyncIterator, Coroutine
from contextlib import asynccontextmanager
from functools import partial
from time import monotonic
from typing import Any, Final, cast
from urllib.parse import parse_qs, unquote

from starlette.routing import Router
from starlette.types import Message, Receive, Scope, Send

from cluster.core.node.refusals import Limit
from cluster.features.etcd.view import ClusterView
from cluster.gateway.backend.nodes import Nodes
from cluster.gateway.backend.service import Service
from cluster.gateway.backend.trio_guest import SameThreadClient
from cluster.gateway.etcd import errors, health, maintenance
from cluster.gateway.etcd import messages as pb
from cluster.gateway.etcd.call import EtcdCall, Peer
from cluster.gateway.etcd.deadlines import Deadlines
from cluster.gateway.etcd.errors import Code, EtcdError
from cluster.gateway.etcd.exchanges import (
    UNCOUNTED_BYTES_MAX,
    Exchange,
    GrpcExchange,
    JsonExchange,
    send_page,
)
from cluster.gateway.etcd.http2 import Stream
from cluster.gateway.etcd.methods import METHODS, Method
from cluster.gateway.etcd.unsupported import unsupported
from cluster.gateway.listener.serving import hosting_clients
from cluster.gateway.protocol.headers import ENDS_AT_EOF
from tremula.errors import TremulaError, Unauthorized

PEER: Final = "peer"
"""The key of the connection's `Peer` in the state of an ASGI scope."""
CALLS_MAX: Final = 32_768
"""Calls and streams in progress, of all clients."""
_JSON_PREFIXES: Final = ("/v3/", "/v3beta/")
_GRPC_TYPE: Final = re.compile(rb"application/grpc($|[+;])", re.IGNORECASE)
_GRPC_METHODS: Final = {
    f"/{package}.{each.name}".encode(): each
    for package, methods in (("etcdserverpb", METHODS), ("grpc.health.v1", health.METHODS))
    for each in methods
}
_JSON_METHODS: Final = {
    prefix + path: each for each in METHODS for path in each.paths for prefix in _JSON_PREFIXES
}
_PAGES: Final = ("/version", "/health", "/livez", "/readyz")
_TEXT: Final = b"text/plain; charset=utf-8"


class Application:
    """Serves HTTP/2 requests, and as an ASGI application those of HTTP/1.1."""

    def __init__(self, service: Service, nodes: Nodes, view: ClusterView) -> None:
        self.peers: set[Peer] = set()
        self._service = service
        self._nodes = nodes
        self._view = view
        self._calls = 0
        self._deadlines = Deadlines()

    def start_http2(
        self, peer: Peer, stream: Stream, headers: dict[bytes, bytes]
    ) -> Coroutine[Any, Any, None]:
        """Serve a request on an HTTP/2 connection. Hot path."""
        call, path = EtcdCall(self._service, self._view, peer), headers[b":path"]
        stream.on_reset = call.end
        if headers[b":method"] == b"POST" and _GRPC_TYPE.match(headers.get(b"content-type", b"")):
            exchange = GrpcExchange(call, stream, self._deadlines)
            return self._serve(_GRPC_METHODS.get(path), path, exchange, headers)
        return self._serve_plain_http2(call, stream, headers)

    async def _serve_plain_http2(
        self, call: EtcdCall, stream: Stream, headers: dict[bytes, bytes]
    ) -> None:
        """Serve a request that is not a gRPC call, as on HTTP/1.1."""
        verb = headers[b":method"].decode("latin-1")
        raw_path, _, query = headers[b":path"].partition(b"?")
        path = unquote(raw_path.decode("latin-1"))

        async def send(event: Message) -> None:
            await stream.send_event({**event, "body": b""} if verb == "HEAD" else event)

        if raw_path in _GRPC_METHODS:
            if verb != "POST":
                return await _refuse_method(send, b"POST")
            return await send_page(send, 415, b"expected application/grpc\n", _TEXT)
        if verb != "POST" or not path.startswith(_JSON_PREFIXES):
            return await self._serve_page(verb, path, query, send)
        exchange = JsonExchange(call, stream.receive, send)
        await self._serve(_JSON_METHODS.get(path), raw_path, exchange, headers)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Serve a request on an HTTP/1.1 connection."""
        if scope["type"] != "http":
            return await Router(lifespan=self._lifespan)(scope, receive, send)
        verb, path = scope["method"], scope["path"]
        if verb != "POST" or not path.startswith(_JSON_PREFIXES):
            return await self._serve_page(verb, path, scope["query_string"], send)
        method = _JSON_METHODS.get(path)
        if method is not None and method.is_stream:
            scope[ENDS_AT_EOF] = True
        call = EtcdCall(self._service, self._view, scope["state"][PEER])
        exchange = JsonExchange(call, partial(_receive_data, receive), send)
        try:
            await self._serve(method, scope["raw_path"], exchange, dict(scope["headers"]))
        except ConnectionResetError:
            call.peer.disconnect()
            await asyncio.sleep(0)  # or uvicorn logs that the response is incomplete

    @asynccontextmanager
    async def _lifespan(self, _: object) -> AsyncIterator[None]:
        def end_streams() -> None:
            for peer in self.peers:
                peer.end_streams(errors.NO_LEADER)

        loop = asyncio.get_running_loop()
        self._view.on_leaderless = lambda: loop.call_soon_threadsafe(end_streams)
        async with hosting_clients(self._service, self._nodes):
            yield
        self._view.on_leaderless = lambda: None

    async def _serve(
        self, method: Method | None, path: bytes, exchange: Exchange, headers: dict[bytes, bytes]
    ) -> None:
        """Serve a call. Raises ConnectionResetError if the client has abandoned it."""
        call = exchange.call
        self._calls += 1
        try:
            exchange.begin(headers)
            if method is None:
                raise unsupported(path.decode(errors="replace"))
            exchange.is_stream = method.is_stream
            return await self._run(method, exchange, self._admit(call, headers))
        except EtcdError as error:
            failure = error
        except TremulaError as error:
            is_late = call.deadline <= monotonic()
            failure = EtcdError(*errors.DEADLINE_EXCEEDED) if is_late else errors.etcd_error(error)
        except ConnectionResetError:
            raise
        except Exception as error:
            self._service.report_fault({"method": "etcd call", "path": path.decode()}, error)
            failure = EtcdError(Code.INTERNAL, "tremula: internal error; see the node's log")
        finally:
            self._calls -= 1
            exchange.close()
        await exchange.end(failure)

    def _admit(self, call: EtcdCall, headers: dict[bytes, bytes]) -> str:
        """Check the metadata of a call, and return its token."""
        if self._calls > CALLS_MAX:
            self._service.refusals.record(Limit.fixed(CALLS_MAX, "calls"), call.peer.address)
            raise EtcdError(*errors.TOO_MANY_REQUESTS)
        if b"origin" in headers:  # any site can make a browser send requests to this machine
            raise EtcdError(Code.PERMISSION_DENIED, "tremula: requests from browsers are refused")
        if b"idempotency-key" in headers:
            detail = "tremula: etcd's API does not support Idempotency-Key; remove it"
            raise EtcdError(Code.INVALID_ARGUMENT, detail)
        if (headers.get(b"hasleader") or headers.get(b"grpc-metadata-hasleader")) == b"true":
            call.requires_leader = True
            if self._view.is_leaderless:
                raise EtcdError(*errors.NO_LEADER)
        given = headers.get(b"token") or headers.get(b"authorization")
        return given.decode("latin-1").removeprefix("Bearer ") if given else ""

    async def _run(self, method: Method, exchange: Exchange, token: str) -> None:
        call = exchange.call
        if method.is_public:
            exchange.body_bytes_max = UNCOUNTED_BYTES_MAX  # the limit before authentication
            limiter = self._service.rate_limiter
            with limiter.slot(call.peer.address, monotonic(), is_stream=method.is_stream):
                if method.is_stream:
                    return await self._run_stream(method, exchange)
                request = await exchange.read(method.request)
                return await exchange.respond(await method.handler(call, request))
        try:
            async with call.lease(token) as call.caller:
                call.client = cast(SameThreadClient, call.caller.client)
                if method.is_stream:
                    return await self._run_stream(method, exchange)
                response = await method.handler(call, await exchange.read(method.request))
        except Unauthorized:
            if token:
                raise
            refusal = errors.PERMISSION_DENIED if call.peer.certificate else errors.USER_EMPTY
            raise EtcdError(*refusal) from None
        await exchange.respond(response)

    async def _run_stream(self, method: Method, exchange: Exchange) -> None:
        call, turn = exchange.call, asyncio.Lock()
        if call.end_reason is not None or call.peer.is_gone:
            raise EtcdError(*errors.STOPPED)

        async def send(response: pb.Message) -> None:
            async with turn:
                await exchange.send(response)

        call.peer.streams.add(call)
        try:
            async with asyncio.timeout(None) as call.scope:
                await method.handler(call, exchange.read_stream(method.request), send)
        except TimeoutError:
            raise EtcdError(*(call.end_reason or errors.TIMED_OUT)) from None
        finally:
            call.scope = None
            call.peer.streams.remove(call)
        await exchange.end(None)

    async def _serve_page(self, verb: str, path: str, query_string: bytes, send: Send) -> None:
        """Serve the pages that need no credentials."""
        if path in _JSON_METHODS:
            return await _refuse_method(send, b"POST")
        if path not in _PAGES:
            return await send_page(send, 404, b"404 page not found\n", _TEXT)
        if verb not in ("GET", "HEAD"):
            return await _refuse_method(send, b"GET, HEAD")
        if path == "/version":
            return await send_page(send, 200, _compact_json(maintenance.VERSION))
        query = parse_qs(query_string.decode("latin-1"))
        problem = await maintenance.health_problem(
            self._service,
            self._view,
            needs_leader=path != "/livez" and query.get("serializable") != ["true"],
            needs_space=path == "/health" and "NOSPACE" not in query.get("exclude", ()),
        )
        status = 503 if problem else 200
        if path != "/health":
            return await send_page(send, status, f"{problem or 'ok'}\n".encode(), _TEXT)
        state = {"health": "false" if problem else "true", "reason": problem or ""}
        await send_page(send, status, _compact_json(state))


async def _receive_data(receive: Receive) -> tuple[bytes, bool]:
    event = await receive()
    if event["type"] == "http.disconnect":  # an incomplete request must do nothing
        raise ConnectionResetError
    return event["body"], event["more_body"]


async def _refuse_method(send: Send, allowed: bytes) -> None:
    await send_page(send, 405, b"Method Not Allowed\n", _TEXT, (b"allow", allowed))


def _compact_json(value: object) -> bytes:
    """Encode without spaces, because scripts search for `"health":"true"`."""
    return json.dumps(value, separators=(",", ":")).encode()
