"""An HTTP request as a route's function sees it.

app.py creates a `RouteCall` for each request. The route's function reads `path`, `query` and `body`
or `fields` from it, and calls `send_request`, which reaches the cluster with the caller's token.
Large JSON is converted in a separate thread, so that other requests continue.
"""

import asyncio
import gc
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from time import monotonic
from typing import Any, Final
from urllib.parse import unquote

from starlette.requests import Request
from starlette.responses import Response

from cluster.gateway.backend.callers import GatewayCaller
from cluster.gateway.backend.service import Service
from cluster.gateway.protocol.bodies import JSON, dumps, parsed_bytes, plain
from cluster.gateway.protocol.headers import headers_of, parse_query
from cluster.gateway.requests.arguments import parse_text
from cluster.gateway.requests.incoming import IncomingRequest
from tremula.client.api.requesting import WAIT_ROUND_MS
from tremula.errors import TremulaError
from tremula.events.event import Event
from tremula.protocol import LINEARIZABLE

PREFIX: Final = "/api/v1"
STREAM_PATH: Final = f"{PREFIX}/events/stream"
BREAK_GLASS: Final = b"tremula-break-glass"
"""The header that bypasses veto rules. Its value is the reason (docs/reference/veto-rules.md)."""
INLINE_BODY_BYTES_MAX: Final = 32 * 1024
"""A JSON body up to this size is decoded on the event loop, in at most some 20 ms."""


class RouteCall(IncomingRequest):
    """The parsed request, and the caller's client of the cluster."""

    def __init__(self, request: Request, service: Service, caller: GatewayCaller) -> None:
        super().__init__(request, service)
        self.caller = caller
        self.client = caller.client
        if reason := headers_of(request.scope).get(BREAK_GLASS):
            self.client = caller.client.breaking_glass(_text_of(reason))
        self.has_idempotency_key = False  # `client` sends mutations with an idempotency key
        self.path: Mapping[str, str] = request.path_params
        if "%" in request.scope["path"]:
            self.path = {name: unquote(value) for name, value in self.path.items()}
        query = request.scope["query_string"]
        self.query: Mapping[str, str] = parse_query(query) if query else {}
        # The complete body, and its members if the route takes JSON. Set before the handler runs.
        self.body = b""
        self.fields: dict[str, Any] = {}

    def count(self, name: str, default: int | None = None) -> int | None:
        """Return an integer parameter of the query."""
        text = self.query.get(name)
        return default if text is None else parse_text(name, int, text)

    def revision(self) -> int:
        """Return the revision in the path."""
        return self.number("revision")

    def number(self, name: str) -> int:
        """Return an integer parameter of the path."""
        value: int = parse_text(name, int, self.path[name])
        return value

    def flag(self, name: str) -> bool:
        """Return whether the query has `name`, `name=true` or `name=1`."""
        return bool(parse_text(name, bool, self.query.get(name, "false")))

    @property
    def level(self) -> str:
        """The consistency level for reads."""
        return self.query.get("level", LINEARIZABLE)

    async def decode[T](self, function: Callable[..., T], *arguments: Any) -> T:
        """Call a function whose cost grows with this request's body."""
        return await self.convert(len(self.body), function, *arguments)

    async def convert[T](self, size: int, function: Callable[..., T], *arguments: Any) -> T:
        """Call a function that processes `size` bytes: in the decoder thread if that is large.

        Each caller queues only one call for that thread at a time, so that callers take turns.
        """
        if size <= INLINE_BODY_BYTES_MAX:
            return function(*arguments)
        async with self.caller.decoder_turn:
            return await decode_body(self.service, size, function, *arguments)

    async def respond_with_events(self, value: object, events: Iterable[Event]) -> Response:
        """Return a JSON response for a value that contains these events."""
        return await self.convert(parsed_bytes(events), json_response, value)

    async def send_request(self, name: str, *arguments: Any) -> Any:
        """Send a request to the cluster as the caller."""
        return await self.client.request(name, list(arguments))

    async def poll(self, name: str, *arguments: Any) -> Any:
        """Long-poll for as many seconds as the query's `wait` gives. Return the result, or None.

        The request `name` must take a timeout as its last argument, and return None when it
        expires.
        """
        deadline = monotonic() + (self.count("wait") or 0)
        while True:
            left_ms = max(1, int((deadline - monotonic()) * 1_000))
            result = await self.send_request(name, *arguments, min(left_ms, WAIT_ROUND_MS))
            if result is not None or left_ms <= WAIT_ROUND_MS or self.service.closing.is_set():
                return result

    async def keep_for_retries(self, value: Any) -> Any:
        """Return `value`, or for a retry with an idempotency key, the value of the first response.

        The cluster stores only the result of a mutation. Use this for data that is read afterwards.
        """
        if self.has_idempotency_key:
            with suppress(TremulaError):  # the mutation is committed, so this must not refuse it
                if first := await self.send_request("idempotency.attach", value):
                    return first[0]
        return value


def json_response(
    value: object, headers: dict[str, str] | None = None, status: int = 200
) -> Response:
    """Return a JSON response."""
    return Response(dumps(plain(value)), status, headers, JSON)


async def decode_body[T](
    service: Service, body_bytes: int, function: Callable[..., T], *arguments: Any
) -> T:
    """Call a function whose cost grows with a body: in a thread if the body is large."""
    if body_bytes <= INLINE_BODY_BYTES_MAX or service.decoder is None:
        return function(*arguments)
    loop = asyncio.get_running_loop()
    return await loop.run_in_executor(service.decoder, _without_gc, function, *arguments)


def _without_gc[T](function: Callable[..., T], *arguments: Any) -> T:
    """Call a decoder. JSON has no cycles, and a collection would hold the GIL for all of it."""
    gc.disable()
    try:
        return function(*arguments)
    finally:
        gc.enable()


def _text_of(value: bytes) -> str:
    """Decode free text in a header: curl and Go send UTF-8, browsers and Python send Latin-1."""
    try:
        return value.decode()
    except UnicodeDecodeError:
        return value.decode("latin-1")
