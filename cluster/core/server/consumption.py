"""Requests about consumer groups: a member's stream of events, and descriptions of groups.

A partitioned group divides its events among its members. With `group.consume`, a member opens a
stream that reports which partitions it owns, and delivers their events:

- `consume` waits until this node has applied all that was committed (a *read barrier*). Its state
  is then at least as new as anything that the member has received from any node, so a partition
  that the stream does not mention is no longer the member's.
- streams.py calls `pump` whenever there may be something to send. pubsub/consumption.py selects the
  events, and `pump` checks the caller's rights and sends them.
- A stream with nothing to send becomes *idle*: it is not pumped until the client grants credits, or
  idle_groups.py sees an event for the group or a change of the group.

The client grants one *credit* for each event that it can take. A *bookmark* tells it how far the
log has been read.
"""

from functools import partial
from typing import Any

import apsw

from cluster.core.server.backlogs import OpenIndex, with_lag
from cluster.core.server.caller import Caller
from cluster.core.server.context import ReadContext
from cluster.core.server.listings import page_size, unknown_group_error
from cluster.core.server.node import ServedNode
from cluster.core.server.streams import Stream, Streams
from pubsub import group_reads, log
from pubsub.consumer_groups.losses import loss_of
from pubsub.consumption import Consumption
from pubsub.group_state.group_tables import load_group
from pubsub.log import SHARED_FROM_EVENTS
from tremula.errors import Rejected, TremulaError
from tremula.limits.events import CREDITS_MAX
from tremula.protocol import BOOKMARK, CHANGE, EVENTS, EncodedList, encode
from tremula.values.rejection import Rejection

COMPETING = "competing"


class GroupStream(Stream):
    """One member's stream of one group."""

    REQUEST = "group.consume"
    __slots__ = ("consumption", "packed")

    def __init__(
        self,
        streams: Streams,
        caller: Caller,
        request_id: int,
        consumption: Consumption,
        packed: bool,
    ) -> None:
        super().__init__(streams, caller, request_id)
        self.consumption = consumption
        self.packed = packed  # whether the member accepts events in their stored form

    def can_idle(self, scanned_to: int) -> bool:
        """Register with `IdleGroups` for a wake-up, after `pump` has nothing more to send."""
        consumption = self.consumption
        consumption.idles = True
        if not self.is_finished:
            self._streams.idle_groups.add(consumption.group, self.wake, consumption.following())
        return True

    def resume(self, scanned_to: int) -> None:
        """Unregister from `IdleGroups`, and skip the events that it found irrelevant meanwhile.

        `scanned_to` is ignored, because `IdleGroups` keeps its own position in the log.
        """
        consumption = self.consumption
        consumption.skip_to(self._streams.idle_groups.remove(consumption.group, self.wake))

    def end(self) -> None:
        self.resume(0)  # only to unregister from `IdleGroups`
        super().end()

    def grant(self, credits: int) -> None:
        self.consumption.grant(credits)
        self.wake()

    def send_bookmark(self) -> None:
        """Report how far the log was read. For a member without partitions, it is a keepalive."""
        revision = self.consumption.bookmark() or 0
        self.caller.send(self.request_id, BOOKMARK, revision)

    def begin(self, node: ServedNode) -> None:
        """Send each partition that the member owns, then a bookmark that marks the end of the
        list."""
        self.pump(node, 0)
        if not self.is_finished:
            self.send_bookmark()

    def pump(self, node: ServedNode, events_max: int) -> bool:
        """Send the changes of partitions and the next events. Return True if more may be ready."""
        consumption, machine = self.consumption, node.machine
        # A member that is far behind gets events in their stored (packed) form, if it accepts that.
        lags = machine.revision - consumption.next_revision >= SHARED_FROM_EVENTS
        batches = self._streams.split_batches if self.packed and lags else None
        sent = consumption.pump(node, machine.connection, events_max, batches=batches)
        items = sent.events if sent.packed is None else [sent.packed]
        # The group may have another pattern by now, or the caller other rights. A replayed or
        # redriven event may be of an earlier pattern, or of an earlier group with this name.
        authorizer = self.caller.authorizer
        if (sent.changes or items) and (
            refusal := authorizer.refusal(self.REQUEST, [consumption.group])
            # Only a replayed or redriven event has a fourth item: the original event.
            or authorizer.refusal_of_events(each[3] for each in sent.events if len(each) > 3)
        ):
            self.finish(refusal)
            return False
        for change in sent.changes:
            self.caller.send(self.request_id, CHANGE, change)
        if items:
            self.caller.send(self.request_id, EVENTS, (sent.first_number, items))
            self.count(consumption.delivered + 1 - sent.first_number)
        if sent.bookmark is not None:
            self.caller.send(self.request_id, BOOKMARK, sent.bookmark)
            self.is_silent = False
        if sent.refusal is not None:
            self.finish(Rejected.of(sent.refusal))
        return sent.more


def consume(
    streams: Streams,
    caller: Caller,
    request_id: int,
    group: str,
    member: str,
    credits: int,
    packed: bool | None,
) -> None:
    """`group.consume`: stream the member's partitions for as long as it is a member."""
    streams.check_limit(caller)
    consumption = Consumption(group, member, min(credits, CREDITS_MAX))
    stream = GroupStream(streams, caller, request_id, consumption, bool(packed))
    streams.node.read_index(partial(_begin, streams, stream))


def describe(context: ReadContext, group: str, connection: apsw.Connection) -> dict[str, Any]:
    """`group.describe`: everything about one group. Counting its lag takes a thread."""
    return describe_group(connection, context.node.open_index, group)


def describe_group(
    connection: apsw.Connection, open_index: OpenIndex, group: str
) -> dict[str, Any]:
    described = group_reads.describe(connection, group)
    if described is None:
        raise unknown_group_error(connection, group)
    (found,) = with_lag(connection, open_index, [described])
    # Members of release 0.9 send the failure history with a dead letter only if they see the flag.
    return found | {"revision": log.last_revision(connection), "tells_failures": True}


def lost_events(context: ReadContext, group: str) -> int:
    """`group.lost`: the number of its events that retention has deleted too early."""
    connection = context.machine.connection
    row = load_group(connection, group)
    if row is None:
        raise unknown_group_error(connection, group)
    loss = loss_of(connection, row.id)
    return loss.events if loss else 0


def list_groups(
    context: ReadContext,
    after: str | None,
    limit: int | None,
    search: str | None,
    connection: apsw.Connection,
) -> object:
    """`group.list`: a page of the groups, by name. Reading and encoding a thousand groups takes
    longer than a heartbeat, so both happen in a thread."""
    names = group_reads.names(connection, after or "", page_size(limit), search or "")
    described = [group_reads.describe(connection, name) for name in names]
    return EncodedList(map(encode, with_lag(connection, context.node.open_index, described)))


def _begin(streams: Streams, stream: GroupStream, error: TremulaError | None) -> None:
    """Start the stream after the read barrier."""
    caller, request_id, consumption = stream.caller, stream.request_id, stream.consumption
    if not caller.is_pending(request_id):  # It timed out, or the client has disconnected.
        return
    described = group_reads.describe(streams.node.machine.connection, consumption.group)
    if error is None and described is not None and described.get("mode") == COMPETING:
        detail = f'group "{consumption.group}" is competing: its members fetch'
        error = Rejected.of(Rejection("wrong_mode", detail))
    if error is not None:
        caller.respond(request_id, error)
        return
    caller.detach(request_id)
    streams.add(stream)
