"""Stream events as server-sent events or as JSON lines.

A reader resumes with `Last-Event-ID` or `?after=` and misses nothing. A quiet stream sends a
bookmark every 15 s, so that a reader of rare events stays ahead of retention. A slow reader lags:
events are read only as fast as its socket accepts them.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator
from random import randrange
from typing import Any, Final

from starlette.responses import Response, StreamingResponse

from cluster.gateway.backend.service import Service
from cluster.gateway.protocol.bodies import dumps, event_of, parsed_bytes, plain
from cluster.gateway.requests.arguments import number
from cluster.gateway.requests.route_call import RouteCall, decode_body
from tremula.client.api.results import Event
from tremula.client.asyncio import AsyncioClient, AsyncioSubscription
from tremula.errors import (
    Compacted,
    Forbidden,
    HistoryChanged,
    Malformed,
    TremulaError,
    field_names,
)
from tremula.protocol import INTEGER_MAX, LOCAL, prefix_range

# (kind, revision, content). The kind is "event", "bookmark", "error" or "closing". A *bookmark* has
# only a revision, up to which all matching events were sent.
Messages = AsyncIterator[tuple[str, int | None, object]]

HEARTBEAT_S: Final = 15.0
SSE: Final = "text/event-stream"
NDJSON: Final = "application/x-ndjson"
KEY_EVENTS: Final = "hooks.kv.*"
CREDITS: Final = 64
"""Events that are buffered for one reader. Each may have a megabyte."""
RETRY_MS: Final = (500, 3_000)
"""The range of the reconnect delay after a shutdown, which is usually a restart."""
# Proxies hold streams back otherwise.
HEADERS: Final = {"Cache-Control": "no-store", "X-Accel-Buffering": "no"}
_GONE: Final = (Compacted.kind, HistoryChanged.kind)
_MARKED_ID: Final = re.compile(r"0[0-9]")
"""Matches the id of an error event for history that is gone. A leading zero marks that id, and
leaves it the same number for any client."""


async def stream(call: RouteCall) -> Response:
    """`GET /events/stream`: stream new events, or those after a revision."""
    last_id = call.request.headers.get("last-event-id", "")
    after = last_id or call.query.get("after")
    try:
        revision = number(after) if after else None
    except ValueError:
        raise Malformed(f'after must be a revision, got "{after}"') from None
    is_sse = NDJSON not in call.request.headers.get("accept", SSE)
    kind = SSE if is_sse else NDJSON
    pattern, only_requests = call.query.get("pattern", ">"), call.flag("requests")
    prefix = call.query.get("prefix")
    if prefix is not None and ("pattern" in call.query or only_requests):
        raise Malformed("prefix watches keys, and cannot be combined with pattern or requests")
    try:
        await _check_start(call, pattern if prefix is None else KEY_EVENTS, revision)
    except Forbidden:
        if prefix is None:
            raise
        # A grant for the prefix is enough. The stream itself then reports a compaction.
        await call.caller.check("range", *prefix_range(prefix), 1, None, True, LOCAL)
    except Compacted:
        # An EventSource that resumes cannot read the body of an error, so it gets an error event.
        # That event's id has a leading zero, so the next reconnect gets 410, which closes it.
        if not last_id or _MARKED_ID.match(last_id):
            raise
    if call.request.method == "HEAD":
        return Response(None, 200, HEADERS, kind)
    events = subscribe(call.client, pattern, revision, only_requests=only_requests, prefix=prefix)
    items = messages(events, call.service, call.count("heartbeat") or HEARTBEAT_S)
    lines = _sse(items, revision) if is_sse else _ndjson(items)
    return StreamingResponse(lines, 200, HEADERS, kind)


async def _check_start(call: RouteCall, pattern: str, after: int | None) -> None:
    """Raise the error that the stream would end with at once, while it can set the status."""
    first = INTEGER_MAX if after is None else after + 1
    kept_from: int | None = await call.caller.check("events.kept", first, pattern, LOCAL)
    if kept_from is not None and kept_from != first:
        raise Compacted(kept_from)


def subscribe(
    client: AsyncioClient,
    pattern: str,
    after: int | None,
    *,
    only_requests: bool = False,
    prefix: str | None = None,
) -> AsyncioSubscription:
    """Subscribe to new events, or to those after a revision."""
    start = "latest" if after is None else after + 1
    if prefix is not None:
        return client.watch(prefix, start, credits=CREDITS)
    follow = client.requests if only_requests else client.subscribe
    return follow(pattern, start, credits=CREDITS)


def error_fields(error: TremulaError) -> dict[str, Any]:
    """Return the fields of an error that ends a stream."""
    fields = {name: getattr(error, name) for name in field_names(type(error))}
    return {**plain(fields), "kind": error.kind, "detail": error.message()}


async def messages(
    events: AsyncioSubscription, service: Service, heartbeat_s: float = HEARTBEAT_S
) -> Messages:
    """Yield the kind, revision and content of each message, until the gateway stops."""
    closed = asyncio.ensure_future(service.closing.wait())
    following = asyncio.ensure_future(anext(events))
    try:
        yield "bookmark", await _bookmark(events, following), None
        while True:
            done, _ = await asyncio.wait(
                (following, closed), timeout=heartbeat_s, return_when=asyncio.FIRST_COMPLETED
            )
            if closed in done:
                yield "closing", None, None
                return
            if not done:
                yield "bookmark", await _bookmark(events, following), None
                continue
            try:
                event = following.result()
            except TremulaError as error:
                yield "error", None, error_fields(error)
                return
            following = asyncio.ensure_future(anext(events))
            content = await decode_body(service, parsed_bytes([event]), event_of, event)
            yield "event", event.revision, content
    finally:
        closed.cancel()
        following.cancel()
        events.close()


async def _bookmark(events: AsyncioSubscription, following: asyncio.Future[Event]) -> int | None:
    """Return the revision up to which all events were sent.

    Return None if an event arrived meanwhile: the position covers it although it is not sent yet,
    so a reader that resumed there would miss it.
    """
    position = await events.position()
    return None if following.done() else position


def _line(content: object) -> bytes:
    """Encode JSON without the characters at which some clients, such as httpx, split lines."""
    line = dumps(content)
    if not line.isascii():
        for character in "\x85\u2028\u2029":
            line = line.replace(character.encode(), b"\\u%04x" % ord(character))
    return line


async def _sse(items: Messages, position: int | None) -> AsyncIterator[bytes]:
    async for kind, revision, content in items:
        position = position if revision is None else revision
        if kind == "event":
            yield b"id: %d\ndata: %b\n\n" % (revision or 0, _line(content))
        elif kind == "error":
            is_gone = isinstance(content, dict) and content["kind"] in _GONE
            mark = b"id: 0%d\n" % position if is_gone and position is not None else b""
            yield b"%bevent: error\ndata: %b\n\n" % (mark, _line(content))
        elif kind == "closing":  # spread the reconnects
            yield b"retry: %d\n\n" % randrange(*RETRY_MS)
        else:  # an id without data moves the reader's position and fires no event
            yield b": \n\n" if revision is None else b"id: %d\n\n" % revision


async def _ndjson(items: Messages) -> AsyncIterator[bytes]:
    async for kind, revision, content in items:
        if kind in ("event", "error"):
            yield _line({kind: content}) + b"\n"
        elif revision is not None:
            yield dumps({"bookmark": revision}) + b"\n"
