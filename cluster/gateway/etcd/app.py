"""The ASGI application: find the method of a call, authenticate it, and report its errors.

The server cancels a call's task when its client disconnects or its deadline passes.
"""

from __future__ import annotations

import asyncio
import json
from contextlib import suppress
from typing import Final
from urllib.parse import parse_qs

from starlette.types import Receive, Scope, Send

from cluster.errors import TremulaError, Unauthorized
from cluster.gateway.etcd import auth, errors, maintenance
from cluster.gateway.etcd import messages as pb
from cluster.gateway.etcd.call import Call
from cluster.gateway.etcd.errors import Code, EtcdError
from cluster.gateway.etcd.exchanges import Exchange, GrpcExchange, JsonExchange, send_page
from cluster.gateway.etcd.methods import METHODS, Method
from cluster.gateway.etcd.view import ClusterView
from cluster.gateway.service import Service

_JSON_PREFIXES: Final = ("/v3/", "/v3beta/")
_GRPC_METHODS: Final = {f"/etcdserverpb.{each.name}": each for each in METHODS}
_JSON_METHODS: Final = {
    prefix + path: each for each in METHODS for path in each.paths for prefix in _JSON_PREFIXES
}
_PAGES: Final = ("/version", "/health", "/livez", "/readyz")
_TEXT: Final = b"text/plain; charset=utf-8"


class Application:
    """Serves the calls of the connections that one version of the TLS files has admitted."""

    def __init__(self, service: Service, view: ClusterView) -> None:
        self._service = service
        self._view = view
        self._streams: dict[Call, asyncio.Timeout] = {}

    def end_streams(self, reason: tuple[Code, str]) -> None:
        """Fail the open streams. NO_LEADER affects only those that asked for a leader."""
        for call, scope in self._streams.items():
            if call.end_reason is None and (call.requires_leader or reason != errors.NO_LEADER):
                call.end_reason = reason
                scope.reschedule(0)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Serve one request. Hot path."""
        if scope["type"] != "http":
            return await send({"type": "websocket.close"})
        headers: dict[bytes, bytes] = dict(scope["headers"])
        call = Call(self._service, self._view, scope["client"][0])
        exchange: Exchange
        if headers.get(b"content-type", b"").startswith(b"application/grpc") and b"te" in headers:
            method, exchange = _GRPC_METHODS.get(scope["path"]), GrpcExchange(call, receive, send)
        elif scope["method"] == "POST" and scope["path"].startswith(_JSON_PREFIXES):
            method, exchange = _JSON_METHODS.get(scope["path"]), JsonExchange(call, receive, send)
        else:
            return await self._serve_page(scope, send)
        try:
            return await self._serve(method, call, exchange, scope, headers)
        except EtcdError as error:
            failure = error
        except TremulaError as error:
            failure = errors.etcd_error(error)
        except OSError:
            return None  # the client has disconnected
        except Exception as error:
            self._service.report_fault(scope, error)
            failure = EtcdError(Code.INTERNAL, "tremula: internal error; see the node's log")
        finally:
            if call.reserved_bytes:
                call.reserve(-call.reserved_bytes)
        with suppress(OSError):
            await exchange.end(failure)

    async def _serve(
        self,
        method: Method | None,
        call: Call,
        exchange: Exchange,
        scope: Scope,
        headers: dict[bytes, bytes],
    ) -> None:
        if method is None:
            raise EtcdError(Code.UNIMPLEMENTED, f"tremula: {scope['path']} is not supported")
        if b"origin" in headers:  # any site can make a browser send requests to this machine
            raise EtcdError(Code.PERMISSION_DENIED, "tremula: requests of browsers are refused")
        call.is_stream = method.is_stream
        if (headers.get(b"hasleader") or headers.get(b"grpc-metadata-hasleader")) == b"true":
            call.requires_leader = True
            if self._view.is_leaderless:
                raise EtcdError(*errors.NO_LEADER)
        if (tls := scope["extensions"].get("tls")) and tls["client_cert_chain"]:
            call.certificate = auth.identity_of(tls["client_cert_chain"][0])
        if method.is_public:
            request = await exchange.read(method.request)
            return await exchange.respond(await method.handler(call, request))
        given = headers.get(b"token") or headers.get(b"authorization")
        token = given.decode("latin-1").removeprefix("Bearer ") if given else ""
        try:
            async with self._service.lease(token, call.address, call.certificate) as call.caller:
                call.client = call.caller.client
                if method.is_stream:
                    return await self._serve_stream(method, call, exchange)
                response = await method.handler(call, await exchange.read(method.request))
        except Unauthorized:
            if token:
                raise
            refusal = errors.PERMISSION_DENIED if call.certificate else errors.USER_EMPTY
            raise EtcdError(*refusal) from None
        await exchange.respond(response)

    async def _serve_stream(self, method: Method, call: Call, exchange: Exchange) -> None:
        if self._service.closing.is_set():
            raise EtcdError(*errors.STOPPED)
        turn = asyncio.Lock()

        async def send(response: pb.Message) -> None:
            async with turn:
                await exchange.send(response)

        try:
            async with asyncio.timeout(None) as self._streams[call]:
                await method.handler(call, exchange.read_stream(method.request), send)
        except TimeoutError:
            raise EtcdError(*(call.end_reason or errors.TIMED_OUT)) from None
        finally:
            del self._streams[call]
        await exchange.end(None)

    async def _serve_page(self, scope: Scope, send: Send) -> None:
        """Serve the pages that need no credentials."""
        path = scope["path"]
        if path not in _PAGES and path not in _JSON_METHODS:
            return await send_page(send, 404, b"404 page not found\n", _TEXT)
        if path not in _PAGES or scope["method"] not in ("GET", "HEAD"):
            return await send_page(send, 405, b"Method Not Allowed\n", _TEXT)
        if path == "/version":
            return await send_page(send, 200, _compact_json(maintenance.VERSION))
        query = parse_qs(scope["query_string"].decode("latin-1"))
        problem = await maintenance.health_problem(
            self._service,
            self._view,
            needs_leader=path != "/livez" and query.get("serializable") != ["true"],
            needs_space=path == "/health" and "NOSPACE" not in query.get("exclude", ()),
        )
        status = 503 if problem else 200
        if path != "/health":
            return await send_page(send, status, f"{problem or 'ok'}\n".encode(), _TEXT)
        health = {"health": "false" if problem else "true", "reason": problem or ""}
        await send_page(send, status, _compact_json(health))


def _compact_json(value: object) -> bytes:
    """Encode without spaces, because scripts search for `"health":"true"`."""
    return json.dumps(value, separators=(",", ":")).encode()
