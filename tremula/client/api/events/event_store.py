"""Client methods that read the event log: single events, queries and traces."""

from collections.abc import AsyncGenerator
from typing import TypedDict, Unpack

from tremula.client.api.requesting import Requesting, TimeoutOptions
from tremula.client.api.results import Event, EventPage, Trace, event_from_wire
from tremula.events.event import Identifier
from tremula.protocol import LINEARIZABLE
from tremula.values.units import Duration


class EventFilter(TypedDict, total=False):
    """Conditions that events must meet. All bounds are inclusive."""

    pattern: str | None  # a pattern of topics, such as "orders.>"
    key: str | None  # the event's key
    actor: str | None  # the principal that caused it
    correlation_id: Identifier | None  # the chain that it belongs to
    causation_id: Identifier | None  # its cause
    from_revision: int | None  # the lowest revision
    to_revision: int | None  # the highest revision
    from_ms: int | None  # the earliest Unix time
    to_ms: int | None  # the latest Unix time


class EventStore(Requesting):
    """The client's methods for reading past events."""

    async def event(
        self, revision: int, *, level: str = LINEARIZABLE, **wait: Unpack[TimeoutOptions]
    ) -> Event | None:
        """Return the event at a revision, or None if it does not exist yet or was removed."""
        fields = await self.request("events.get", [revision, level], **wait)
        return None if fields is None else event_from_wire(fields)

    async def query_events(
        self,
        *,
        cursor: int | None = None,
        limit: int | None = None,
        descending: bool = False,
        level: str = LINEARIZABLE,
        timeout: Duration | None = None,
        **wanted: Unpack[EventFilter],
    ) -> EventPage:
        """Return one page of matching events, oldest or newest first."""
        fields = {name: value for name, value in wanted.items() if value is not None}
        args = [fields, cursor, limit, descending, level]
        rows, following, newest = await self.request("events.query", args, timeout=timeout)
        return EventPage([event_from_wire(row) for row in rows], following, newest)

    async def every_event(
        self,
        *,
        limit: int | None = None,
        descending: bool = False,
        level: str = LINEARIZABLE,
        timeout: Duration | None = None,
        **wanted: Unpack[EventFilter],
    ) -> AsyncGenerator[EventPage]:
        """Yield all pages of at most `limit` events. Concurrent events may be included."""
        cursor: int | None = None
        while True:
            page = await self.query_events(
                cursor=cursor,
                limit=limit,
                descending=descending,
                level=level,
                timeout=timeout,
                **wanted,
            )
            yield page
            cursor = page.cursor
            if cursor is None:
                return

    async def trace_events(
        self,
        correlation_id: Identifier,
        *,
        limit: int | None = None,
        level: str = LINEARIZABLE,
        **wait: Unpack[TimeoutOptions],
    ) -> Trace:
        """Return the events of a correlation, oldest first, and whether there may be more.

        `pubsub.index.trace.tree` arranges them by cause.
        """
        args = [correlation_id, limit, level]
        rows, more = await self.request("events.trace", args, **wait)
        return Trace([event_from_wire(row) for row in rows], more)
