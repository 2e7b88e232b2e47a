"""The ASGI application: route each request, and turn each error into a response."""

import asyncio
from functools import partial
from http import HTTPStatus

from starlette.applications import Starlette
from starlette.exceptions import HTTPException
from starlette.requests import ClientDisconnect, Request
from starlette.responses import Response
from starlette.routing import Route as PathRoute
from starlette.routing import WebSocketRoute
from starlette.types import ASGIApp, Message, Receive, Scope, Send
from starlette.websockets import WebSocket
from uvicorn.protocols.utils import ClientDisconnected

from cluster.gateway.backend.nodes import Nodes
from cluster.gateway.backend.service import Service
from cluster.gateway.listener.serving import hosting_clients
from cluster.gateway.pages import dashboard, openapi, reference
from cluster.gateway.pipeline.idempotency import respond_once
from cluster.gateway.pipeline.middleware import Middleware
from cluster.gateway.pipeline.validation import RouteValidator
from cluster.gateway.protocol import problems
from cluster.gateway.protocol.headers import forwarded_prefix, header
from cluster.gateway.requests.arguments import arguments_of
from cluster.gateway.requests.route_call import PREFIX, STREAM_PATH, RouteCall, json_response
from cluster.gateway.routes.sockets import Socket
from cluster.gateway.routes.table import ROUTES, Route
from cluster.gateway.webhooks.incoming import Receiver
from tremula.client.api.requesting import join_pages
from tremula.errors import ConnectionLost, TremulaError
from tremula.events.topics import did_you_mean
from tremula.values.units import as_duration

_ROW_BYTES = 256  # an estimate, by which a long list is encoded in a thread


def make_app(service: Service, nodes: Nodes) -> Middleware:
    """Build the application with its middleware."""

    def bind(route: Route) -> PathRoute:
        return PathRoute(PREFIX + route.path, _Endpoint(route, service), methods=[route.method])

    async def connect(websocket: WebSocket) -> None:
        try:
            async with service.caller(websocket, is_stream=True) as caller:
                await caller.check("ping")
                await Socket(websocket, service, caller).serve()
        except TremulaError as error:  # before the handshake; later errors are sent as messages
            await websocket.send_denial_response(problems.error_response(error))

    async def describe(request: Request) -> Response:
        document = await asyncio.to_thread(openapi.document)
        return json_response({**document, "servers": [{"url": forwarded_prefix(request) + PREFIX}]})

    app = _Application(
        routes=[
            WebSocketRoute(STREAM_PATH, connect),
            *map(bind, ROUTES),
            PathRoute(f"{PREFIX}/openapi.json", describe),
            PathRoute(reference.REFERENCE_PATH, reference.serve),
            *(
                PathRoute(each.path, Receiver(each, service).receive, methods=["POST"])
                for each in service.settings.incoming
            ),
            PathRoute("/", dashboard.redirect_to_dashboard),
            PathRoute(dashboard.DASHBOARD_PATH.rstrip("/"), dashboard.redirect_to_dashboard),
            PathRoute(f"{dashboard.DASHBOARD_PATH}{{name:path}}", dashboard.serve),
        ],
        lifespan=lambda _: hosting_clients(service, nodes),
    )
    app.router.redirect_slashes = False
    app.state.nodes = nodes
    app.state.service = service
    return Middleware(app, service)


class _Application(Starlette):
    """Starlette with one error layer instead of two, which cost a tenth of a request's time."""

    def build_middleware_stack(self) -> ASGIApp:
        """Return the function that handles every request."""

        async def serve(scope: Scope, receive: Receive, send: Send) -> None:
            is_started = False

            async def send_and_note(message: Message) -> None:
                nonlocal is_started
                is_started = True
                await send(message)

            try:
                await self.router(scope, receive, send_and_note)
            except HTTPException as error:
                await _routing_error(scope, error)(scope, receive, send)
            except ClientDisconnect, ClientDisconnected:
                pass  # the client has left during its body, a wait or a WebSocket handshake
            except asyncio.CancelledError:
                if not is_started and scope["type"] == "http":  # the server would respond with 500
                    lost = ConnectionLost("the gateway has stopped")
                    await problems.error_response(lost)(scope, receive, send)
                raise
            except Exception as error:
                self.state.service.report_fault(scope, error)
                if not is_started:  # otherwise the server closes the connection
                    await _internal_error()(scope, receive, send)

        return serve


class _Endpoint:
    """One route. A request keeps its client until the whole response or stream is sent."""

    def __init__(self, route: Route, service: Service) -> None:
        self._route = route
        self._is_stream = PREFIX + route.path == STREAM_PATH
        self._validator = RouteValidator(route)
        self._service = service

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        request = Request(scope, receive)
        try:
            async with self._service.caller(request, is_stream=self._is_stream) as caller:
                call = RouteCall(request, self._service, caller)
                try:
                    response = await _respond(self._route, self._validator, call)
                finally:
                    call.release()
                await response(scope, receive, send)
        except TremulaError as error:  # nothing was sent yet: a stream reports its own errors
            await problems.error_response(error)(scope, receive, send)


async def _respond(route: Route, validator: RouteValidator, call: RouteCall) -> Response:
    if call.query or validator.required_query:
        validator.check_query(call.query)
    validator.check_head(call.request.scope)
    call.body = await call.read_body()  # on every route: an incomplete request must do nothing
    if route.body is not bytes and (call.body or validator.required_fields):
        content_type = header(call.request, b"content-type") or ""
        call.fields = await call.decode(validator.decode_fields, call.body, content_type)
    if route.takes_key and (key := header(call.request, b"idempotency-key")) is not None:
        return await respond_once(route, call, key, partial(_handle, route, call))
    return await _handle(route, call)


async def _handle(route: Route, call: RouteCall) -> Response:
    """Call the route's function, or send the request that the route names."""
    if not isinstance(route.handler, str):
        return await route.handler(call)
    texts = {**call.query, **call.path}
    arguments = await call.decode(arguments_of, route.handler, call.fields, texts)
    if route.request.paged_by:
        given = dict(zip(route.request.argument_names, arguments, strict=False))
        rows = await join_pages(call.client.request, route.handler, **given)
        return await call.convert(len(rows) * _ROW_BYTES, json_response, rows)
    result = await call.client.request(
        route.handler, arguments, timeout=as_duration(route.timeout_ms)
    )
    if route.row_type is route.request.result:
        result = dict(zip(route.row_type._fields, result, strict=False))
    elif route.row_type is not None:
        result = [dict(zip(route.row_type._fields, row, strict=False)) for row in result]
    return json_response({route.result: result} if route.result else result)


def _routing_error(scope: Scope, error: HTTPException) -> Response:
    status = HTTPStatus(error.status_code)
    if status != HTTPStatus.NOT_FOUND:
        is_method = status == HTTPStatus.METHOD_NOT_ALLOWED
        detail = f"this path does not support {scope['method']}" if is_method else error.detail
        return problems.problem(status, detail, dict(error.headers or {}))
    path = scope["path"].removeprefix(PREFIX)
    hint = did_you_mean(path, [route.path for route in ROUTES]) or f"; see {PREFIX}/openapi.json"
    return problems.problem(HTTPStatus.NOT_FOUND, f"no route matches {scope['path']}{hint}")


def _internal_error() -> Response:
    return problems.problem(
        HTTPStatus.INTERNAL_SERVER_ERROR, "internal error; see the gateway's log",
        outcome="unknown",
    )  # fmt: skip
