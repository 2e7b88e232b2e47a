"""Events as they happen: server-sent events, or one JSON object a line.

A reader that comes back says how far it was, by `Last-Event-ID` or `?after=`, and misses nothing. A
quiet stream tells every 15 s up to where the log was looked through, so that a reader of rare
events stays ahead of retention. A slow reader lags: nothing is read for it that its socket does not
take.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from random import randrange
from typing import Any, Final

from starlette.responses import Response, StreamingResponse

from cluster.client.asyncio import AsyncioClient, AsyncioSubscription
from cluster.client.results import Event
from cluster.errors import Compacted, Malformed, TremulaError, field_names
from cluster.gateway.arguments import number
from cluster.gateway.bodies import dumps, event_of, plain
from cluster.gateway.call import Call
from cluster.protocol import INTEGER_MAX, LOCAL

Messages = AsyncIterator[tuple[str, int | None, object]]

HEARTBEAT_S: Final = 15.0
SSE: Final = "text/event-stream"
NDJSON: Final = "application/x-ndjson"
CREDITS: Final = 64
"""Events that a reader may keep here; each may have a megabyte."""
RETRY_MS: Final = (500, 3_000)
"""After a stop of the gateway, which is usually a restart."""
# Proxies hold streams back otherwise.
HEADERS: Final = {"Cache-Control": "no-store", "X-Accel-Buffering": "no"}


async def stream(call: Call) -> Response:
    """`GET /events/stream`: from now on, or after a revision."""
    after = call.request.headers.get("last-event-id") or call.query.get("after")
    try:
        revision = number(after) if after else None
    except ValueError:
        raise Malformed(f'after: a revision is needed, not "{after}"') from None
    is_sse = NDJSON not in call.request.headers.get("accept", SSE)
    kind = SSE if is_sse else NDJSON
    pattern, is_asked = call.query.get("pattern", ">"), call.flag("requests")
    await _check_subscription(call, pattern, revision)
    if call.request.method == "HEAD":
        return Response(None, 200, HEADERS, kind)
    events = subscribe(call.client, pattern, revision, only_requests=is_asked)
    told = messages(events, call.service.closing)
    lines = _sse(told) if is_sse else _ndjson(told)
    return StreamingResponse(lines, 200, HEADERS, kind)


async def _check_subscription(call: Call, pattern: str, after: int | None) -> None:
    """Raise the error that the subscription would end with at once, while it can set the status."""
    first = INTEGER_MAX if after is None else after + 1
    kept_from = await call.caller.check("events.kept", first, pattern, LOCAL)
    # An EventSource that resumes cannot read the body of an error, so it gets an error event.
    if kept_from not in (None, first) and not call.request.headers.get("last-event-id"):
        raise Compacted(kept_from)


def subscribe(
    client: AsyncioClient, pattern: str, after: int | None, *, only_requests: bool = False
) -> AsyncioSubscription:
    """Events from now on, or those after a revision."""
    follow = client.requests if only_requests else client.subscribe
    return follow(pattern, "latest" if after is None else after + 1, credits=CREDITS)


def facts_of(error: TremulaError) -> dict[str, Any]:
    """An error in the midst of a stream."""
    facts = {name: getattr(error, name) for name in field_names(type(error))}
    return {**plain(facts), "kind": error.kind, "detail": error.message()}


async def messages(events: AsyncioSubscription, closing: asyncio.Event) -> Messages:
    """What is told, until `closing`: its kind, its revision and its content."""
    closed = asyncio.ensure_future(closing.wait())
    following = asyncio.ensure_future(anext(events))
    try:
        yield "bookmark", await _place(events, following), None
        while True:
            done, _ = await asyncio.wait(
                (following, closed), timeout=HEARTBEAT_S, return_when=asyncio.FIRST_COMPLETED
            )
            if closed in done:
                yield "closing", None, None
                return
            if not done:
                yield "bookmark", await _place(events, following), None
                continue
            try:
                event = following.result()
            except TremulaError as error:
                yield "error", None, facts_of(error)
                return
            following = asyncio.ensure_future(anext(events))
            yield "event", event.revision, event_of(event)
    finally:
        closed.cancel()
        following.cancel()
        events.close()


async def _place(events: AsyncioSubscription, following: asyncio.Future[Event]) -> int | None:
    """Up to where all was told. An event that came while that was asked is not yet, though the
    subscription has handed it out: who resumed there would miss it."""
    position = await events.position()
    return None if following.done() else position


def _line(content: object) -> bytes:
    """Encode JSON without the characters at which some clients, such as httpx, split lines."""
    line = dumps(content)
    if not line.isascii():
        for character in "\x85\u2028\u2029":
            line = line.replace(character.encode(), b"\\u%04x" % ord(character))
    return line


async def _sse(told: Messages) -> AsyncIterator[bytes]:
    async for kind, revision, content in told:
        if kind == "event":
            yield b"id: %d\ndata: %b\n\n" % (revision or 0, _line(content))
        elif kind == "error":
            yield b"event: error\ndata: %b\n\n" % _line(content)
        elif kind == "closing":  # not all at once
            yield b"retry: %d\n\n" % randrange(*RETRY_MS)
        else:  # an id alone moves the reader's place, and is no event for it
            yield b": \n\n" if revision is None else b"id: %d\n\n" % revision


async def _ndjson(told: Messages) -> AsyncIterator[bytes]:
    async for kind, revision, content in told:
        if kind in ("event", "error"):
            yield _line({kind: content}) + b"\n"
        elif revision is not None:
            yield dumps({"bookmark": revision}) + b"\n"
