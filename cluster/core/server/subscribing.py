"""Start subscriptions: decide where one begins, and refuse one that cannot begin there.

The first response of a subscription confirms it. streams.py serves it from then on.
"""

from collections.abc import Callable
from functools import partial
from typing import Any, Final

import trio

from cluster.core.server.caller import Caller, Callers
from cluster.core.server.event_store import check_history
from cluster.core.server.node import ServedNode
from cluster.core.server.reads import catch_up
from cluster.core.server.streams import Streams, SubscriptionStream
from cluster.core.server.ticket_streams import TicketAccess, TicketStream, TicketStreams
from pubsub import log, retention_rules
from pubsub.subscription import Subscription
from tremula.errors import (
    Compacted,
    HistoryChanged,
    Malformed,
    Stopping,
)
from tremula.events.event import JOB_CANCELLING, SYSTEM_TOPICS
from tremula.events.topics import Pattern
from tremula.limits.events import CREDITS_MAX
from tremula.protocol import INTEGER_MAX
from tremula.values.arguments import is_count

EARLIEST: Final = "earliest"
LATEST: Final = "latest"
TIME: Final = "time"
AFTER: Final = "after"


class SubscriptionStarter:
    """Serves the request `subscribe`."""

    def __init__(
        self,
        streams: Streams,
        tickets: TicketStreams,
        callers: Callers,
        start_task: Callable[..., None],
    ) -> None:
        self._streams = streams
        self._tickets = tickets
        self._node = streams.node
        self._callers = callers
        self._start_task = start_task
        self._turn = trio.Lock()  # a barrier may release a thousand requests at once

    def start(
        self,
        caller: Caller,
        request_id: int,
        pattern: str,
        start: Any,
        credits: int,
        watch: bool | str | None,
        queue: str | None,
        key: str | None,
        ticket: str | None,
    ) -> None:
        """Start a subscription. For a watch of keys, `watch` is true or the prefix of the keys."""
        if key is not None and (isinstance(watch, str) or queue is not None):
            raise Malformed("subscribe: key cannot be combined with a key prefix or a queue")
        cancellations = SYSTEM_TOPICS[JOB_CANCELLING]
        if queue is not None and pattern != cancellations:
            raise Malformed(f"subscribe: queue requires the pattern {cancellations}")
        if ticket is not None and not caller.authorizer.admitted.shares_tickets:
            raise Malformed("subscribe: ticket requires a connection with shares_tickets")
        key_prefix = watch if isinstance(watch, str) else ""
        is_watch = isinstance(watch, str) or bool(watch) or queue is not None

        def open_stream() -> None:
            access = None
            if ticket is None:
                self._streams.check_limit(caller)
            else:
                arguments = [pattern, start, credits, watch, queue, key]
                access = TicketAccess(self._node, caller, ticket, arguments)
                self._tickets.check_limit()
            matching = Pattern(pattern)
            first, intact_from = _start_of(self._node, start, pattern)
            granted = min(credits + caller.early_credits.get(request_id, 0), CREDITS_MAX)
            subscription = Subscription(
                matching, first, granted, intact_from, key_prefix, queue, key
            )
            caller.detach(request_id)
            parts = caller, request_id, subscription, is_watch
            if access is None:
                self._streams.add(SubscriptionStream(self._streams, *parts))
            else:
                self._streams.add(TicketStream(self._tickets, *parts, access))

        # This node may not have applied a ticket yet, or the revocation of its token.
        if ticket is not None or _is_ahead(self._node, start):
            caller.early_credits[request_id] = 0
            self._start_task(partial(self._open_when_current, caller, request_id, open_stream))
        else:
            open_stream()

    async def _open_when_current(
        self, caller: Caller, request_id: int, open_stream: Callable[[], None]
    ) -> None:
        """Open a stream after a read barrier, unless its request has ended by then."""
        try:
            await catch_up(self._node)
            async with self._turn:
                if caller.is_leaving:
                    raise Stopping  # its rights have changed
                if caller.is_pending(request_id):
                    open_stream()
        except Exception as error:
            caller.respond(request_id, self._callers.contain_fault("subscribe", error))
        caller.early_credits.pop(request_id, None)
        self._callers.flush()


def _is_ahead(node: ServedNode, start: Any) -> bool:
    """Return whether a reader claims to have seen an event that this node has not applied."""
    match start:
        case [kind, revision] if kind == AFTER and is_count(revision):
            return bool(revision > node.machine.revision)
    return False


def _start_of(node: ServedNode, start: Any, pattern: str) -> tuple[int, int]:
    """Return the first revision of a subscription, and the revision from which no event may be
    missing.

    `start` is a revision, "latest", "earliest", ["time", wall_ms], ["earliest", revision] or
    ["after", revision]. A subscription that starts at the earliest event or at a time accepts what
    retention has already removed.
    """
    if start == LATEST:
        first = node.machine.revision + 1
        return first, first
    if type(start) is int and 1 <= start <= INTEGER_MAX:
        return start, start
    connection = node.machine.connection
    intact_from = retention_rules.trimmed_to(connection) + 1
    if start == EARLIEST:
        return log.first_revision(connection), intact_from
    match start:
        case [kind, wall_ms] if kind == TIME and is_count(wall_ms):
            return log.revision_at_or_after(connection, wall_ms), intact_from
        case [kind, revision] if kind == EARLIEST and is_count(revision):
            return max(revision, log.first_revision(connection)), intact_from
        case [kind, revision] if kind == AFTER and is_count(revision) and revision < INTEGER_MAX:
            _check_position(node, revision, pattern)
            return revision + 1, revision + 1
    raise Malformed('start must be a revision >= 1, "latest", "earliest" or ["time", wall_ms]')


def _check_position(node: ServedNode, revision: int, pattern: str) -> None:
    """Refuse a position that is not in this log, or after which events were removed."""
    check_history(node, revision + 1)
    newest = node.machine.revision
    if revision > newest:
        raise HistoryChanged(newest + 1, newest)
    if lost := node.compacted(pattern, revision + 1):
        raise Compacted(lost.first_revision)
