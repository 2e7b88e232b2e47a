"""Continue the trace of an HTTP request that has a `traceparent` header."""

from starlette.types import ASGIApp, Message, Receive, Scope, Send

from cluster.gateway.protocol.headers import headers_of
from tremula.runtime.tasks.tracing import Span
from tremula.values.traceparent import normalized

TRACEPARENT = b"traceparent"


async def serve_traced(app: ASGIApp, scope: Scope, receive: Receive, send: Send) -> None:
    """Serve a request inside a span. An invalid header is ignored, as W3C Trace Context says."""
    parent = normalized(headers_of(scope)[TRACEPARENT].decode("latin-1"))
    if parent is None or scope["type"] != "http":
        return await app(scope, receive, send)
    method = scope["method"]
    span = Span(method, "SERVER", [parent], {"http.request.method": method})
    attributes: dict[str, str | int] = {}
    status = 0

    async def send_and_note(message: Message) -> None:
        nonlocal status
        if message["type"] == "http.response.start":
            status = attributes["http.response.status_code"] = message["status"]
        await send(message)

    try:
        with span.as_current():
            await app(scope, receive, send_and_note)
    finally:
        if (route := scope.get("route")) is not None:  # its template: the path may contain a key
            attributes["http.route"] = route.path_format
            span.rename(f"{method} {route.path_format}")
        span.end(str(status) if status >= 500 else None, attributes)
