"""A stream of etcd watches that survives reconnects, for the etcd port.

Each watch resumes after the last revision that it delivered, so nothing is lost or repeated. All
methods and callbacks are synchronous, and run in the client's thread.

The stream is one request to the node, and each watch is another that refers to it. Changes arrive
on the stream. They are limited by credits, counted in bytes: the node uses them up as it sends, and
`release` grants new ones. A *link* is the client's current connection, and a *sink* is the object
that gets the responses to one streaming request.
"""

from dataclasses import dataclass, field
from typing import Any, Final, Protocol

from tremula.client.connection.dispatcher import Dispatcher
from tremula.client.connection.link import Link
from tremula.errors import (
    Closed,
    NoLeader,
    NotLeader,
    Overloaded,
    Stopping,
    Timeout,
    TremulaError,
    from_wire,
)

WINDOW_BYTES: Final = 256 * 1024
"""How much a node may send ahead of the listener. One operation is delivered whole, even if it is
larger."""
PROGRESS_REQUESTS_MAX: Final = 16
"""Pending requests for progress. Further ones share a response."""
_TEMPORARY: Final = (Stopping, NoLeader, NotLeader, Overloaded, Timeout)


class Listener(Protocol):
    """Receives the messages of a stream, in order."""

    def on_created(self, watch: Watch, revision: int) -> None:
        """Handle a watch that a node has accepted. `revision` is the node's current one."""

    def on_changes(self, watch: Watch, revision: int, changes: list[Any], size: int) -> bool:
        """Handle whole operations up to `revision`, and call `release(size)` later.

        Or return False, which closes the stream. After `open` it delivers them again.
        """

    def on_progress(self, revision: int) -> None:
        """Handle the response to `request_progress`."""

    def on_bookmark(self, revision: int) -> None:
        """Handle the periodic report that the positions of quiet watches have advanced."""

    def on_end(self, watch: Watch | None, error: TremulaError) -> None:
        """Handle the end of one watch, or of the whole stream."""


@dataclass(eq=False, slots=True)
class Watch:
    """The arguments of `etcd.watch`, and the sink of that request."""

    stream: WatchStream
    id: int  # for the listener
    key: bytes
    end: bytes
    position: int  # the next revision; 0 until a watch from now on is created
    options: list[str] = field(default_factory=list)
    is_created: bool = False
    request_id: int = 0

    def take_bookmark(self, revision: int) -> None:
        """Handle the node's confirmation of this watch."""
        self.stream.accepted(self, revision)

    def take_end(self, error: list[Any] | None) -> None:
        self.stream.ended(self, error)

    def take_events(self, first_number: int, events: list[Any]) -> None:
        """Do nothing: changes arrive on the stream."""

    def take_change(self, kind: str, partition: int, token: int) -> None:
        """Do nothing: only consumer groups have partitions."""


class WatchStream:
    """Watches that share a window and their progress. Close it with `close`."""

    def __init__(
        self, dispatcher: Dispatcher, listener: Listener, window: int = WINDOW_BYTES
    ) -> None:
        self._dispatcher = dispatcher
        self._listener = listener
        self._window = window
        self._watches: dict[Watch, None] = {}
        self._accepted: dict[int, Watch] = {}  # on the current link, by request id
        self._link: Link | None = None
        self._id = 0
        self._credits = 0  # granted to the node: unused, or used for messages in flight
        self._unreleased = 0
        self._partial: list[Any] = []  # the first messages of a large operation
        self._partial_size = 0
        self._progress_wanted = 0
        self._is_progress_requested = False  # on the current link
        self.open()

    def open(self) -> None:
        """Start all watches at their positions."""
        self._dispatcher.subscribe(self)

    def add(self, watch: Watch) -> None:
        self._watches[watch] = None
        self._open(watch)

    def cancel(self, watch: Watch) -> None:
        """Remove a watch. Nothing more is delivered for it."""
        self._watches.pop(watch, None)
        self._accepted.pop(watch.request_id, None)
        if self._link is not None:
            self._link.close_sink(watch.request_id)
        self._ask_progress()

    def request_progress(self) -> None:
        """Call `on_progress` once all watches have delivered everything that the node has."""
        self._progress_wanted = min(self._progress_wanted + 1, PROGRESS_REQUESTS_MAX)
        self._ask_progress()

    def release(self, size: int) -> None:
        """Let the node send more, because the listener is done with some changes."""
        self._unreleased -= size
        free = self._window - self._unreleased - self._credits
        if self._link is not None and free * 2 >= self._window:
            self._link.grant(self._id, free)
            self._credits += free

    def close(self) -> None:
        self._dispatcher.unsubscribe(self)
        self._leave_link()

    def _leave_link(self) -> None:
        if self._link is not None:
            for watch in self._watches:
                self._link.sinks.pop(watch.request_id, None)  # the node ends them with the stream
            self._link.close_sink(self._id)
        self.link_lost()

    def link_up(self, link: Link) -> None:
        """Open the stream and all of its watches on a new connection."""
        self._link = link
        self._credits = max(0, self._window - self._unreleased)
        self._id = link.open_sink(self, [self._credits], "etcd.watches")
        for watch in list(self._watches):
            self._open(watch)
        self._ask_progress()

    def link_lost(self) -> None:
        """Forget what belongs to the lost connection. The watches keep their positions."""
        self._link = None
        self._accepted.clear()
        self._partial, self._partial_size = [], 0
        self._is_progress_requested = False

    def client_closed(self) -> None:
        """End the stream, because no further connection will come."""
        self.link_lost()
        self._listener.on_end(None, Closed())

    def accepted(self, watch: Watch, revision: int) -> None:
        self._accepted[watch.request_id] = watch
        if not watch.is_created:
            watch.is_created, watch.position = True, watch.position or revision + 1
            self._listener.on_created(watch, revision)
        self._ask_progress()

    def take_events(self, first_number: int, events: list[Any]) -> None:
        """Pass changes or a response to `request_progress` to the listener. Hot path.

        On this stream, `first_number` is the request id of a watch, or 0 for progress.
        """
        size, revision, changes = events
        if not first_number:
            self._advance(revision)
            self._progress_wanted -= 1
            self._is_progress_requested = False
            self._listener.on_progress(revision)
            self._ask_progress()
            return
        self._credits -= size
        self._partial += changes
        self._partial_size += size
        # A large operation comes in parts, and only the last part has a revision.
        if revision is None:
            return
        changes, size = self._partial, self._partial_size
        self._partial, self._partial_size = [], 0
        if (watch := self._accepted.get(first_number)) is None:  # it was cancelled
            self.release(0)
        elif self._listener.on_changes(watch, revision, changes, size):
            watch.position = revision + 1
            self._unreleased += size
        else:
            self.close()

    def take_bookmark(self, revision: int) -> None:
        """Advance the watches to a revision up to which the node has sent all changes."""
        self._advance(revision)
        self._listener.on_bookmark(revision)

    def take_change(self, kind: str, partition: int, token: int) -> None:
        """Do nothing: only consumer groups have partitions."""

    def take_end(self, error: list[Any] | None) -> None:
        """Handle that the node has ended the whole stream."""
        self.ended(None, error)

    def ended(self, watch: Watch | None, error: list[Any] | None) -> None:
        """Resume on another node, or report the end of a watch or of the stream."""
        problem = Closed() if error is None else from_wire(error)
        if isinstance(problem, _TEMPORARY) and (link := self._link) is not None:
            self._leave_link()
            link.session.close(f"trying another endpoint: {problem}")
            return
        if watch is None:
            self.close()
        else:
            self.cancel(watch)
        self._listener.on_end(watch, problem)

    def _open(self, watch: Watch) -> None:
        if self._link is not None:
            options = [*watch.options, "resumed"] if watch.is_created else watch.options
            args = [watch.key, watch.end, watch.position, self._id, options]
            watch.request_id = self._link.open_sink(watch, args, "etcd.watch")

    def _advance(self, revision: int) -> None:
        for watch in self._accepted.values():
            watch.position = max(watch.position, revision + 1)

    def _ask_progress(self) -> None:
        """Ask only once the node knows all watches, because it responds for those that it knows."""
        is_due = self._progress_wanted and not self._is_progress_requested
        if is_due and self._link is not None and len(self._accepted) == len(self._watches):
            self._is_progress_requested = True
            self._link.send_oneway("etcd.progress", [self._id])
