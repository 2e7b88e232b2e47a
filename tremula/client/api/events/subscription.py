"""A subscription that survives reconnects and yields events in order.

After a reconnect it resumes after the last event received, so this object loses and repeats
nothing. A new subscription can continue from `position`. It never buffers more events than the
credits that it has granted.

A credit lets the node send one event. A *bookmark* is a revision up to which the node has sent all
matching events. The dispatcher calls `link_up` for each new connection (a link), and the link calls
the `take_` methods with what arrives.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable
from typing import Any, Final

from tremula.client.api.results import Event, event_from_wire
from tremula.client.connection.dispatcher import Dispatcher
from tremula.client.connection.link import Link
from tremula.errors import (
    Closed,
    HistoryChanged,
    NoLeader,
    NotLeader,
    Overloaded,
    Stopping,
    Timeout,
    TremulaError,
    from_wire,
)
from tremula.events import ancestry
from tremula.lazy_imports import trio
from tremula.protocol import REPLY_UNTIL

_START_S_MAX: Final = 5.0  # a program may start before its cluster does
log: Final = logging.getLogger("tremula.client")

Start = int | str | list[Any]
"""A revision, "latest", "earliest", ["time", wall_ms] or ["earliest", revision]."""


def is_request(event: Event) -> bool:
    """Return whether an event was published with `emit`, and so expects a reply."""
    return not event.is_system and REPLY_UNTIL in event.headers


class Subscription:
    """An async iterator of events. Close it with `close` or `async with`."""

    def __init__(
        self,
        dispatcher: Dispatcher,
        pattern: str,
        start: Start,
        credits: int,
        key_prefix: str | None = None,
        wanted: Callable[[Event], bool] = lambda event: True,
        *,
        queue: str | None = None,
        key: str | None = None,
    ) -> None:
        """With `key_prefix`, watch keys regardless of `publish_topics`. `wanted` filters events.

        `queue` asks for the cancellations of only that queue, if the node supports it. `key`
        selects the events of one key.
        """
        self.position: int | None = None  # the log has been read up to this revision
        self._dispatcher = dispatcher
        self._pattern = pattern
        self._start = start  # where the next link has to start
        # A reader that starts at "earliest" or a time accepts gaps from retention on every link.
        self._tolerates_compaction = start == "earliest" or isinstance(start, list)
        self._credits = credits
        self._key_prefix = key_prefix
        self._queue = queue
        self._key = key
        self._event_filter = wanted
        self._link: Link | None = None
        self._cluster_id: str | None = None  # of the node that reported the position
        self._next_revision = 0
        self._id = 0
        self._next_number = 1
        # Events and bookmarks (integers) that were received but not yet returned.
        self._received: deque[Event | int] = deque()
        self._credits_used = 0  # credits used up and not granted again
        self._ended: TremulaError | None = None
        self._changed = trio.Event()
        dispatcher.subscribe(self)

    def __aiter__(self) -> Subscription:
        return self

    async def __anext__(self) -> Event:
        """Wait for the next event. Raises Compacted, HistoryChanged and other permanent errors."""
        while True:
            event = self.next_nowait()
            if event is not None:
                return event
            if self._ended is not None:
                raise self._ended
            self._changed = trio.Event()
            await self._changed.wait()

    async def __aenter__(self) -> Subscription:
        """Wait until "latest" is a revision, so that the block's own writes cannot precede it."""
        try:
            with trio.move_on_after(_START_S_MAX):
                while self._start == "latest" and self._ended is None:
                    self._changed = trio.Event()
                    await self._changed.wait()
                return self
        except BaseException:
            self.close()
            raise
        log.warning('no node has started the subscription to "%s" yet', self._pattern)
        return self

    async def __aexit__(self, *exception: object) -> None:
        self.close()

    def next_nowait(self) -> Event | None:
        """Return the next buffered event, or None. `position` advances in either case."""
        while self._received:
            item = self._received.popleft()
            if isinstance(item, int):
                self.position = item
                continue
            self.position = item.revision
            self._use_credit()
            if self._event_filter(item):
                return item
        return None

    def close(self) -> None:
        """Close the subscription. Buffered events stay readable."""
        self._dispatcher.unsubscribe(self)
        if self._link is not None:
            self._link.close_sink(self._id)
            self._link = None
        self._end(Closed())

    def link_up(self, link: Link) -> None:
        """Subscribe on a new connection, after the last event that was received."""
        if error := self._history_change(link.cluster_id):
            self._dispatcher.unsubscribe(self)
            self._end(error)
            return
        waiting = sum(1 for item in self._received if not isinstance(item, int))
        self._link = link
        self._next_number = 1
        granted = max(0, self._credits - waiting)
        self._credits_used = self._credits - waiting - granted
        self._id = link.open_sink(self, self._arguments(granted))

    def _arguments(self, credits: int) -> list[Any]:
        """Return the arguments of `subscribe`."""
        args: list[Any] = [self._pattern, self._start, credits]
        if self._key_prefix is not None:
            args.append(self._key_prefix)
        elif self._queue is not None:
            args += [None, self._queue]
        elif self._key is not None:
            args += [None, None, self._key]
        return args

    def link_lost(self) -> None:
        """Keep the buffered events, and wait for the next connection."""
        self._link = None

    def client_closed(self) -> None:
        """End the subscription, because no further connection will come."""
        self._link = None
        self._end(Closed())

    def take_events(self, first_number: int, events: list[Any]) -> None:
        """Buffer events. A gap in their numbers means a lost event, so the link is closed."""
        if first_number != self._next_number and self._link is not None:
            self._link.session.close(f"event {self._next_number} of a subscription is missing")
            return
        self._next_number += len(events)
        for fields in events:
            self._received.append(event_from_wire(fields))
        self._resume_at(events[-1][0] + 1)
        self._notify()

    def take_bookmark(self, revision: int) -> None:
        """Note a bookmark. It becomes the `position` once the events before it were returned."""
        if self._start == "latest":
            self._notify()
        self._resume_at(revision + 1)
        if self._received and isinstance(self._received[-1], int):
            self._received[-1] = revision
        elif self._received:
            self._received.append(revision)
        else:
            self.position = revision

    def take_change(self, kind: str, partition: int, token: int) -> None:
        """Do nothing: only consumer groups have partitions."""

    def take_end(self, error: list[Any] | None) -> None:
        """Handle the end of the stream: try another node, or keep the error for the reader."""
        problem = Closed() if error is None else from_wire(error)
        link, self._link = self._link, None
        if isinstance(problem, (Stopping, NoLeader, NotLeader, Overloaded, Timeout)):
            if link is not None:  # Resume on the next link.
                link.session.close(f"trying another endpoint: {problem}")
            return
        self._dispatcher.unsubscribe(self)
        self._end(problem)

    def _history_change(self, cluster_id: str | None) -> HistoryChanged | None:
        """Check that a cluster has the events up to the position.

        A node sees only the revision, which is ambiguous after a restore with too small a margin.
        """
        if cluster_id is None or self._cluster_id is None:
            return None
        shared = ancestry.shared_until(self._cluster_id, cluster_id)
        if self._next_revision <= shared + 1:
            return None
        restores = ancestry.ancestors_of(cluster_id)
        following = (each.next_revision for each in restores if each.last_revision == shared)
        return HistoryChanged(next(following, shared + 1), shared)

    def _resume_at(self, revision: int) -> None:
        self._next_revision = revision
        if self._link is not None:
            self._cluster_id = self._link.cluster_id
        self._start = ["earliest", revision] if self._tolerates_compaction else revision

    def _use_credit(self) -> None:
        """Grant credits in halves, so that the node never waits for a reader that keeps up."""
        self._credits_used += 1
        if self._link is not None and self._credits_used * 2 >= self._credits:
            self._link.grant(self._id, self._credits_used)
            self._credits_used = 0

    def _end(self, error: TremulaError) -> None:
        if self._ended is None:
            self._ended = error
        self._notify()

    def _notify(self) -> None:
        """Wake the reader."""
        self._changed.set()
