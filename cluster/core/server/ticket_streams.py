"""Subscriptions that have a ticket of their own, on a connection that many tickets share.

Any other stream ends with its connection when the client's rights change or expire. This one checks
its ticket before each delivery, and ends alone (docs/adr/0036-stream-tickets.md).
"""

from math import inf
from typing import Any, Final

import trio

from cluster.core.access.event_permissions import needs_for_output
from cluster.core.config.server_limits import ServerLimits
from cluster.core.machine.access.tickets import TicketScope
from cluster.core.machine.machine import Machine
from cluster.core.server.authorizer import Authorizer
from cluster.core.server.caller import Caller
from cluster.core.server.context import ReadContext
from cluster.core.server.node import ServedNode
from cluster.core.server.streams import Streams, SubscriptionStream
from pubsub.subscription import Subscription
from tremula.errors import Forbidden, Overloaded, Rejected
from tremula.events.topics import OUTPUT_TOPIC
from tremula.protocol import BOOKMARK, TICKET_STREAMS

LINGER_S: Final = 2.0
"""How long a shared connection outlasts its last ticket, so that each stream gets its error."""


def check(context: ReadContext, caller: Caller, ticket: str) -> None:
    """`ticket.check`: raise Unauthorized unless the ticket is valid."""
    _present(context.node, caller, ticket)


def _present(node: ServedNode, caller: Caller, ticket: str) -> Authorizer:
    authorizer = caller.authorizer.for_ticket(ticket)
    if caller.authorizer.admitted.shares_tickets:  # it stays open as long as one of its tickets
        caller.expire_at(authorizer.admitted.until_s + LINGER_S, node.wall_ms())
    return authorizer


def _check_job_exists(node: ServedNode, scope: TicketScope | None, arguments: list[Any]) -> None:
    """Raise Rejected if a job's own ticket is refused because the job was deleted."""
    pattern, *_, key = arguments
    is_own_job = pattern == OUTPUT_TOPIC and key is not None and scope == (pattern, key, None)
    if is_own_job and not needs_for_output(key, node.machine.connection):
        raise Rejected("unknown_job", f"job {key} no longer exists") from None


class TicketAccess:
    """The permission that a ticket gives to one subscription."""

    __slots__ = ("_arguments", "_caller", "_checked", "_ticket", "authorizer", "expires_ms")

    def __init__(self, node: ServedNode, caller: Caller, ticket: str, arguments: list[Any]) -> None:
        """Raises Unauthorized, Forbidden, or Rejected for a deleted job."""
        self._caller = caller
        self._ticket = ticket
        self._arguments = arguments
        self._checked = node.machine.fingerprints  # replaced whenever any rights may have changed
        self.authorizer = self._authorize(node)
        self.expires_ms = round(self.authorizer.admitted.until_s * 1000)

    def is_due(self, machine: Machine, wall_ms: int) -> bool:
        """Return whether `check` is needed. Hot path."""
        return machine.fingerprints is not self._checked or self.expires_ms <= wall_ms

    def check(self, node: ServedNode) -> None:
        """Raise Unauthorized or Forbidden if the ticket no longer allows the subscription."""
        authorizer, self._checked = self.authorizer, node.machine.fingerprints
        has_expired = self.expires_ms <= node.wall_ms()
        if has_expired or authorizer.current_rights() is not authorizer.admitted:
            self.authorizer = self._authorize(node)

    def _authorize(self, node: ServedNode) -> Authorizer:
        authorizer = _present(node, self._caller, self._ticket)
        try:
            authorizer.check("subscribe", self._arguments)
        except Forbidden:
            _check_job_exists(node, authorizer.admitted.ticket, self._arguments)
            raise
        return authorizer


class TicketStream(SubscriptionStream):
    """A subscription with the rights of its ticket."""

    HAS_HEARTBEATS = False  # a gateway notices a lost connection without thousands of them
    __slots__ = ("_siblings", "access")

    def __init__(
        self,
        siblings: TicketStreams,
        caller: Caller,
        request_id: int,
        subscription: Subscription,
        is_watch: bool,
        access: TicketAccess,
    ) -> None:
        super().__init__(siblings.streams, caller, request_id, subscription, is_watch)
        self._siblings = siblings
        self.access = access
        self.grants = access.authorizer.restricted_grants

    def begin(self, node: ServedNode) -> None:
        self._siblings.add(self)
        super().begin(node)

    def end(self) -> None:
        self._siblings.active.pop(self, None)
        super().end()

    def send_new_position(self) -> None:
        """Send a bookmark, unless the client has it already."""
        if self.is_following:
            self.subscription.skip_to(self._streams.scanned_to)
        if (revision := self.subscription.bookmark()) is not None:
            self.caller.send(self.request_id, BOOKMARK, revision)

    def pump(self, node: ServedNode, events_max: int) -> bool:
        if self.access.is_due(node.machine, node.wall_ms()):
            self.access.check(node)
            self.grants = self.access.authorizer.restricted_grants
        self._siblings.reported_to = None
        return super().pump(node, events_max)


class TicketStreams:
    """All such streams of a node. They cost nothing while the log and all rights stay the same."""

    def __init__(self, streams: Streams, limits: ServerLimits) -> None:
        self.streams = streams
        self.active: dict[TicketStream, None] = {}
        self.reported_to: int | None = None  # the end of the log, if all have sent their position
        self._limits = limits
        self._reviewed: object = None  # the machine's fingerprints
        self._next_expiry_ms = inf
        self._next_report_at = -inf

    def check_limit(self) -> None:
        """Raise Overloaded if no further stream fits."""
        if len(self.active) >= self._limits.ticket_streams_max:
            raise Overloaded(TICKET_STREAMS, self._limits.ticket_streams_max)

    def add(self, stream: TicketStream) -> None:
        self.active[stream] = None
        self._next_expiry_ms = min(self._next_expiry_ms, stream.access.expires_ms)

    def review(self) -> None:
        """End idle streams whose ticket is no longer valid, and send bookmarks that are due."""
        if self.active:
            self._wake_due()
            self._report_positions()

    def _wake_due(self) -> None:
        """Leave the checks to `pump`, so that thousands of them take turns with Raft."""
        machine, wall_ms = self.streams.node.machine, self.streams.node.wall_ms()
        if machine.fingerprints is self._reviewed and wall_ms < self._next_expiry_ms:
            return
        self._reviewed = machine.fingerprints
        self._next_expiry_ms = min(stream.access.expires_ms for stream in self.active)
        for stream in self.active:
            if stream.access.is_due(machine, wall_ms):
                stream.wake()

    def _report_positions(self) -> None:
        now = trio.current_time()
        if now < self._next_report_at or self.reported_to == self.streams.scanned_to:
            return
        self._next_report_at = now + self._limits.bookmark_s
        self.reported_to = self.streams.scanned_to
        for stream in self.active:
            if stream.caller.is_slow:
                self.reported_to = None
            else:
                stream.send_new_position()
