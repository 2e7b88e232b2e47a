"""Subscriptions of clients: one task reads the log for all of them, a bounded step each in turn.

Who has everything up to the end of the log rests, however many those are: the write path looks at
each new event once, and wakes those whom it concerns. To a few it delivers the event itself,
because another turn of the loop is a good part of the time that an event is under way; for more it
wakes the task. A client that has no credits left, or does not take what it was sent, is left out of
the round and loses nothing: it goes on from its revision, if need be from disk.

May not: skip an event, or keep one in memory for a slow reader.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable
from typing import Any, ClassVar, Final

import trio

from cluster.access.redaction import redact_events
from cluster.errors import (
    Compacted,
    LimitExceeded,
    Malformed,
    NoLeader,
    Stopping,
    TremulaError,
)
from cluster.protocol import BOOKMARK, ERROR, EVENTS, OK
from cluster.server.arguments import count
from cluster.server.caller import Caller
from cluster.server.faults import Contain
from cluster.server.limits import ServerLimits
from cluster.server.node import ServedNode
from pubsub import log, retention
from pubsub.limits import CREDITS_MAX, READ_BYTES_MAX
from pubsub.reader_index import Interests
from pubsub.subscription import Subscription
from pubsub.topics import Pattern

EARLIEST: Final = "earliest"
LATEST: Final = "latest"
TIME: Final = "time"

AT_ONCE_STREAMS_MAX = 4
AT_ONCE_EVENTS_MAX = 32
"""What the write path may deliver itself: a fraction of a millisecond's work."""
LOOKED_AT_EVENTS_MAX = 1_024
"""New events that the write path looks at for those who rest; after more, each looks itself."""

LEADERLESS_S = 2.0
"""So long may a node that knows no leader, or is no member any more, keep a subscription: another
endpoint may have what it will never hear of. An election is over well before."""


class Stream(ABC):
    """A request that is answered again and again: events in order, until one side ends it."""

    REQUEST: ClassVar[str]  # the name of its row
    __slots__ = ("_streams", "caller", "is_silent", "leaderless", "request_id")

    def __init__(self, streams: Streams, caller: Caller, request_id: int) -> None:
        self.caller = caller
        self.request_id = request_id
        self.is_silent = False  # Nothing was sent since the last round of bookmarks.
        self.leaderless = False  # The node has known no leader since the last look.
        self._streams = streams

    @abstractmethod
    def grant(self, credits: int) -> None:
        """The client takes `credits` more events."""

    @abstractmethod
    def tell_position(self) -> None:
        """Send a bookmark: everything up to this revision was looked at."""

    def begin(self, node: ServedNode) -> None:
        """Send the first response: where it starts."""
        self.tell_position()

    @property
    def is_over(self) -> bool:
        """True once the last response was sent."""
        return self not in self._streams.active

    @abstractmethod
    def pump(self, node: ServedNode, events_max: int) -> bool:
        """Send what comes next, a bounded step of it; True if there may be more at once."""

    def can_rest(self, looked_at: int) -> bool:
        """Whether there is nothing to send until `wake`, or until `Streams` finds an event of
        interest after the revision `looked_at`."""
        return False

    def rise(self, looked_at: int) -> None:  # noqa: B027 - only some ever rest
        """It rests no longer; while it did, nothing up to this revision concerned it."""

    def wake(self) -> None:
        """There may be something to send."""
        self._streams.wake(self)

    def count(self, events: int) -> None:
        """Events were sent."""
        self._streams.events_delivered += events
        self.is_silent = False

    def finish(self, error: TremulaError | None) -> None:
        """Send the last response of the subscription, and end it."""
        if error is None:
            self.caller.send(self.request_id, OK, None)
        else:
            self.caller.send(self.request_id, ERROR, error.to_wire())
        self.end()

    def end(self) -> None:
        """Forget the subscription."""
        self.caller.streams.pop(self.request_id, None)
        self._streams.forget(self)


class SubscriptionStream(Stream):
    """One subscription of one connection. A watch of keys gets every change of them; any other goes
    by what `publish_topics` says when it is served, also of what is older than the setting."""

    REQUEST = "subscribe"
    __slots__ = ("is_following", "is_watch", "subscription")

    def __init__(
        self,
        streams: Streams,
        caller: Caller,
        request_id: int,
        subscription: Subscription,
        is_watch: bool,
    ) -> None:
        super().__init__(streams, caller, request_id)
        self.subscription = subscription
        self.is_watch = is_watch
        self.is_following = False  # It rests at the end of the log, wherever that is.

    def begin(self, node: ServedNode) -> None:
        wanted = self.subscription
        self._streams.interests.add(self, wanted.pattern, wanted.key_prefix)
        super().begin(node)

    def end(self) -> None:
        if not self.is_over:
            wanted = self.subscription
            self._streams.interests.remove(self, wanted.pattern, wanted.key_prefix)
        super().end()

    def can_rest(self, looked_at: int) -> bool:
        wanted = self.subscription
        self.is_following = wanted.credits > 0 and wanted.next_revision > looked_at
        return self.is_following or not wanted.credits

    def rise(self, looked_at: int) -> None:
        if self.is_following:
            self.subscription.pass_over(looked_at)
            self.is_following = False

    def grant(self, credits: int) -> None:
        self.subscription.grant(credits)
        self.wake()

    def tell_position(self) -> None:
        if self.is_following:
            self.subscription.pass_over(self._streams.looked_at)
        revision = self.subscription.bookmark()
        if revision is None:
            revision = self.subscription.next_revision - 1
        self.caller.send(self.request_id, BOOKMARK, revision)

    def pump(self, node: ServedNode, events_max: int) -> bool:
        is_published = None if self.is_watch else node.machine.is_published
        pumped = self.subscription.pump(node, events_max, is_published=is_published)
        if pumped.events:
            grants = self.caller.authorizer.restricted_grants
            events = pumped.events if grants is None else redact_events(pumped.events, grants)
            self.caller.send(self.request_id, EVENTS, (pumped.first_number, events))
            self.count(len(pumped.events))
        if pumped.bookmark is not None:
            self.caller.send(self.request_id, BOOKMARK, pumped.bookmark)
            self.is_silent = False
        if pumped.compacted is not None:
            self.finish(Compacted(pumped.compacted.first_revision))
        return pumped.more


class Streams:
    """All subscriptions of a node's client port."""

    def __init__(
        self, node: ServedNode, limits: ServerLimits, flush: Callable[[], None], contain: Contain
    ) -> None:
        self._contain = contain
        self.active: dict[Stream, None] = {}
        self.interests: Interests[SubscriptionStream] = Interests()
        self.looked_at = node.machine.revision  # up to there no event concerns who rests
        self.events_delivered = 0
        self._awake: dict[Stream, None] = {}  # those of the active that do not rest
        self.node = node
        self._limits = limits
        self._flush = flush
        self._wake = trio.Event()

    @property
    def resting(self) -> int:
        """How many wait for an event that concerns them, or for credits."""
        return len(self.active) - len(self._awake)

    def check_room(self, caller: Caller) -> None:
        """Refuse one more than a caller may have."""
        actual, maximum = len(caller.streams) + 1, self._limits.subscriptions_max
        if actual > maximum:
            raise LimitExceeded("subscriptions_max", actual, maximum)

    def add(self, stream: Stream) -> None:
        """Start a stream."""
        stream.caller.streams[stream.request_id] = stream
        self.active[stream] = None
        try:
            stream.begin(self.node)
        except Exception as error:
            stream.finish(self._contain(stream.REQUEST, error))
        self.wake(stream)

    def wake(self, stream: Stream) -> None:
        """It can take more."""
        if stream in self.active:
            self._rouse(stream, self.looked_at)
            self._wake.set()

    def forget(self, stream: Stream) -> None:
        """It has ended."""
        self.active.pop(stream, None)
        self._awake.pop(stream, None)

    def applied(self) -> None:
        """Entries were applied: deliver to a few at once, to many in their turn."""
        if not self.active:
            self.looked_at = self.node.machine.revision
            return
        self._look()
        if len(self._awake) > AT_ONCE_STREAMS_MAX:
            self._wake.set()
            return
        more = False
        for stream in list(self._awake):
            more |= stream.caller.is_slow or self._pump(stream, AT_ONCE_EVENTS_MAX)
        self._flush()
        if more:
            self._wake.set()

    def _look(self) -> None:
        """Wake those whom a new event concerns. HOT."""
        newest, seen = self.node.machine.revision, self.looked_at
        if newest == seen:
            return
        if self.resting:
            events = self.node.read_events(seen + 1, LOOKED_AT_EVENTS_MAX, READ_BYTES_MAX)
            if len(events) == newest - seen:
                concerned = self.interests.concerned
                for event in events:
                    for reader in concerned(event.topic, event.key):
                        if reader not in self._awake:
                            self._rouse(reader, event.revision - 1)
            else:  # they are too many, or retention took some: each finds out what that means
                for stream in self.active:
                    self._rouse(stream, seen)
        self.looked_at = newest

    def _rouse(self, stream: Stream, looked_at: int) -> None:
        stream.rise(looked_at)
        self._awake[stream] = None

    def _pump(self, stream: Stream, events_max: int) -> bool:
        """See `Stream.pump`; who has all that there is may rest."""
        try:
            more = stream.pump(self.node, events_max)
        except Exception as error:
            stream.finish(self._contain(stream.REQUEST, error))
            return False
        if not more and stream.can_rest(self.looked_at):
            self._awake.pop(stream, None)
        return more

    def stop(self) -> None:
        """End all of them: their readers go on at another node."""
        for stream in list(self.active):
            stream.finish(Stopping())

    async def run(self) -> None:
        """Deliver, until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._tell_positions)
            nursery.start_soon(self._end_leaderless)
            while True:
                await self._wake.wait()
                self._wake = trio.Event()
                await self._deliver(nursery)

    async def _deliver(self, nursery: trio.Nursery) -> None:
        ready = deque(self._awake)
        while ready:
            stream = ready.popleft()
            if stream not in self.active:
                continue
            if stream.caller.is_slow:
                if not stream.caller.draining:
                    stream.caller.draining = True
                    nursery.start_soon(self._wake_when_drained, stream.caller)
                continue
            if self._pump(stream, self._limits.events_per_turn):
                ready.append(stream)
            self._flush()
            await trio.lowlevel.cancel_shielded_checkpoint()

    async def _wake_when_drained(self, caller: Caller) -> None:
        await caller.session.drain()
        caller.draining = False
        self._wake.set()

    async def _tell_positions(self) -> None:
        """A reader can tell "nothing happened" from "cut off": silence has a longest length."""
        while True:
            await trio.sleep(self._limits.bookmark_s)
            for stream in list(self.active):
                if stream.is_silent and not stream.caller.is_slow:
                    stream.tell_position()
                stream.is_silent = True
            self._flush()

    async def _end_leaderless(self) -> None:
        """Two looks at which nobody leads end a subscription."""
        while True:
            await trio.sleep(LEADERLESS_S / 2)
            is_leaderless = self.node.leader is None
            for stream in list(self.active):
                if is_leaderless and stream.leaderless:
                    stream.finish(NoLeader())
                stream.leaderless = is_leaderless
            self._flush()


def subscribe(
    streams: Streams,
    caller: Caller,
    request_id: int,
    pattern: str,
    start: Any,
    credits: int,
    watch: bool | str | None,
) -> None:
    """`subscribe [pattern, start, credits, watch]`: of a watch of keys perhaps their prefix."""
    streams.check_room(caller)
    first, intact_from = _start_of(streams.node, start)
    key_prefix = watch if isinstance(watch, str) else ""
    subscription = Subscription(
        Pattern(pattern), first, min(credits, CREDITS_MAX), intact_from, key_prefix
    )
    caller.detach(request_id)
    is_watch = isinstance(watch, str) or bool(watch)
    streams.add(SubscriptionStream(streams, caller, request_id, subscription, is_watch))


def credit(caller: Caller, request_id: int, credits: int) -> None:
    """`credit`: the client takes more. The stream may have ended meanwhile."""
    if (stream := caller.streams.get(request_id)) is not None:
        stream.grant(credits)


def cancel(caller: Caller, request_id: int) -> None:
    """`cancel`: the client takes no more."""
    if (stream := caller.streams.get(request_id)) is not None:
        stream.finish(None)


def _start_of(node: ServedNode, start: Any) -> tuple[int, int]:
    """The revision at which a subscription starts: a number, a word, ["time", wall_ms] or
    ["earliest", revision]; and the one from which on nothing may be missing. Who begins with
    the earliest or at a time takes what retention has left until then."""
    if start == LATEST:
        first = node.machine.revision + 1
        return first, first
    if type(start) is int and 1 <= start < 2**63:
        return start, start
    connection = node.machine.connection
    intact_from = retention.trimmed_to(connection) + 1
    if start == EARLIEST:
        return log.first_revision(connection), intact_from
    if isinstance(start, list) and len(start) == 2 and count(start[1]):
        if start[0] == TIME:
            return log.revision_at_or_after(connection, start[1]), intact_from
        if start[0] == EARLIEST:
            return max(start[1], log.first_revision(connection)), intact_from
    raise Malformed('a start is a revision from 1 on, "latest", "earliest" or ["time", wall_ms]')
