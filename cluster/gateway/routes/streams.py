"""Stream events as server-sent events or as JSON lines.

The status is sent once a node has confirmed the subscription, and the first message is a position.
During an outage it is sent after 5 s, and the stream later starts at the time of its request.
A reader resumes from any position with `Last-Event-ID` or `?after=`, and misses nothing. A stream
sends a bookmark every 15 s, so that a reader of rare events stays ahead of retention. A slow reader
lags: events are read only as fast as its socket accepts them.
"""

import asyncio
import re
import time
from collections.abc import AsyncGenerator
from contextlib import aclosing, closing, suppress
from random import randrange
from typing import Any, Final

from starlette.responses import Response
from starlette.types import Receive, Scope, Send

from cluster.gateway.backend.callers import VERIFY_TIMEOUT_MS
from cluster.gateway.backend.service import Service
from cluster.gateway.backend.subscriptions import CREDITS, BeyondLog, GatewaySubscription, Selection
from cluster.gateway.protocol.bodies import dumps, event_of, parsed_bytes, plain
from cluster.gateway.requests.arguments import number
from cluster.gateway.requests.route_call import RouteCall, decode_body
from tremula.client.api.results import Event
from tremula.errors import Compacted, Malformed, TremulaError, field_names

Message = tuple[str, int | None, bytes]
"""The kind, the reader's position after it, and the content as JSON.

The kind is "event", "bookmark", "error", "waiting" or "closing". The content of a *bookmark* is a
revision, up to which all matching events were sent. "waiting" replaces it while there is none."""

HEARTBEAT_S: Final = 15.0
SSE: Final = "text/event-stream"
NDJSON: Final = "application/x-ndjson"
KEY_EVENTS: Final = "hooks.kv.*"
WRITE_BYTES: Final = 64 * 1024  # events are joined into one write until it has this size
ENCODED_EVENTS_MAX: Final = 256  # that are cached for other streams, if smaller than one write
RETRY_MS: Final = (500, 3_000)
"""The range of the reconnect delay after a shutdown, which is usually a restart."""
# Proxies hold streams back otherwise.
HEADERS: Final = {"Cache-Control": "no-store", "X-Accel-Buffering": "no"}
_MARKED_ID: Final = re.compile(r"0[0-9]")
"""Matches the id of an error event for history that is gone. A leading zero marks that id, and
leaves it the same number for any client."""
_TIME_ID: Final = re.compile(r"00[0-9]{13}")
"""Matches the id of a stream that has no position yet: two zeros, and its start time in ms."""


async def stream(call: RouteCall) -> Response:
    """`GET /events/stream`: stream new events, or those after a revision."""
    last_id = call.request.headers.get("last-event-id", "")
    if _TIME_ID.fullmatch(last_id):
        start_ms, after = int(last_id), None
    else:
        start_ms, after = None, last_id or call.query.get("after")
    try:
        revision = number(after) if after else None
    except ValueError:
        raise Malformed(f'after must be a revision, got "{after}"') from None
    query, only_requests = call.query, call.flag("requests")
    if "prefix" not in query:
        selection = Selection(query.get("pattern", ">"), query.get("key"), None, only_requests)
    elif "pattern" in query or "key" in query or only_requests:
        raise Malformed("prefix watches keys, and cannot be combined with pattern, key or requests")
    else:
        selection = Selection(KEY_EVENTS, watched_prefix=query["prefix"])
    is_resumed = bool(last_id) and not _MARKED_ID.match(last_id)
    return _EventStream(call, selection, revision, start_ms, is_resumed=is_resumed)


class _EventStream(Response):
    """The response. Until it has sent its status, it raises the error that should be sent."""

    def __init__(
        self,
        call: RouteCall,
        selection: Selection,
        after: int | None,
        start_ms: int | None,
        *,
        is_resumed: bool,
    ) -> None:
        """`is_resumed` is for an EventSource that reconnects. Any error status closes it for good,
        and its page cannot read the reason."""
        self._is_sse = NDJSON not in call.request.headers.get("accept", SSE)
        self.media_type = SSE if self._is_sse else NDJSON
        self.init_headers(HEADERS)
        self._call = call
        self._selection = selection
        self._after = after
        self._start_ms = start_ms  # in place of `after`, for a stream that began in an outage
        self._is_resumed = is_resumed
        self._is_head = call.request.method == "HEAD"
        self._names_bookmarks = call.flag("bookmarks")

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        call, wanted, credits = self._call, self._selection, 0 if self._is_head else CREDITS
        events = call.service.subscribe(call.request, call.caller, wanted, self._after, credits)
        watcher = asyncio.create_task(_close_on_disconnect(receive, events))
        try:
            with closing(events):
                await self._wait_started(events)
                headers = self.raw_headers
                await send({"type": "http.response.start", "status": 200, "headers": headers})
                if not self._is_head:
                    # In this task, each event would resume the frames of all middleware.
                    await asyncio.create_task(self._send_messages(events, send))
                await send({"type": "http.response.body", "body": b""})
        finally:
            watcher.cancel()

    async def _wait_started(self, events: GatewaySubscription) -> None:
        """Wait for the node's confirmation, or raise the error that refuses the stream."""
        requested_ms = round(time.time() * 1000)
        if self._start_ms is not None:
            events.start_at_time(self._start_ms)
        # An error status closes an EventSource permanently, and so would a proxy's 504.
        with suppress(TimeoutError):
            async with asyncio.timeout(VERIFY_TIMEOUT_MS / 1000):
                await wait_confirmed(events, self._call.service)
        if events.is_confirmed:
            return
        try:
            if events.error is not None:
                raise events.error
            if self._after is None and self._start_ms is None:
                self._start_ms = requested_ms
                events.start_at_time(requested_ms)
        except Compacted as error:
            # The EventSource gets an error event instead. That event's id has a leading zero, so
            # the next reconnect gets 410, which closes it.
            if not self._is_resumed or isinstance(error, BeyondLog):
                raise

    async def _send_messages(self, events: GatewaySubscription, send: Send) -> None:
        encode = self._sse if self._is_sse else _ndjson
        heartbeat_s = self._call.count("heartbeat") or HEARTBEAT_S
        async with aclosing(messages(events, self._call.service, heartbeat_s)) as batches:
            async for batch in batches:
                body = b"".join(map(encode, batch))
                await send({"type": "http.response.body", "body": body, "more_body": True})
                del batch, body  # an idle stream would keep them

    def _sse(self, message: Message) -> bytes:
        kind, position, content = message
        if kind == "event":
            return b"id: %d\ndata: %b\n\n" % (position or 0, content)
        if kind == "error":
            mark = b"" if position is None else b"id: 0%d\n" % position
            return b"%bevent: error\ndata: %b\n\n" % (mark, content)
        if kind == "closing":  # spread the reconnects
            return b"retry: %d\n\n" % randrange(*RETRY_MS)
        if kind == "waiting":  # so that a reconnect starts at the same time
            return b"id: 00%013d\n\n" % (self._start_ms or 0)
        if self._names_bookmarks:
            return b"id: %b\nevent: bookmark\ndata: %b\n\n" % (content, content)
        return b"id: %b\n\n" % content  # this moves the reader's position and fires no event


def _ndjson(message: Message) -> bytes:
    kind, _, content = message
    return b'{"%b":%b}\n' % (kind.encode(), content) if content else b""


async def _close_on_disconnect(receive: Receive, events: GatewaySubscription) -> None:
    while (await receive())["type"] != "http.disconnect":
        pass
    events.close()


def error_fields(error: TremulaError) -> dict[str, Any]:
    """Return the fields of an error that ends a stream."""
    fields = {name: getattr(error, name) for name in field_names(type(error))}
    return {**plain(fields), "kind": error.kind, "detail": error.message()}


async def wait_confirmed(events: GatewaySubscription, service: Service) -> None:
    """Wait until a node has confirmed a subscription, it has ended, or the gateway stops."""
    with service.waking_at_shutdown(events.changed):
        while not (events.is_confirmed or events.error or service.closing.is_set()):
            await events.changed.wait()


async def messages(
    events: GatewaySubscription, service: Service, heartbeat_s: float = HEARTBEAT_S
) -> AsyncGenerator[list[Message]]:
    """Yield the messages for each write, after `wait_confirmed` and until the end. Hot path."""
    loop, changed, is_bookmark_due = asyncio.get_running_loop(), events.changed, False
    timer: asyncio.TimerHandle

    def on_heartbeat() -> None:
        nonlocal timer, is_bookmark_due
        timer, is_bookmark_due = loop.call_later(heartbeat_s, on_heartbeat), True
        changed.set()

    timer = loop.call_later(heartbeat_s, on_heartbeat)
    is_confirmation_sent = events.is_confirmed
    try:
        with service.waking_at_shutdown(changed):
            if events.is_confirmed or (events.after is None and events.error is None):
                yield [_bookmark(events)]
            while not service.closing.is_set():
                if events.is_confirmed and not is_confirmation_sent:
                    is_confirmation_sent = True
                    yield [_bookmark(events)]
                elif events.has_buffered:
                    yield await _take_events(events, service)
                elif (error := events.error) is not None:
                    yield [_error(events, error)]
                    return
                elif is_bookmark_due:
                    is_bookmark_due = False
                    yield [_bookmark(events)]
                else:
                    await changed.wait()
            yield [("closing", None, b"")]
    finally:
        timer.cancel()


def _bookmark(events: GatewaySubscription) -> Message:
    """The position covers only the events that were taken, so it never precedes one of them."""
    position = events.position if events.is_confirmed else events.after
    if position is None:
        return "waiting", None, b""
    return "bookmark", position, b"%d" % position


def _error(events: GatewaySubscription, error: TremulaError) -> Message:
    """Return the last message. It has a position only if the reader cannot resume from there."""
    position = events.position if events.is_confirmed else events.after
    content = _line(error_fields(error))
    return "error", position if isinstance(error, Compacted) else None, content


async def _take_events(events: GatewaySubscription, service: Service) -> list[Message]:
    """Encode buffered events. The streams that get the same event share that work. Hot path."""
    batch: list[Message] = []
    size, cache = 0, service.encoded_events
    while size < WRITE_BYTES and (event := events.next_nowait()) is not None:
        known, line = cache.get(event.revision, (None, b""))
        if known != event:  # redaction and erasure change an event, but not its revision
            line = await decode_body(service, parsed_bytes([event]), _event_line, event)
            if len(cache) >= ENCODED_EVENTS_MAX:
                cache.clear()
            if len(line) < WRITE_BYTES:
                cache[event.revision] = event, line
        batch.append(("event", event.revision, line))
        size += len(line)
    return batch


def _event_line(event: Event) -> bytes:
    return _line(event_of(event))


def _line(content: object) -> bytes:
    """Encode JSON without the characters at which some clients, such as httpx, split lines."""
    line = dumps(content)
    if not line.isascii():
        for character in "\x85\u2028\u2029":
            line = line.replace(character.encode(), b"\\u%04x" % ord(character))
    return line
