"""Serve `etcd.watches`: a stream of watches that share one window of credits.

A client opens a stream, and adds watches to it with `etcd.watch`. A watch is *lagging* while the
key history may have changes that it has not read. The client port calls `pump`, which reads one
bounded step for each lagging watch in turn, for as long as the client has granted credits.

Credits are bytes, so a client that does not read costs one window however many watches it has.
docs/reference/protocol-etcd.md describes the messages.
"""

from collections import deque
from dataclasses import dataclass
from typing import Final

from cluster.core.machine.key_history import history
from cluster.core.server.caller import Caller
from cluster.core.server.node import ServedNode
from cluster.core.server.streams import Stream, Streams
from cluster.features.etcd.watches import Watch, Watches, bounds_of
from tremula.errors import Compacted, Malformed, TremulaError
from tremula.protocol import BOOKMARK, ERROR, EVENTS, OK

CREDIT_BYTES_MAX: Final = 1 << 20
"""Also the size at which a message is cut, so that a large operation takes many turns."""
CHANGE_OVERHEAD_BYTES: Final = 128
READ_COST_ROWS: Final = 8
"""The fixed cost of one read of the history, in addition to its rows."""
ALL_WATCHES: Final = 0


class ServedWatches(Watches):
    """The watches of a client port."""

    def __init__(self, streams: Streams) -> None:
        super().__init__()
        self.streams = streams

    def applied(self) -> None:
        """Serve the watches that new changes concern, together with their writers. Hot path."""
        if self.held and self.scan(self.streams.node.machine):
            self.streams.applied()


@dataclass(eq=False, slots=True)
class StreamedWatch(Watch):
    """The request `etcd.watch`, which lasts until either side ends it."""

    stream: WatchStream
    request_id: int

    def wake(self, first: int) -> None:
        """Queue an idle watch for reading. No change before revision `first` concerns it."""
        if self not in self.stream.lagging:
            self.position = max(self.position, first)
            self.stream.schedule(self)

    def grant(self, credits: int) -> None:
        self.stream.grant(credits)

    def finish(self, error: TremulaError | None) -> None:
        response = (OK, None) if error is None else (ERROR, error.to_wire())
        self.stream.caller.send(self.request_id, *response)
        self.end()

    def end(self) -> None:
        self.stream.remove(self)


class WatchStream(Stream):
    """Reads the history for its lagging watches in turn."""

    REQUEST = "etcd.watches"
    FOLLOWS_LOG = False
    __slots__ = ("_credits", "_members", "_watches", "lagging", "wants_progress")

    def __init__(self, watches: ServedWatches, caller: Caller, request_id: int) -> None:
        super().__init__(watches.streams, caller, request_id)
        self.lagging: dict[StreamedWatch, None] = {}  # in the order of their next turns
        self.wants_progress = False
        self._members: dict[StreamedWatch, None] = {}
        self._watches = watches
        self._credits = 0

    def add(self, watch: StreamedWatch) -> None:
        self._watches.hold(self.caller)
        self._watches.index.add(watch, watch.keys)
        self.caller.streams[watch.request_id] = watch
        self._members[watch] = self.lagging[watch] = None
        self.wake()

    def remove(self, watch: StreamedWatch) -> None:
        if watch in self._members:
            del self._members[watch], self.caller.streams[watch.request_id]
            self.lagging.pop(watch, None)
            self._watches.index.remove(watch, watch.keys)
            self._watches.release(self.caller)

    def schedule(self, watch: StreamedWatch) -> None:
        self.lagging[watch] = None
        self._streams.activate(self, 0)

    def end(self) -> None:
        if not self.is_finished:
            for watch in list(self._members):
                self.remove(watch)
            self._watches.release(self.caller)
            if self._watches.unsent.get(self.caller, (None,))[0] == self.request_id:
                del self._watches.unsent[self.caller]
        super().end()

    def grant(self, credits: int) -> None:
        self._credits = min(self._credits + credits, CREDIT_BYTES_MAX)
        self.wake()

    def can_idle(self, scanned_to: int) -> bool:
        """Return whether the client port may stop calling `pump` until the stream is woken."""
        return bool(self.lagging) or not self.wants_progress  # a lagging one waits for credits

    def send_bookmark(self) -> None:
        """Report the newest revision to the client, if all changes up to it were sent."""
        if not self.lagging and self.caller not in self._watches.unsent:
            self.caller.send(self.request_id, BOOKMARK, self._watches.head)

    def pump(self, node: ServedNode, events_max: int) -> bool:
        """Send the next changes of lagging watches. Return True if more may be ready."""
        unsent = self._watches.unsent
        if self.caller in unsent:  # first, so that neither side holds two large operations
            request_id, messages = unsent[self.caller]
            self.caller.send(request_id, EVENTS, messages.popleft())
            if not messages:
                del unsent[self.caller]
            return True
        self._watches.scan(node.machine)
        head, rows_left = self._watches.head, events_max
        while self.lagging and self._credits > 0 and rows_left > 0:
            watch = next(iter(self.lagging))
            del self.lagging[watch]
            first = watch.position
            try:
                changes = watch.read(node.machine, events_max, self._credits)
            except Compacted as error:
                watch.finish(error)
                changes = []
            else:
                if watch.position <= head:
                    self.lagging[watch] = None
            if changes:
                self._send(watch, changes)
                if self.caller in unsent:
                    return True
            rows_left -= READ_COST_ROWS + watch.position - first
        if self.wants_progress and not self.lagging:
            self._send_progress(head)
        return bool(self.lagging) and self._credits > 0

    def _send(self, watch: StreamedWatch, changes: list[history.HistoryChange]) -> None:
        """Send the first message of these changes, and leave the others in `unsent` for `pump`."""
        messages: deque[object] = deque()
        first = size = 0
        for count, change in enumerate(changes, 1):
            size += CHANGE_OVERHEAD_BYTES + len(change.key)
            size += sum(len(kv.key) + len(kv.value) for kv in (change.kv, change.prev) if kv)
            is_last = count == len(changes)
            if is_last or size >= CREDIT_BYTES_MAX:
                # (credits used, the revision up to which the watch is now complete or None,
                # changes)
                message = size, watch.position - 1 if is_last else None, changes[first:count]
                messages.append((watch.request_id, message))
                self._credits -= size
                first, size = count, 0
        self.caller.send(self.request_id, EVENTS, messages.popleft())
        if messages:
            self._watches.unsent[self.caller] = self.request_id, messages
        self._streams.events_delivered += len(changes)

    def _send_progress(self, head: int) -> None:
        """Tell the client that all watches have reached `head`, unless one starts later.

        The client resumes after the reported revision, which would move such a watch back.
        """
        if all(watch.position <= head + 1 for watch in self._members):
            self.wants_progress = False
            self.caller.send(self.request_id, EVENTS, (ALL_WATCHES, (0, head, ())))


def open_stream(watches: ServedWatches, caller: Caller, request_id: int, credits: int) -> None:
    """Serve `etcd.watches`."""
    streams = watches.streams
    bounds_of(streams.node.machine)
    watches.hold(caller)
    watches.scan(streams.node.machine)
    caller.detach(request_id)
    stream = WatchStream(watches, caller, request_id)
    streams.add(stream)
    stream.grant(credits)


def add_watch(
    streams: Streams,
    caller: Caller,
    request_id: int,
    key: bytes,
    end: bytes,
    start: int,
    stream_id: int,
    options: list[str] | None,
) -> None:
    """Serve `etcd.watch`."""
    stream, bounds = _stream_of(caller, stream_id), bounds_of(streams.node.machine)
    position = start or bounds.head + 1
    watch = StreamedWatch(key, end, position, frozenset(options or ()), stream, request_id)
    stream.add(watch)
    caller.detach(request_id)
    caller.send(request_id, BOOKMARK, bounds.head)
    if watch.position < bounds.floor and "resumed" not in watch.options:
        watch.finish(Compacted(bounds.floor))


def request_progress(caller: Caller, stream_id: int) -> None:
    """Serve `etcd.progress`."""
    stream = _stream_of(caller, stream_id)
    stream.wants_progress = True
    stream.wake()


def _stream_of(caller: Caller, stream_id: int) -> WatchStream:
    stream = caller.streams.get(stream_id)
    if not isinstance(stream, WatchStream):
        raise Malformed(f"stream {stream_id} is not open: expected the id of `etcd.watches`")
    return stream
