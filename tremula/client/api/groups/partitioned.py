"""The deliveries, cursors and checkpoints of a member of a partitioned group.

The node streams the events of the partitions that the member owns, as far as the member has granted
credits. Each partition has a `Cursor`, which tracks its open events and its *floor*: the revision
up to which all are settled (acked or dead-lettered). A *checkpoint* is the request that commits the
floors, the events that were settled ahead of them, and their effects.

One checkpoint is in flight at a time, and later settlements go with the next. A new connection (a
link) resumes at the confirmed floors. Events that are still open then arrive again and are dropped
here, so one consumer never yields an event twice.

A partition that must move to another member yields no more events. The checkpoint that settles its
last delivery releases it.

`Consumer` owns this *intake*, and is its `host`. The link passes events to `take_events`, the
program gets them from `next_nowait` and acks them through `settle`, and `run` sends the
checkpoints.
"""

from collections import deque
from math import inf
from typing import Any, Final

import trio

from tremula.client.api.groups.delivery import CLOSED, Delivery, Waiter
from tremula.client.api.groups.intake import IntakeOwner
from tremula.client.api.groups.redelivery_queue import RedeliveryQueue
from tremula.client.api.results import Event, event_from_wire
from tremula.client.connection.call import RETRY_WINDOW_REASONS
from tremula.client.connection.dispatcher import Dispatcher
from tremula.client.connection.link import Link
from tremula.errors import (
    Closed,
    ConnectionLost,
    Fenced,
    NoLeader,
    NotLeader,
    Overloaded,
    Rejected,
    Stopping,
    TremulaError,
    from_wire,
)
from tremula.events.packed_events import PackedEvents
from tremula.groups.assignment import ASSIGNED, RELEASING
from tremula.groups.cursor import (
    ROW_DEAD,
    ROW_RELEASE,
    CheckpointBudget,
    CheckpointRow,
    Cursor,
    Verdict,
)
from tremula.groups.failures import Failure, size_of, to_wire, with_failure
from tremula.limits.events import CHECKPOINT_EFFECTS_MAX

LINGER_S: Final = 0.05
"""The longest time that an ack waits for a batch, unless it is awaited or has effects."""
CHECKPOINT_EVENTS: Final = 1_000
"""This many settlements trigger a checkpoint at once."""
UNCONFIRMED_MAX: Final = 8_192
"""Delivery stops at this many unconfirmed settlements.

A node without a majority keeps sending what it has, and all of it is redelivered if the program
crashes.
"""
CHECKPOINT_BYTES_MAX: Final = 2 * 1024 * 1024
FLOORS_EVERY_S: Final = 5.0
"""How often floors that only passed unrelated events are committed. Retention waits for them."""
REFUSED_BACKOFF_S: Final = 0.05
FULL_BACKOFF_S: Final = 1.0
_TEMPORARY_REFUSALS: Final = ("fenced", "unknown_member", *RETRY_WINDOW_REASONS)
"""After these, the stream reports which partitions were lost, and the checkpoint is repeated."""
NACKED: Final = "nacked"


class PartitionedIntake:
    """The events of one member. Implements `Resumable`, `Sink`, `DeliveryOwner` and `Intake`."""

    def __init__(
        self, dispatcher: Dispatcher, host: IntakeOwner, prefetch: int, *, stores_failures: bool
    ) -> None:
        """`stores_failures`: whether the cluster stores the failure history with dead letters."""
        self.ready: deque[Delivery] = deque()
        self.cursors: dict[int, Cursor] = {}
        self.problem: str | None = None
        self._dispatcher = dispatcher
        self._host = host
        self._prefetch = prefetch
        self._stores_failures = stores_failures
        self._link: Link | None = None
        self._id = 0
        self._next_number = 1
        self._credits_used = 0  # credits used and not yet granted again
        self._position = 0  # this link has delivered everything up to here
        # partitions that a new link has confirmed so far
        self._announced: dict[int, None] | None = None
        self._waiters: dict[tuple[Cursor, int], Waiter] = {}
        self._settled = 0  # events that wait for a checkpoint
        self._settled_max = UNCONFIRMED_MAX  # their limit, less the checkpoint in flight
        self._settled_at = inf
        self._floors_at = trio.current_time() + FLOORS_EVERY_S
        # Whether checkpoints include events above the floor. The cluster limits their number.
        self._ahead = True
        self._effects_max = CHECKPOINT_EFFECTS_MAX  # lower after a checkpoint that was too costly
        self._released: dict[Cursor, None] = {}  # released, as far as this member knows
        self._redeliveries = RedeliveryQueue()
        self._is_subscribed = False
        self._draining = False
        self._work = trio.Event()
        self._settling = False

    # --- Intake ---

    def start_fetching(self) -> None:
        """Open the stream of events, after the member has joined."""
        if not self._is_subscribed:
            self._is_subscribed = True
            self._dispatcher.subscribe(self)

    def stop_fetching(self) -> None:
        """Close the stream, and commit the remaining progress without delay."""
        if self._is_subscribed:
            self._is_subscribed = False
            self._dispatcher.unsubscribe(self)
        if self._link is not None:
            self._link.close_sink(self._id)
            self._link = None
        self._advance_cursors()
        self._draining = True
        self._work.set()

    def demand(self) -> None:
        """Do nothing: the node streams the events."""

    def fail_delivered(self, error: str) -> None:
        """Do nothing: a partition's next owner continues at the same event."""

    def invalidate(self) -> None:
        """Release all partitions, because the member's session is lost."""
        self.stop_fetching()
        self._draining = False
        for number in list(self.cursors):
            self._lose_partition(number)

    def next_nowait(self) -> Delivery | None:
        """Return the next delivery that does not wait behind a nacked event, or None. Hot path."""
        while self.ready and self._settled < self._settled_max:
            delivery = self.ready.popleft()
            if self._redeliveries.keys and self._redeliveries.hold_if_blocked(delivery):
                self._work.set()
                continue
            return delivery
        return None

    @property
    def is_full(self) -> bool:
        """Whether no further event can be delivered until some are settled."""
        held = sum(len(cursor.open) for cursor in self.cursors.values())
        return not self.ready and held + self._credits_used >= self._prefetch

    @property
    def is_flushed(self) -> bool:
        """Whether all settlements are committed, and after `stop_fetching` the floors too."""
        return not (self._settled or self._settling or (self._draining and self._floors_due()))

    def expedite(self) -> None:
        """Send the pending settlements without waiting for more."""
        self._settled_at = -inf
        self._work.set()

    def abandon(self) -> None:
        """Fail the callers that wait for a checkpoint, because the consumer has ended."""
        self.stop_fetching()
        for waiter in self._waiters.values():
            waiter.resolve(ConnectionLost(CLOSED) if self._settling else Closed())
        self._waiters.clear()
        self._settled = 0
        self.cursors.clear()

    async def run(self) -> None:
        """Send checkpoints and redeliver nacked events until cancelled."""
        while True:
            now = trio.current_time()
            self._redeliver_due(now)
            due = self._due()
            if due <= now:
                await self._checkpoint(now)
                continue
            due = min(due, self._redeliveries.next_at)
            self._work = trio.Event()
            with trio.CancelScope(deadline=due):
                await self._work.wait()

    # --- DeliveryOwner ---

    def is_valid(self, delivery: Delivery) -> bool:
        """Return whether this member still owns the delivery's partition."""
        return self.cursors.get(delivery.partition) is delivery.origin and self._host.is_alive

    def settle(self, delivery: Delivery, verdict: Verdict | None, waiter: Waiter | None) -> None:
        """Record an ack or a dead letter for the next checkpoint. Raises Fenced. Hot path."""
        cursor = self.cursors.get(delivery.partition)
        if cursor is not delivery.origin or delivery.is_settled or cursor is None:
            raise Fenced(self._host.group, delivery.revision)
        delivery.is_settled = True
        revision = delivery.revision
        if verdict is not None and verdict.error is not None:
            verdict = self._with_failures(delivery, verdict, verdict.error)
        cursor.settle(revision, verdict)
        if waiter is not None:
            self._waiters[cursor, revision] = waiter
        if not self._settled:
            self._settled_at = trio.current_time()
        self._settled += 1
        self._credits_used += 1
        if self._credits_used * 2 >= self._prefetch:
            self._return_credits(0)
        if self._redeliveries.keys:
            self._work.set()
            if behind := self._redeliveries.settled(delivery):
                self.ready.extendleft(reversed(behind))
                self._host.tell_news()
        is_last = cursor.releasing and not cursor.open
        if verdict is not None:
            self.expedite()
        elif waiter or self._settled == 1 or self._settled == CHECKPOINT_EVENTS or is_last:
            self._work.set()

    def redeliver(
        self, delivery: Delivery, delay_ms: int | None, error: str | None, waiter: Waiter
    ) -> None:
        """Handle a nack. This member owns the partition, so it redelivers the event itself.

        Later events with the same key wait for that.
        """
        cursor = self.cursors.get(delivery.partition)
        if cursor is not delivery.origin or delivery.is_settled or cursor is None:
            raise Fenced(self._host.group, delivery.revision)
        delivery.is_settled = True
        if cursor.releasing:
            cursor.forget([delivery.revision])
            self._return_credits(1)
        else:
            now = trio.current_time()
            again = delivery.again()
            again.failures = _failures(delivery, error or NACKED, now)
            self._redeliveries.add(again, now + (delay_ms or 0) * 0.001)
        self._work.set()
        waiter.resolve(None)

    def _with_failures(self, delivery: Delivery, verdict: Verdict, error: str) -> Verdict:
        if not self._stores_failures:
            return verdict
        now = trio.current_time()
        failures = _failures(delivery, error, now)
        return verdict._replace(
            failures=to_wire(failures, int(now * 1000)), size_bytes=size_of(failures)
        )

    async def extend(self, delivery: Delivery, lease_ms: int | None) -> None:
        """Raise Fenced if the delivery is lost. A partitioned group has no leases to extend."""
        if not self.is_valid(delivery):
            raise Fenced(self._host.group, delivery.revision)
        await trio.lowlevel.checkpoint()

    # --- Resumable ---

    def link_up(self, link: Link) -> None:
        """Open the stream on a new connection, with credits for the unused prefetch."""
        held = sum(len(cursor.open) for cursor in self.cursors.values())
        self._link = link
        self._next_number = 1
        self._advance_cursors()
        self._position = 0
        self._announced = {}
        granted = max(0, self._prefetch - held)
        # negative if more than the prefetch is in flight
        self._credits_used = self._prefetch - held - granted
        is_packed = True
        arguments = [self._host.group, self._host.member, granted, is_packed]
        self._id = link.open_sink(self, arguments, "group.consume")

    def link_lost(self) -> None:
        """Keep the cursors, and wait for the next connection."""
        self._link = None

    def client_closed(self) -> None:
        """Forget the connection. No other will follow."""
        self._link = None

    # --- Sink ---

    def take_events(self, first_number: int, events: list[Any]) -> None:
        """Queue the new events, each `[partition, token, event]` unless packed. Hot path."""
        if first_number != self._next_number and self._link is not None:
            self._link.session.close(f"event {self._next_number} of a group is missing")
            return
        if is_packed := events[0][0].__class__ is list:
            ((numbers, tokens, packed),) = events
            events = list(zip(numbers, tokens, PackedEvents(*packed).decode(Event), strict=True))
        self._next_number += len(events)
        ready, cursors = self.ready.append, self.cursors
        unwanted = 0
        for item in events:
            number, token, fields = item[0], item[1], item[2]
            cursor = cursors.get(number)
            if (
                cursor is None
                or cursor.token != token
                or cursor.releasing
                or not cursor.receive(fields[0])
            ):
                unwanted += 1
                continue
            event = fields if is_packed else event_from_wire(fields)
            delivery = Delivery(event, 1, number, token, self, cursor)
            # A replay or a redrive adds the original event, and the number of redrives.
            if len(item) > 3:
                delivery.stand_for(event_from_wire(item[3]), item[4])
            ready(delivery)
        self._position = events[-1][2][0]  # the revision of the last event
        if unwanted:
            self._return_credits(unwanted)
        self._host.tell_news()

    def take_bookmark(self, revision: int) -> None:
        """Note that the node has sent all events up to a revision.

        A link first announces all of the member's partitions. So at its first bookmark, any other
        partition is lost.
        """
        if self._announced is not None:
            announced, self._announced = self._announced, None
            for number in list(self.cursors):
                if number not in announced:
                    self._lose_partition(number)
        if revision > self._position:
            self._position = revision

    def take_change(self, kind: str, partition: int, token: int) -> None:
        """Handle that a partition was assigned, must be released, or was lost."""
        self._advance_cursors()
        self._position = 0
        cursor = self.cursors.get(partition)
        if kind == ASSIGNED:
            if cursor is None or cursor.token != token:
                self._lose_partition(partition)
                cursor = self.cursors[partition] = Cursor(partition, token)
            cursor.releasing = False
            self._released.pop(cursor, None)
            if self._announced is not None:
                self._announced[partition] = None
        elif cursor is not None and cursor.token == token:
            if kind == RELEASING:
                cursor.releasing = True
                self._drop_undelivered(cursor, forget=True)
            else:
                self._lose_partition(partition)
        self._work.set()

    def take_end(self, error: list[Any] | None) -> None:
        """Handle the end of the stream: try another node, or report that the session is lost."""
        link, self._link = self._link, None
        problem = Stopping() if error is None else from_wire(error)
        if isinstance(problem, (Stopping, NoLeader, NotLeader, Overloaded)):
            if link is not None:
                link.session.close(f"trying another endpoint: {problem}")
            return
        if isinstance(problem, TremulaError):
            self._host.lose_session(problem)

    # --- deliveries in flight ---

    def _advance_cursors(self) -> None:
        """Advance every active partition to the position of this link."""
        if self._position:
            for cursor in self.cursors.values():
                if not cursor.releasing:
                    cursor.reach(self._position)

    def _lose_partition(self, number: int) -> None:
        cursor = self.cursors.pop(number, None)
        if cursor is None:
            return
        self._released.pop(cursor, None)
        self._drop_undelivered(cursor, forget=False)
        self._settled -= len(cursor.settled)
        self._host.tell_news()
        self._return_credits(len(cursor.open))
        sent = cursor.sent.revisions if cursor.sent is not None else {}
        for key in [key for key in self._waiters if key[0] is cursor and key[1] not in sent]:
            self._waiters.pop(key).resolve(Fenced(self._host.group, key[1]))

    def _drop_undelivered(self, cursor: Cursor, *, forget: bool) -> None:
        """Drop the deliveries of a partition that the user has not received."""

        def kept(delivery: Delivery) -> bool:
            if delivery.origin is not cursor:
                return True
            dropped.append(delivery.revision)
            return False

        dropped: list[int] = []
        self.ready = deque(filter(kept, self.ready))
        for delivery in self._redeliveries.drop(cursor.number):
            kept(delivery)
        if forget:
            cursor.forget(dropped)
            self._return_credits(len(dropped))

    def _return_credits(self, credits: int) -> None:
        self._credits_used += credits
        if self._link is not None and self._credits_used * 2 >= self._prefetch:
            self._link.grant(self._id, self._credits_used)
            self._credits_used = 0

    def _redeliver_due(self, now: float) -> None:
        if due := self._redeliveries.due(now):
            self.ready.extendleft(reversed(due))
            self._host.tell_news()

    # --- checkpoints ---

    def _due(self) -> float:
        """Return when the next checkpoint is due."""
        if self._settled and (
            self._waiters or self._settled >= CHECKPOINT_EVENTS or self._draining
        ):
            return 0.0
        if any(
            cursor.releasing and not cursor.open and cursor not in self._released
            for cursor in self.cursors.values()
        ):
            return 0.0
        due = self._floors_at if self.cursors else inf
        if self._draining:
            return 0.0 if self._floors_due() else inf
        return min(due, self._settled_at + LINGER_S) if self._settled else due

    def _floors_due(self) -> bool:
        """Return whether any floor may be ahead of the committed one."""
        return any(
            not (cursor.open or cursor.sent or cursor in self._released)
            and cursor.reached > cursor.floor
            for cursor in self.cursors.values()
        )

    async def _checkpoint(self, now: float) -> None:
        """Send a checkpoint for the partitions that have progress, and handle its result."""
        self._advance_cursors()
        floors_due = now >= self._floors_at or self._draining
        if floors_due:
            self._floors_at = now + FLOORS_EVERY_S
        budget = CheckpointBudget(CHECKPOINT_BYTES_MAX, self._effects_max)
        rows: dict[Cursor, CheckpointRow] = {}
        for cursor in self.cursors.values():
            if cursor in self._released:
                continue
            row = cursor.take(budget, floors_due=floors_due, ahead=self._ahead)
            if row is not None:
                rows[cursor] = row
        if not rows:
            self._settled = sum(len(cursor.settled) for cursor in self.cursors.values())
            if self._settled or not floors_due:
                await trio.sleep(REFUSED_BACKOFF_S)
            self._host.tell_news()
            return
        in_flight = sum(len(row.revisions) for row in rows.values())
        self._settled -= in_flight
        self._settled_max = UNCONFIRMED_MAX - in_flight
        arguments = [
            self._host.group,
            self._host.member,
            [row.fields for row in rows.values()],
            [effect for row in rows.values() for effect in row.effects],
        ]
        self._settling = True
        response, is_certain = await self._host.submit("group.checkpoint", arguments)
        self._settling = False
        self._settled_max = UNCONFIRMED_MAX
        if isinstance(response, TremulaError):
            await self._on_checkpoint_refused(rows, response, is_certain)
            return
        self.problem = None
        self._ahead = True
        self._effects_max = min(2 * self._effects_max, CHECKPOINT_EFFECTS_MAX)
        refused = {
            (number, revision): Rejected(code, detail)
            for number, revision, code, detail in response
        }
        for cursor, row in rows.items():
            cursor.on_confirmed()
            if row.fields[ROW_RELEASE] and self.cursors.get(cursor.number) is cursor:
                self._released[cursor] = None
            if self._waiters:
                for revision in row.revisions:
                    self._resolve_waiter(cursor, revision, refused.get((cursor.number, revision)))
        if self.ready or not self._settled:
            self._host.tell_news()

    async def _on_checkpoint_refused(
        self, rows: dict[Cursor, CheckpointRow], error: TremulaError, is_certain: bool
    ) -> None:
        """Handle a rejected checkpoint. Its settlements wait for the next one."""
        for cursor, row in rows.items():
            cursor.on_refused()
            for revision in row.revisions:
                if waiter := self._waiters.get((cursor, revision)):
                    waiter.is_certain &= is_certain
            if self.cursors.get(cursor.number) is cursor:
                self._settled += len(row.revisions)
            else:
                for revision in row.revisions:
                    self._resolve_waiter(cursor, revision, self._host.fenced(revision, is_certain))
        self.problem = error.message()
        if error.code == "too_costly":
            sent = sum(len(row.effects) + len(row.fields[ROW_DEAD]) for row in rows.values())
            self._effects_max = max(1, sent // 2)
        elif error.code == "limit_exceeded" and self._ahead:
            self._ahead = False
        elif error.code == "dead_letters_full":
            await trio.sleep(FULL_BACKOFF_S)
        else:
            if error.code not in _TEMPORARY_REFUSALS:
                for key in list(self._waiters):
                    self._resolve_waiter(*key, error)
                self._host.lose_session(error)
            await trio.sleep(REFUSED_BACKOFF_S)

    def _resolve_waiter(self, cursor: Cursor, revision: int, error: TremulaError | None) -> None:
        waiter = self._waiters.pop((cursor, revision), None)
        if waiter is not None:
            waiter.resolve(error)


def _failures(delivery: Delivery, error: str, now: float) -> tuple[Failure, ...]:
    """Return an event's failure history with the new failure added."""
    return with_failure(delivery.failures, Failure(delivery.attempt, None, int(now * 1000), error))
