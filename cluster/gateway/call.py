"""One HTTP request in the hands of its route."""

from __future__ import annotations

import asyncio
import gc
from collections.abc import Callable, Mapping
from typing import Any, Final, TypeVar
from urllib.parse import unquote

from starlette.requests import Request
from starlette.responses import Response

from cluster.gateway.arguments import parse_text
from cluster.gateway.bodies import JSON, dumps, plain
from cluster.gateway.callers import Caller
from cluster.gateway.headers import headers_of, parse_query
from cluster.gateway.request import Received
from cluster.gateway.service import Service
from cluster.protocol import LINEARIZABLE

T = TypeVar("T")

PREFIX: Final = "/api/v1"
STREAM_PATH: Final = f"{PREFIX}/events/stream"
BREAK_GLASS: Final = b"tremula-break-glass"
"""With a reason: no veto rule is asked (docs/guides/veto.md)."""
INLINE_BODY_BYTES_MAX: Final = 32 * 1024
"""A JSON body up to this size is decoded on the event loop, in at most some 20 ms."""


class Call(Received):
    """What was asked, and the client to ask the cluster with."""

    def __init__(self, request: Request, service: Service, caller: Caller) -> None:
        super().__init__(request, service)
        self.caller = caller
        self.client = caller.client
        if reason := headers_of(request.scope).get(BREAK_GLASS):
            self.client = caller.client.breaking_glass(_text_of(reason))
        self.path: Mapping[str, str] = request.path_params
        if "%" in request.scope["path"]:
            self.path = {name: unquote(value) for name, value in self.path.items()}
        query = request.scope["query_string"]
        self.query: Mapping[str, str] = parse_query(query) if query else {}
        # The complete body, and its members if the route takes JSON. Set before the handler runs.
        self.body = b""
        self.fields: dict[str, Any] = {}

    def count(self, name: str, default: int | None = None) -> int | None:
        """A number of the query."""
        text = self.query.get(name)
        return default if text is None else parse_text(name, int, text)

    def revision(self) -> int:
        """That of the path."""
        return self.number("revision")

    def number(self, name: str) -> int:
        """A number of the path."""
        value: int = parse_text(name, int, self.path[name])
        return value

    def flag(self, name: str) -> bool:
        """Whether the query says `name`, `name=true` or `name=1`."""
        return bool(parse_text(name, bool, self.query.get(name, "false")))

    @property
    def level(self) -> str:
        """How fresh a read must be."""
        return self.query.get("level", LINEARIZABLE)

    async def decode(self, function: Callable[..., T], *arguments: Any) -> T:
        """Call a function whose cost grows with the body: in a thread if the body is large."""
        if len(self.body) <= INLINE_BODY_BYTES_MAX:
            return function(*arguments)
        loop = asyncio.get_running_loop()
        return await loop.run_in_executor(self.service.decoder, _without_gc, function, *arguments)

    async def ask(self, name: str, *arguments: Any) -> Any:
        """Any request of the cluster."""
        return await self.client.request(name, list(arguments))


def answer(value: object, headers: dict[str, str] | None = None, status: int = 200) -> Response:
    """A value as JSON."""
    return Response(dumps(plain(value)), status, headers, JSON)


def _without_gc(function: Callable[..., T], *arguments: Any) -> T:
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
