"""Serve subscriptions: one task reads the log for all of them, in bounded steps, round robin.

A stream that has reached the end of the log is idle and costs nothing. The write path checks each
new event once and wakes the streams that match. If there are few, it delivers the event itself,
because another turn of the event loop would add noticeably to the latency. Otherwise it wakes the
task.

A client grants *credits*, one for each event that it can take. One that has no credits left, or
does not read its responses, is skipped and loses nothing: it later continues from its revision,
from disk if necessary. No event is ever skipped, or kept in memory for a slow reader.

`Streams` is the scheduler, and drives each `Stream` through one cycle. While a stream is *awake*,
its `pump` is called to send events. When it has no more, `can_idle` decides whether it becomes
idle. A matching event or new credits lead to `resume`, which skips the events that did not match.
"""

from abc import ABC, abstractmethod
from collections import Counter, deque
from collections.abc import Callable
from typing import Any, ClassVar, Final

import trio

from cluster.core.access.redaction import redact_events
from cluster.core.config.server_limits import ServerLimits
from cluster.core.server.caller import Caller
from cluster.core.server.event_store import check_history
from cluster.core.server.faults import ContainFault
from cluster.core.server.idle_groups import IdleGroups
from cluster.core.server.node import ServedNode
from pubsub.consumer_groups.split_batches import SplitBatches
from pubsub.read_pace import ReadPace
from pubsub.reader_index import ReaderIndex
from pubsub.subscription import Subscription
from tremula.errors import (
    Compacted,
    HistoryChanged,
    LimitExceeded,
    NoLeader,
    Stopping,
    TremulaError,
)
from tremula.limits.events import READ_BYTES_MAX, TAIL_BYTES_MAX
from tremula.protocol import BOOKMARK, ERROR, EVENTS, OK

INLINE_STREAMS_MAX = 4
INLINE_EVENTS_MAX = 32
"""How much the write path may deliver itself: a fraction of a millisecond of work."""
CHECKED_EVENTS_MAX = 4_096
"""How many new events the write path checks for each `CHECKED_STREAMS` subscriptions. Above that,
it wakes them all."""
CHECKED_STREAMS: Final = 256
TURN_S_MAX = 0.02
"""How long streams may catch up with a growing log before Raft runs again."""

LEADERLESS_S = 2.0
"""How long a node keeps a subscription when it has no leader or is no longer a member.

Another node may have events that this one will never get. An election takes much less time.
"""


class Stream(ABC):
    """A request with many responses: events in order, until either side ends it."""

    REQUEST: ClassVar[str]  # the name of its row in the request table
    FOLLOWS_LOG: ClassVar[bool] = True
    HAS_HEARTBEATS: ClassVar[bool] = True  # it repeats its bookmark while it is silent
    __slots__ = ("_streams", "caller", "is_following", "is_silent", "leaderless", "request_id")

    def __init__(self, streams: Streams, caller: Caller, request_id: int) -> None:
        self.caller = caller
        self.request_id = request_id
        self.is_following = False  # It is a subscription, and idle at the end of the log.
        self.is_silent = False  # Nothing was sent since the last round of bookmarks.
        self.leaderless = False  # The node had no leader at the last check.
        self._streams = streams

    @abstractmethod
    def grant(self, credits: int) -> None:
        """Allow `credits` more events to be sent."""

    @abstractmethod
    def send_bookmark(self) -> None:
        """Send a bookmark: the revision up to which the log has been read."""

    def begin(self, node: ServedNode) -> None:
        """Send the first response, which says where the stream starts."""
        self.send_bookmark()

    @property
    def is_finished(self) -> bool:
        """Whether the last response has been sent."""
        return self not in self._streams.active

    @abstractmethod
    def pump(self, node: ServedNode, events_max: int) -> bool:
        """Send a bounded number of events. Return True if more may be ready."""

    def can_idle(self, scanned_to: int) -> bool:
        """Return whether there is nothing to send until `wake` is called, or until `Streams` finds
        a matching event after the revision `scanned_to`."""
        return False

    def resume(self, scanned_to: int) -> None:  # noqa: B027 - only some ever rest
        """Leave the idle state. No event up to `scanned_to` matched in the meantime."""

    def wake(self) -> None:
        """Schedule the stream, because there may be something to send."""
        self._streams.wake(self)

    def count(self, events: int) -> None:
        """Record that events were sent."""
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
        """Remove the stream without sending a response."""
        self.caller.streams.pop(self.request_id, None)
        self._streams.forget(self)


class SubscriptionStream(Stream):
    """A subscription to topics, or a watch of keys.

    A watch gets every change of its keys. Other subscriptions follow the current `publish_topics`
    setting, even for events that are older than the setting.
    """

    REQUEST = "subscribe"
    __slots__ = ("grants", "is_watch", "matched_to", "subscription")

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
        self.grants = caller.authorizer.restricted_grants  # by which events are redacted
        self.matched_to = streams.scanned_to  # `Streams` has found no match after this revision
        subscription.noted_after = streams.scanned_to

    def begin(self, node: ServedNode) -> None:
        wanted = self.subscription
        self._streams.reader_index.add(self, wanted.pattern, wanted.key_prefix, wanted.key)
        super().begin(node)

    def end(self) -> None:
        if not self.is_finished:
            wanted = self.subscription
            self._streams.reader_index.remove(self, wanted.pattern, wanted.key_prefix, wanted.key)
        super().end()

    def can_idle(self, scanned_to: int) -> bool:
        """Return True if the stream has read the whole log, or has no credits left."""
        wanted = self.subscription
        self.is_following = wanted.credits > 0 and wanted.next_revision > scanned_to
        return self.is_following or not wanted.credits

    def resume(self, scanned_to: int) -> None:
        if self.is_following:
            self.subscription.skip_to(scanned_to)
            self.is_following = False

    def note_match(self, revision: int) -> None:
        """Record that a new event matches. Hot path."""
        self.matched_to = revision
        if self.subscription.key is not None:
            self.subscription.note_match(revision)

    def grant(self, credits: int) -> None:
        self.subscription.grant(credits)
        self.wake()

    def send_bookmark(self) -> None:
        if self.is_following:
            self.subscription.skip_to(self._streams.scanned_to)
        revision = self.subscription.bookmark()
        if revision is None:
            revision = self.subscription.next_revision - 1
        self.caller.send(self.request_id, BOOKMARK, revision)

    def pump(self, node: ServedNode, events_max: int) -> bool:
        try:  # not only at the start: a new member learns of a restore with its snapshot
            check_history(node, self.subscription.next_revision)
        except HistoryChanged as error:
            self.finish(error)
            return False
        is_published = None if self.is_watch else node.machine.is_published
        unchecked = self._streams.unchecked_to
        pumped = self.subscription.pump(node, events_max, READ_BYTES_MAX, is_published, unchecked)
        if pumped.events:
            grants = self.grants
            events = pumped.events if grants is None else redact_events(pumped.events, grants)
            self.caller.send(self.request_id, EVENTS, (pumped.first_number, events))
            self.count(len(pumped.events))
        if pumped.bookmark is not None:
            self.caller.send(self.request_id, BOOKMARK, pumped.bookmark)
            self.is_silent = False
        if pumped.compacted is not None:
            self.finish(Compacted(pumped.compacted.first_revision))
        elif self.subscription.next_revision > max(self.matched_to, unchecked):
            self.subscription.skip_to(self._streams.scanned_to)
        return pumped.more and self.subscription.next_revision <= node.machine.revision


class Streams:
    """All streams of a node's client port."""

    def __init__(
        self,
        node: ServedNode,
        limits: ServerLimits,
        flush: Callable[[], None],
        contain: ContainFault,
    ) -> None:
        self._contain_fault = contain
        self.active: dict[Stream, None] = {}
        self.reader_index: ReaderIndex[SubscriptionStream] = ReaderIndex()
        self.exempt: list[Counter[Any]] = []  # by caller, the streams that have another limit
        self._subscriptions: dict[Stream, None] = {}  # the active streams that follow the log
        self.scanned_to = node.machine.revision  # no event up to here matches an idle stream
        self.unchecked_to = 0  # the events from here to `scanned_to` were matched with all streams
        self.events_delivered = 0
        self.on_review: Callable[[], None] = lambda: None  # called every second
        self._with_heartbeats: dict[Stream, None] = {}
        self._awake: dict[Stream, None] = {}  # the active streams that are not idle
        self.idle_groups = IdleGroups(node)
        self.split_batches = SplitBatches()
        self.node = node
        self._limits = limits
        self._flush = flush
        self._pace = ReadPace(self.scanned_to)
        self._wake = trio.Event()

    @property
    def idle_count(self) -> int:
        """The number of streams that wait for a matching event or for credits."""
        return len(self.active) - len(self._awake)

    def check_limit(self, caller: Caller) -> None:
        """Raise LimitExceeded if the caller may not open another stream."""
        actual = len(caller.streams) - sum(counts[caller] for counts in self.exempt) + 1
        maximum = self._limits.subscriptions_max
        if actual > maximum:
            raise LimitExceeded("subscriptions_max", actual, maximum)

    def add(self, stream: Stream) -> None:
        """Start a stream."""
        stream.caller.streams[stream.request_id] = stream
        self.active[stream] = None
        if stream.HAS_HEARTBEATS:
            self._with_heartbeats[stream] = None
        if stream.FOLLOWS_LOG:
            self._subscriptions[stream] = None
        try:
            stream.begin(self.node)
        except Exception as error:
            stream.finish(self._contain_fault(stream.REQUEST, error))
        self.wake(stream)

    def wake(self, stream: Stream) -> None:
        """Schedule a stream that may have something to send."""
        if stream in self.active:
            self.activate(stream, self.scanned_to)
            self._wake.set()

    def forget(self, stream: Stream) -> None:
        """Remove a stream that has ended."""
        self.active.pop(stream, None)
        self._subscriptions.pop(stream, None)
        self._with_heartbeats.pop(stream, None)
        self._awake.pop(stream, None)

    def applied(self) -> None:
        """Deliver newly applied events: to a few streams inline, to many from the task."""
        if not self.active:
            self.scanned_to = self.node.machine.revision
            return
        self._wake_matching()
        if len(self._awake) > INLINE_STREAMS_MAX:
            self._wake.set()
            return
        more = False
        for stream in list(self._awake):
            # One step of any other stream may read many megabytes.
            if stream.FOLLOWS_LOG or not more:
                more |= stream.caller.is_slow or self._pump(stream, INLINE_EVENTS_MAX)
        self._flush()
        if more:
            self._wake.set()

    def _wake_matching(self) -> None:
        """Wake the streams that match a new event. Hot path."""
        newest, seen = self.node.machine.revision, self.scanned_to
        if newest == seen:
            return
        if not (self._subscriptions and (self.idle_count or self.reader_index.keyed_count)):
            self.unchecked_to = newest
        else:
            events_max = CHECKED_EVENTS_MAX * (1 + len(self._subscriptions) // CHECKED_STREAMS)
            events = self.node.read_events(seen + 1, events_max, TAIL_BYTES_MAX)
            if len(events) == newest - seen:
                matching = self.reader_index.readers_for
                for event in events:
                    for reader in matching(event.topic, event.key):
                        if reader not in self._awake:
                            self.activate(reader, event.revision - 1)
                        reader.note_match(event.revision)
            else:  # too many events, or retention removed some: each stream reads for itself
                self.unchecked_to = newest
                for stream in self._subscriptions:
                    self.activate(stream, seen)
        self.scanned_to = newest

    def activate(self, stream: Stream, scanned_to: int) -> None:
        """Include a stream in the next delivery, without starting one."""
        stream.resume(scanned_to)
        self._awake[stream] = None

    def _pump(self, stream: Stream, events_max: int) -> bool:
        """Call `Stream.pump`, and let a stream that has caught up become idle."""
        try:
            more = stream.pump(self.node, events_max)
        except Exception as error:
            stream.finish(self._contain_fault(stream.REQUEST, error))
            return False
        if not more and stream.can_idle(self.scanned_to):
            self._awake.pop(stream, None)
        return more

    def stop(self) -> None:
        """End all streams with `Stopping`, so that their clients continue on another node."""
        for stream in list(self.active):
            stream.finish(Stopping())

    async def run(self) -> None:
        """Deliver events until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._send_bookmarks)
            nursery.start_soon(self._review)
            while True:
                await self._wake.wait()
                self._wake = trio.Event()
                await self._deliver(nursery)

    async def _deliver(self, nursery: trio.Nursery) -> None:
        ready = deque(self._awake)
        while ready:
            self._take_turn(ready, nursery)
            self._flush()
            await trio.lowlevel.cancel_shielded_checkpoint()

    def _take_turn(self, ready: deque[Stream], nursery: trio.Nursery) -> None:
        """Pump the next stream. While the log grows quickly, go on with it and then with others."""
        step = self._limits.events_per_turn
        extra_events = self._pace.extra_events(self.node.machine.revision)
        # A turn ends after this many pumps, after `step` delivered events, or after TURN_S_MAX.
        pumps = 1 + extra_events * len(ready) // step
        delivered_max = self.events_delivered + step
        ends_at = trio.current_time() + TURN_S_MAX
        while ready:
            stream = ready.popleft()
            if stream not in self.active:
                continue
            if stream.caller.is_slow:
                if not stream.caller.draining:
                    stream.caller.draining = True
                    nursery.start_soon(self._wake_when_drained, stream.caller)
                continue
            has_more = self._pump(stream, step)
            # Live deliveries share a turn, which costs more than each of them does.
            pumps -= not stream.is_following
            if not pumps or self.events_delivered >= delivered_max or trio.current_time() > ends_at:
                # After a wake-up, the next round includes this stream and those that were woken.
                if has_more and not self._wake.is_set():
                    ready.append(stream)
                return
            if has_more:
                ready.appendleft(stream)

    async def _wake_when_drained(self, caller: Caller) -> None:
        await caller.session.drain()
        caller.draining = False
        self._wake.set()

    async def _send_bookmarks(self) -> None:
        """Send bookmarks on silent streams, so that clients can tell silence from a lost
        connection."""
        while True:
            await trio.sleep(self._limits.bookmark_s)
            for stream in list(self._with_heartbeats):
                if stream.is_silent and not stream.caller.is_slow:
                    stream.send_bookmark()
                stream.is_silent = True
            self._flush()

    async def _review(self) -> None:
        """End the streams that see no leader at two checks in a row, and call `on_review`."""
        is_leaderless = False
        while True:
            await trio.sleep(LEADERLESS_S / 2)
            was_leaderless, is_leaderless = is_leaderless, self.node.leader is None
            if is_leaderless or was_leaderless:
                for stream in list(self.active):
                    if is_leaderless and stream.leaderless:
                        stream.finish(NoLeader())
                    stream.leaderless = is_leaderless
            self.on_review()
            self._flush()


def credit(caller: Caller, request_id: int, credits: int) -> None:
    """`credit`: allow more events. The stream may not have begun, or may already have ended."""
    if (stream := caller.streams.get(request_id)) is not None:
        stream.grant(credits)
    elif request_id in caller.early_credits:
        caller.early_credits[request_id] += credits


def cancel(caller: Caller, request_id: int) -> None:
    """`cancel`: end a stream or a read."""
    if (stream := caller.streams.get(request_id)) is not None:
        stream.finish(None)
    else:
        caller.cancel_read(request_id)
