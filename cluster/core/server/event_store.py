"""Requests that find events: by revision, by filter, or by correlation id.

Queries run in a thread, on their own connections to the state and the index. A lagging or missing
index makes them slower, but does not change their results. The limits of pubsub bound the work for
one response.
"""

from collections.abc import Callable
from functools import partial
from typing import Any

import apsw

from cluster.core.server.context import ReadContext
from cluster.core.server.node import ServedNode
from pubsub import log
from pubsub.index import event_query
from pubsub.index.event_query import Filter, IndexPart, MatchPage
from pubsub.log import read_one
from tremula.errors import Compacted, HistoryChanged
from tremula.events import ancestry
from tremula.events.event import Event
from tremula.events.topics import OUTPUT_TOPIC, Pattern
from tremula.limits.events import (
    QUERY_EXAMINED_MAX,
    READ_BYTES_MAX,
    TRACE_EVENTS_MAX,
    TRACE_EXAMINED_MAX,
)

_HIGHEST = 2**63 - 1


def check_history(node: ServedNode, from_revision: int) -> None:
    """Raise HistoryChanged if a reader resumes after an event that was lost in a restore."""
    if lost := ancestry.lost_with(node.machine.cluster_id, from_revision):
        raise HistoryChanged(lost.next_revision, lost.last_revision)


def read(
    context: ReadContext, from_revision: int, pattern: str | None, limit: int | None
) -> tuple[list[Event], int, int]:
    """`events.read` -> [events, next revision, newest revision]. An empty page need not be the last
    one."""
    node = context.node
    check_history(node, from_revision)
    found = node.read_events(from_revision, context.page_rows(limit), context.limits.page_bytes_max)
    if log.has_gap(found, from_revision):
        lost = node.compacted(pattern or ">", from_revision)
        if lost is not None:
            raise Compacted(lost.first_revision)
    next_revision = found[-1].revision + 1 if found else from_revision
    matches = Pattern(pattern or ">").matches
    found = [event for event in found if matches(event.topic)]
    return found, next_revision, node.machine.revision


def get(context: ReadContext, revision: int) -> Event | None:
    """`events.get` -> the event, or nil if it does not exist yet or any more."""
    return read_one(context.node.read_events, revision)


def kept_from(context: ReadContext, first: int, pattern: str | None) -> int:
    """`events.kept` -> the first revision from which retention has removed no matching event."""
    check_history(context.node, first)
    lost = context.node.compacted(pattern or ">", first)
    return first if lost is None else lost.first_revision


def query(
    context: ReadContext,
    fields: dict[str, Any] | None,
    cursor: int | None,
    limit: int | None,
    descending: bool | None,
    state: apsw.Connection,
) -> MatchPage:
    """`events.query` -> [events, next cursor or nil, newest revision]."""
    rows, bytes_max = context.page_rows(limit), context.limits.page_bytes_max
    return _query(context.node, state, fields or {}, cursor, rows, bytes_max, bool(descending))


def trace(
    context: ReadContext, correlation_id: str | int, limit: int | None, state: apsw.Connection
) -> tuple[list[Event], bool]:
    """`events.trace` -> [events, whether there may be more]."""
    find = partial(
        event_query.trace,
        correlation_id=correlation_id,
        limit=min(limit or TRACE_EVENTS_MAX, TRACE_EVENTS_MAX),
        bytes_max=context.limits.page_bytes_max,
        examined_max=TRACE_EXAMINED_MAX,
    )
    return with_index(context.node, find, state)


def find_events(
    node: ServedNode, state: apsw.Connection, fields: dict[str, Any], limit: int
) -> list[Event]:
    """Return the oldest events that match a filter, for the node's own use.

    Call it in a thread, with a connection of its own to the state.
    """
    found: list[Event] = []
    cursor: int | None = None
    while True:
        page = _query(node, state, fields, cursor, limit - len(found), READ_BYTES_MAX)
        found += page.events
        cursor = page.next_revision
        if cursor is None or len(found) >= limit:
            return found
        state.execute("COMMIT; BEGIN")  # a long snapshot would hold back checkpoints


def with_index[T](
    node: ServedNode,
    find: Callable[[apsw.Connection, list[IndexPart]], T],
    state: apsw.Connection,
) -> T:
    """Run `find` with the index, or without it if the index cannot be read. Runs in a thread."""
    parts = node.open_index()
    try:
        return find(state, parts.sources)
    except apsw.Error as error:
        if parts.connection is None:
            raise  # there is no index, so the error came from the state
        parts.report_error(error)
        return find(state, [])
    finally:
        parts.close()


def _query(
    node: ServedNode,
    state: apsw.Connection,
    fields: dict[str, Any],
    cursor: int | None,
    limit: int,
    bytes_max: int,
    descending: bool = False,
) -> MatchPage:
    low, high = _bounds(state, fields)
    if cursor is not None:
        low, high = (low, min(high, cursor)) if descending else (max(low, cursor), high)
    pattern = fields.get("pattern")
    wanted = Filter(
        None if pattern is None else Pattern(pattern),
        *(fields.get(name) for name in ("key", "actor", "correlation_id", "causation_id")),
    )
    if pattern is None:  # as for the pattern ">"
        wanted = wanted._replace(accepts=lambda event: event.topic != OUTPUT_TOPIC)
    find = partial(
        event_query.query,
        limit=limit,
        bytes_max=bytes_max,
        examined_max=QUERY_EXAMINED_MAX,
        descending=descending,
    )
    return with_index(node, lambda state, parts: find(state, parts, wanted, low, high), state)


def _bounds(state: apsw.Connection, fields: dict[str, Any]) -> tuple[int, int]:
    """Return the first and the last revision that can match a filter."""
    low, high = fields.get("from_revision") or 1, fields.get("to_revision")
    high = _HIGHEST if high is None else high
    if (from_ms := fields.get("from_ms")) is not None:
        low = max(low, log.revision_at_or_after(state, from_ms))
    if (to_ms := fields.get("to_ms")) is not None:
        high = min(high, log.revision_at_or_after(state, to_ms + 1) - 1)
    return low, high
