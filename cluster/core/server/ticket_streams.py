"""Subscriptions that have a ticket of their own, on a connection that many tickets share.

Any other stream ends with its connection when the client's rights change or expire. This one checks
its ticket before each delivery, and ends alone (docs/adr/0036-stream-tickets.md).
"""

from __future__ import annotations

from typing import Any, Final

from cluster.core.machine.machine import Machine
from cluster.core.server.authorizer import Authorizer
from cluster.core.server.caller import Caller
from cluster.core.server.context import ReadContext
from cluster.core.server.node import ServedNode
from cluster.core.server.streams import Streams, SubscriptionStream
from pubsub.subscription import Subscription
from tremula.protocol import BOOKMARK

LINGER_S: Final = 2.0
"""How long a shared connection outlasts its last ticket, so that its streams end by themselves."""


def check(context: ReadContext, caller: Caller, ticket: str) -> None:
    """`ticket.check`: raise Unauthorized unless the ticket is valid."""
    _present(context.node, caller, ticket)


def _present(node: ServedNode, caller: Caller, ticket: str) -> Authorizer:
    authorizer = caller.authorizer.for_ticket(ticket)
    if caller.authorizer.admitted.shares_tickets:  # it stays open as long as one of its tickets
        caller.expire_at(authorizer.admitted.until_s + LINGER_S, node.wall_ms())
    return authorizer


class TicketAccess:
    """The permission that a ticket gives to one subscription."""

    __slots__ = ("_arguments", "_caller", "_checked", "_expires_ms", "_ticket", "authorizer")

    def __init__(self, node: ServedNode, caller: Caller, ticket: str, arguments: list[Any]) -> None:
        """Raises Unauthorized or Forbidden."""
        self._caller = caller
        self._ticket = ticket
        self._arguments = arguments
        self._checked = node.machine.fingerprints  # replaced whenever any rights may have changed
        self.authorizer = self._authorize(node)
        self._expires_ms = round(self.authorizer.admitted.until_s * 1000)

    def is_due(self, machine: Machine, wall_ms: int) -> bool:
        """Return whether `check` is needed. Hot path."""
        return machine.fingerprints is not self._checked or self._expires_ms <= wall_ms

    def check(self, node: ServedNode) -> None:
        """Raise Unauthorized or Forbidden if the ticket no longer allows the subscription."""
        authorizer, self._checked = self.authorizer, node.machine.fingerprints
        has_expired = self._expires_ms <= node.wall_ms()
        if has_expired or authorizer.current_rights() is not authorizer.admitted:
            self.authorizer = self._authorize(node)

    def _authorize(self, node: ServedNode) -> Authorizer:
        authorizer = _present(node, self._caller, self._ticket)
        authorizer.check("subscribe", self._arguments)
        return authorizer


class TicketStream(SubscriptionStream):
    """A subscription with the rights of its ticket."""

    __slots__ = ("_access",)

    def __init__(
        self,
        streams: Streams,
        caller: Caller,
        request_id: int,
        subscription: Subscription,
        is_watch: bool,
        access: TicketAccess,
    ) -> None:
        super().__init__(streams, caller, request_id, subscription, is_watch)
        self._access = access
        self.grants = access.authorizer.restricted_grants

    def begin(self, node: ServedNode) -> None:
        self._streams.ticket_streams += 1
        super().begin(node)

    def end(self) -> None:
        if not self.is_finished:
            self._streams.ticket_streams -= 1
        super().end()

    def send_heartbeat(self) -> None:
        """Send only a new position. The gateway notices a lost connection without thousands of
        repeated ones."""
        if self.is_following:
            self.subscription.skip_to(self._streams.scanned_to)
        if (revision := self.subscription.bookmark()) is not None:
            self.caller.send(self.request_id, BOOKMARK, revision)

    def review(self, machine: Machine, wall_ms: int) -> None:
        """Leave the check to `pump`, so that thousands of them take turns with Raft."""
        if self._access.is_due(machine, wall_ms):
            self.wake()

    def pump(self, node: ServedNode, events_max: int) -> bool:
        if self._access.is_due(node.machine, node.wall_ms()):
            self._access.check(node)
            self.grants = self._access.authorizer.restricted_grants
        return super().pump(node, events_max)
