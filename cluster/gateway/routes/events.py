"""Routes that publish events and read pages of the log."""

import asyncio
from http import HTTPStatus

from starlette.responses import Response

from cluster.gateway.protocol.problems import problem
from cluster.gateway.requests.arguments import number
from cluster.gateway.requests.route_call import RouteCall, json_response
from cluster.gateway.schemas.parameters import SearchFilter
from tremula.client.api.results import LogPage, event_from_wire
from tremula.client.asyncio import AsyncioSubscription
from tremula.errors import Compacted
from tremula.protocol import LINEARIZABLE


async def publish(call: RouteCall) -> Response:
    """`POST /topics/TOPIC`: the body is the payload."""
    headers, topic, body = call.request.headers, call.path["topic"], call.body
    options = {
        "message_id": headers.get("idempotency-key"),
        "expected_last_revision": call.count("expected_last_revision"),
    }
    given = {name: value for name, value in options.items() if value is not None}
    content_type, key = headers.get("content-type"), call.query.get("key")
    delay_ms = call.count("delay_ms")
    if delay_ms is not None:
        arguments = [topic, key, body, content_type, None, given or None, delay_ms]
        return json_response(
            {"id": await call.send_request("publish_later", *arguments)}, status=202
        )
    revision = await call.send_request(
        "publish", topic, key, body, content_type, None, given or None
    )
    return json_response({"revision": revision}, status=201)


async def page(call: RouteCall) -> Response:
    """`GET /events?after=R&pattern=P&wait=30`: return the next events and the next position."""
    pattern, key = call.query.get("pattern"), call.query.get("key")
    wait_s = call.count("wait", 0) or 0
    found = await _read_page(call, (call.count("after") or 0) + 1, call.level)
    is_end = found.next_revision > found.newest_revision
    if not found.events and is_end and wait_s:
        async with call.client.subscribe(pattern or ">", found.next_revision, key=key) as events:
            if not await _wait_for_event(events, call.service.closing, wait_s):
                position = await events.position() or found.next_revision - 1
                return json_response({"events": [], "next": position, "newest": position})
        found = await _read_page(call, found.next_revision, LINEARIZABLE)
    following = found.next_revision - 1
    return await call.respond_with_events(
        {"events": found.events, "next": following, "newest": found.newest_revision}, found.events
    )


async def _read_page(call: RouteCall, first: int, level: str) -> LogPage:
    """Read the events from a revision on. Those of one key are found in the index."""
    pattern, key, limit = call.query.get("pattern"), call.query.get("key"), call.count("limit")
    if key is None:
        return await call.client.read_events(first, pattern=pattern, limit=limit, level=level)
    found = await call.client.query_events(
        pattern=pattern, key=key, from_revision=first, limit=limit, level=level
    )
    # A search omits removed events without notice. This also finds those removed meanwhile.
    kept_from = await call.send_request("events.kept", first, pattern, level)
    if kept_from != first:
        raise Compacted(kept_from)
    following = found.cursor or max(first, found.newest_revision + 1)
    return LogPage(found.events, following, found.newest_revision)


async def _wait_for_event(
    events: AsyncioSubscription, closing: asyncio.Event, wait_s: float
) -> bool:
    """Return whether an event arrives before the timeout and before the gateway stops."""
    following, closed = asyncio.ensure_future(anext(events)), asyncio.ensure_future(closing.wait())
    both = (following, closed)
    try:
        done, _ = await asyncio.wait(both, timeout=wait_s, return_when=asyncio.FIRST_COMPLETED)
        return following in done and following.result() is not None
    finally:
        following.cancel()
        closed.cancel()


async def search(call: RouteCall) -> Response:
    """`GET /events/search`: search for events by their fields."""
    wanted = {
        name: call.count(name) if name.endswith(("revision", "_ms")) else call.query[name]
        for name in SearchFilter.__annotations__
        if name in call.query
    }
    for name in ("correlation_id", "causation_id"):
        if name in wanted:
            wanted[name] = _identifier(call.query[name])
    rows, cursor, newest = await call.send_request(
        "events.query", wanted, call.count("cursor"), call.count("limit"), call.flag("descending"),
        call.level,
    )  # fmt: skip
    return await _respond_with_rows(call, rows, cursor=cursor, newest=newest)


async def trace(call: RouteCall) -> Response:
    """`GET /traces/ID`: return the events with a correlation id."""
    identifier = _identifier(call.path["correlation_id"])
    rows, more = await call.send_request(
        "events.trace", identifier, call.count("limit"), call.level
    )
    return await _respond_with_rows(call, rows, more=more)


async def get_event(call: RouteCall) -> Response:
    """`GET /events/REVISION`."""
    revision = call.revision()
    event = await call.client.event(revision, level=call.level)
    if event is None:
        detail = f"event {revision} does not exist yet, or retention has removed it"
        return problem(HTTPStatus.NOT_FOUND, detail, kind="unknown_event")
    return await call.respond_with_events(event, [event])


async def dead_letter(call: RouteCall) -> Response:
    """`GET /groups/GROUP/letters/REVISION`: return a dead letter, with its event if it is
    stored."""
    found = dict(
        await call.send_request("dlq.show", call.path["group"], call.revision(), call.level)
    )
    fields = found.pop("event")
    event = None if fields is None else event_from_wire(fields)
    return await call.respond_with_events({**found, "event": event}, [event] if event else [])


async def topics(call: RouteCall) -> Response:
    """`GET /topics`."""
    arguments = [call.query.get("after"), call.count("limit"), call.level]
    rows, more = await call.send_request("topics.list", *arguments)
    found = [{"topic": name, "newest": revision} for name, revision in rows]
    return json_response({"topics": found, "more": more})


def _identifier(text: str) -> int | str:
    """Return a correlation or causation id: a revision of this cluster, or any other string."""
    try:
        return number(text)
    except ValueError:
        return text


async def _respond_with_rows(
    call: RouteCall, rows: list[list[object]], **fields: object
) -> Response:
    events = [event_from_wire(row) for row in rows]
    return await call.respond_with_events({"events": events, **fields}, events)
