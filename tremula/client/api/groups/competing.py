"""Fetch, settle and extend the leases of events for a member of a competing group.

In a competing group, any member may lease the next event. To *settle* an event is to report its
outcome, as the item [revision, fencing token, action, argument]. The action is "ack", "nack",
"dead", "later" or "extend". A queued settlement is (item, `Verdict` with its effects, `Waiter`), of
which the last two may be None.

tremula/groups/lease.py tracks the leased events and decides when to send what. One fetch is
in flight at a time, sized to the free capacity; the node parks it while there are no events. One
`group.settle` is in flight at a time, and later settlements go with the next. If all are plain
acks, the cheaper `group.ack` takes its place.

A fetch has its own (client_id, seq), so that a parked fetch does not block the window of the
client's other mutations. After an unknown outcome it is resent at once with the same seq and
without parking, to collect whatever the first attempt leased.

Each item of a fetch's result has one of these forms:

    [attempt, event]                               an event, whose first field is its revision
    [attempt, event, original event, redrives]     a replay or a redrive
    [attempt, bytes, ordinals, first revision...]  several events, as `PackedEvents`
    [attempt, revision]                            an event that retention has removed

`Consumer` owns this *intake*, and is its `host`. It takes deliveries with `next_nowait`, while
`run` keeps three loops going: `_run_fetches`, `_run_settles` and `_extend_leases`.
"""

from __future__ import annotations

from collections import deque
from typing import Any, Final

from tremula.client.api.groups.delivery import CLOSED, Delivery, Waiter
from tremula.client.api.groups.intake import IntakeOwner
from tremula.client.api.requesting import Requesting
from tremula.client.api.results import Event, event_from_wire
from tremula.client.connection.call import RETRY_WINDOW_REASONS, is_permanent
from tremula.client.connection.connector import log
from tremula.errors import (
    Closed,
    ConnectionLost,
    Fenced,
    Forbidden,
    LimitExceeded,
    QuotaExceeded,
    Rejected,
    TremulaError,
)
from tremula.events.packed_events import PackedEvents
from tremula.groups.cursor import Verdict
from tremula.groups.lease import LeasedEvents, QueuedVerdict, as_verdicts
from tremula.jobs.validation import QUEUE_PREFIX
from tremula.lazy_imports import trio
from tremula.limits.events import LEASE_MS_MIN
from tremula.values.units import as_duration

FETCH_BYTES_MAX: Final = 1024 * 1024
FETCH_WAIT_MS: Final = 10_000
"""How long the node may park a fetch."""
FETCH_RESPONSE_MARGIN_MS: Final = 5_000
"""Additional time allowed for the response."""
BACKOFF_S: Final = 0.1
PREFETCH: Final = 128


def _retained_revisions(items: list[Any]) -> list[int]:
    """Return the revisions in a fetch's result, except those that retention has removed."""
    revisions: list[int] = []
    for item in items:
        if item[1].__class__ is bytes:
            first = item[3]
            revisions += [first + ordinal for ordinal in item[2]]
        elif item[1].__class__ is not int:
            revisions.append(item[1][0])
    return revisions


class CompetingIntake:
    """The events of one member. Implements `DeliveryOwner` and `Intake`."""

    def __init__(
        self, requesting: Requesting, host: IntakeOwner, leased: LeasedEvents[Waiter]
    ) -> None:
        self.problem: str | None = None
        self._requesting = requesting
        self._host = host
        self._leased = leased
        self._ready: deque[Delivery] = deque()
        self._settling = False
        self._in_flight: list[QueuedVerdict[Waiter]] = []
        self._fetching = False
        self._session_losses = 0  # how often the session was lost
        self._draining = False
        self._client_id = 0
        self._seq = 0
        self._has_capacity = trio.Event()
        self._awaits_capacity = False
        self._work = trio.Event()
        self._lease_is_shorter = trio.Event()

    # --- Intake ---

    def start_fetching(self) -> None:
        """Start to fetch, after the member has joined."""
        self._fetching = True
        self._has_capacity.set()

    def stop_fetching(self) -> None:
        """Fetch no more, and send each further settlement without delay."""
        self._fetching = False
        self._draining = True
        self._work.set()

    def demand(self) -> None:
        """Do nothing: a worker for jobs fetches for its free slots."""

    def fail_delivered(self, error: str) -> None:
        """Do nothing: a worker for jobs reports each attempt."""

    def invalidate(self) -> None:
        """Drop all deliveries, because the session is lost. Queued settlements are still sent."""
        self._fetching = False
        self._session_losses += 1
        self._ready.clear()
        self._leased.drop_all()

    def next_nowait(self) -> Delivery | None:
        """Return the next fetched delivery, or None. Hot path."""
        return self._ready.popleft() if self._ready else None

    @property
    def is_full(self) -> bool:
        """Whether no further event can be delivered until some are settled."""
        return not self._ready and not self._leased.should_fetch

    @property
    def is_flushed(self) -> bool:
        """Whether no settlement is queued or in flight."""
        return not self._leased.has_unsent and not self._settling

    def expedite(self) -> None:
        """Send the queued settlements without waiting for more."""
        self._leased.expedite()
        self._work.set()

    def abandon(self) -> None:
        """Fail the callers that wait for a settlement, because the consumer has ended."""
        self.invalidate()
        if self._client_id:  # Close without waiting; otherwise the session expires.
            closing = [self._client_id]
            self._requesting.dispatcher.start("session.close", closing, lambda result: None)
        unsent = self._leased.unsent
        for _, _, waiter in (*self._in_flight, *unsent):
            if waiter is not None:
                waiter.resolve(ConnectionLost(CLOSED) if self._settling else Closed())
        unsent.clear()

    async def run(self) -> None:
        """Fetch, settle and extend leases until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._run_fetches)
            nursery.start_soon(self._run_settles)
            nursery.start_soon(self._extend_leases)

    # --- DeliveryOwner ---

    def is_valid(self, delivery: Delivery) -> bool:
        """Return whether both the delivery's lease and the member's session still last."""
        now = self._host.now()
        return self._leased.holds(delivery.token, delivery.origin, now) and self._host.is_alive

    def settle(self, delivery: Delivery, verdict: Verdict | None, waiter: Waiter | None) -> None:
        """Queue an ack, or a dead letter if the verdict has an error. Raises Fenced. Hot path."""
        if verdict is None and waiter is None:
            leased = self._leased
            try:
                is_due = leased.ack(
                    delivery.origin, delivery.token, delivery.revision, trio.current_time
                )
            except KeyError:
                raise Fenced(self._host.group, delivery.revision) from None
            self._on_settled(delivery, is_due)
        elif verdict is None or verdict.error is None:
            self.settle_as(delivery, "ack", None, verdict, waiter)
        else:
            self.settle_as(delivery, "dead", verdict.error, verdict, waiter)

    def redeliver(
        self, delivery: Delivery, delay_ms: int | None, error: str | None, waiter: Waiter
    ) -> None:
        """Queue a nack. Raises Fenced."""
        argument = None if delay_ms is None and error is None else [delay_ms, error]
        self.settle_as(delivery, "nack", argument, None, waiter)

    async def extend(self, delivery: Delivery, lease_ms: int | None) -> None:
        """Extend the lease of a delivery, and wait for the commit. Raises Fenced."""
        if not self.is_valid(delivery) or delivery.is_settled:
            raise Fenced(self._host.group, delivery.revision)
        waiter = Waiter()
        self._queue_settlement(
            [delivery.revision, delivery.token, "extend", lease_ms], None, waiter
        )
        await waiter.wait()

    def settle_as(
        self,
        delivery: Delivery,
        verdict_name: str,
        argument: object,
        verdict: Verdict | None = None,
        waiter: Waiter | None = None,
    ) -> None:
        """Settle a delivery with a `group.settle` verdict. Raises Fenced. Hot path."""
        leased = self._leased
        item = [delivery.revision, delivery.token, verdict_name, argument]
        now = 0.0 if leased.unsent else trio.current_time()
        try:
            is_due = leased.settle(delivery.origin, (item, verdict, waiter), now)
        except KeyError:
            raise Fenced(self._host.group, delivery.revision) from None
        self._on_settled(delivery, is_due)
        if verdict is not None and verdict.operations:
            self.expedite()

    def _on_settled(self, delivery: Delivery, is_due: bool) -> None:
        delivery.is_settled = True
        if self._awaits_capacity and self._leased.should_fetch:
            self._awaits_capacity = False
            self._has_capacity.set()
        if not self._ready:  # a client, or the next event of its key, may be waiting for this one
            self.expedite()
        elif is_due:
            self._work.set()

    def _queue_settlement(
        self, item: list[Any], verdict: Verdict | None = None, waiter: Waiter | None = None
    ) -> None:
        if self._leased.queue_verdict((item, verdict, waiter), trio.current_time()):
            self._work.set()

    # --- fetching ---

    async def _run_fetches(self) -> None:
        while True:
            if not (self._fetching and self._leased.should_fetch):
                self._has_capacity, self._awaits_capacity = trio.Event(), True
                await self._has_capacity.wait()
                continue
            started_at, session_losses = trio.current_time(), self._session_losses
            response = await self._fetch()
            if isinstance(response, TremulaError):
                # Otherwise the error is about the previous session.
                if session_losses == self._session_losses:
                    self._host.lose_session(response)
                await trio.sleep(BACKOFF_S)
            elif response is not None and session_losses != self._session_losses:
                self._release_all(*response)
            elif response is not None and self._fetching:
                self._accept_leased(started_at, *response)

    async def _fetch(self) -> Any:
        """Return the definite response to one fetch, or None if no lease is known and a new fetch
        is due."""
        if not self._client_id:
            try:
                self._client_id = await self._requesting.request("session.open")
            except TremulaError as error:
                if is_permanent(error):
                    return error
                await trio.sleep(BACKOFF_S)
                return None
            self._seq = 0
        self._seq += 1
        wait_ms, events_max = FETCH_WAIT_MS, self._leased.fetch_size(trio.current_time())
        self._work.set()  # send pending settlements in the same write and log entry
        while True:
            arguments = [
                self._host.group, self._host.member, events_max, FETCH_BYTES_MAX, wait_ms, True,
                True, True,  # `packed` and `tells_unreadable`
            ]  # fmt: skip
            try:
                return await self._requesting.request(
                    "group.fetch",
                    arguments,
                    timeout=as_duration(wait_ms + FETCH_RESPONSE_MARGIN_MS),
                    identity=(self._client_id, self._seq),
                )
            except TremulaError as error:
                if error.code in RETRY_WINDOW_REASONS:
                    self._client_id = 0
                    return None
                if is_permanent(error):
                    return error
                wait_ms = 0  # Collect whatever it leased now.
            await trio.sleep(BACKOFF_S)

    def _accept_leased(
        self,
        started_at: float,
        token: int,
        deadline_ms: int,
        items: list[Any],
        waited_ms: int,
        lease_ms: int | None = None,
    ) -> None:
        """Accept leased events. The lease started no earlier than the node proposed it."""
        if not items:
            return
        if lease_ms is not None:  # a repeated response may have no lease time left
            lease_s = max(lease_ms, LEASE_MS_MIN) * 0.001
            before, self._leased.lease_s = self._leased.lease_s, lease_s
            if self._leased.lease_s < before / 2:
                self._lease_is_shorter.set()
        now = trio.current_time()
        lease = self._leased.take(
            token, started_at + waited_ms * 0.001, _retained_revisions(items), now
        )
        for item in items:
            attempt, fields = item[0], item[1]
            if fields.__class__ is bytes:
                events = PackedEvents(*item).decode(Event)
                self._ready += [Delivery(event, attempt, 0, token, self, lease) for event in events]
                continue
            # Retention removed the event, so there is nothing to handle.
            if fields.__class__ is int:
                if not self._host.group.startswith(QUEUE_PREFIX):
                    log.warning('group "%s": retention deleted event %d', self._host.group, fields)
                self._queue_settlement([fields, token, "ack", None])
                continue
            delivery = Delivery(event_from_wire(fields), attempt, 0, token, self, lease)
            if len(item) > 2:
                delivery.stand_for(event_from_wire(item[2]), item[3])
            self._ready.append(delivery)
        self._host.tell_news()

    def _release_all(self, token: int, deadline_ms: int, items: list[Any], *_: int) -> None:
        """Return what a fetch of a lost session has leased, without using up an attempt.

        The response to a repeated fetch may predate the new session, and another member may have
        the events. Those still leased are redelivered at once; the cluster rejects the others.
        """
        removed = [item[1] for item in items if isinstance(item[1], int)]
        for revision in (*_retained_revisions(items), *removed):
            self._queue_settlement([revision, token, "later", 0])

    async def _extend_leases(self) -> None:
        while True:
            self._lease_is_shorter = trio.Event()
            with trio.move_on_after(self._leased.lease_s / 8):
                await self._lease_is_shorter.wait()
            if self._leased.extend(trio.current_time()):
                self._work.set()

    # --- settling ---

    async def _run_settles(self) -> None:
        while True:
            due = self._leased.due_at(is_ending=self._draining)
            if due <= trio.current_time():
                await self._settle()
                continue
            self._work = trio.Event()
            with trio.CancelScope(deadline=due):
                await self._work.wait()

    async def _settle(self) -> None:
        sent_at = trio.current_time()
        self._settling = True
        if acks := self._leased.take_acks():
            await self._send_acks(acks, sent_at)
        else:
            self._in_flight = self._leased.take_batch()
            await self._send(self._in_flight, sent_at, is_certain=True)
        self._settling = False
        self._in_flight = []
        if not self._leased.has_unsent:
            self._host.tell_news()

    async def _send_acks(self, acks: list[tuple[int, list[int]]], sent_at: float) -> None:
        """Send plain acks. No caller awaits them, and a refused one is delivered again."""
        arguments = [self._host.group, self._host.member, acks]
        response, is_certain = await self._host.submit("group.ack", arguments)
        if isinstance(response, TremulaError):  # `_send` deals with each kind of refusal
            await self._send(as_verdicts(acks), sent_at, is_certain=is_certain)
        else:
            self.problem = None

    async def _send(
        self, batch: list[QueuedVerdict[Waiter]], sent_at: float, *, is_certain: bool
    ) -> None:
        """Settle a batch, in halves if it is too costly or has effects without a grant."""
        items = [item for item, _, _ in batch]
        effects: list[list[Any]] = []
        for item, verdict, _ in batch:
            if verdict is None:
                continue
            if verdict.traceparent:
                effects.append([item[0], verdict.operations or [], verdict.traceparent])
            elif verdict.operations is not None:
                effects.append([item[0], verdict.operations])
        arguments = [self._host.group, self._host.member, items, effects]
        response, is_definite = await self._host.submit("group.settle", arguments)
        is_certain = is_certain and is_definite
        if isinstance(response, TremulaError) and not is_certain:
            _mark_uncertain(batch)
        is_forbidden = isinstance(response, Forbidden) and any(unit[1] for unit in effects)
        if is_forbidden and len(batch) == 1:
            await self._dead_letter_forbidden(batch[0], response, sent_at, is_certain=is_certain)
            return
        is_too_costly = isinstance(response, TremulaError) and response.code == "too_costly"
        # Outcomes that write nothing must pass, also when they are sent with others.
        is_too_large = isinstance(response, QuotaExceeded | LimitExceeded) and len(batch) > 1
        if is_forbidden or is_too_costly or is_too_large:
            for half in (batch[: len(batch) // 2], batch[len(batch) // 2 :]):
                await self._send(half, sent_at, is_certain=is_certain)
            return
        if isinstance(response, TremulaError):
            self._on_settle_refused(batch, response)
            return
        self.problem = None
        refused = {revision: (code, detail) for revision, code, detail in response}
        for item, _, waiter in batch:
            if waiter is None and not refused and item[2] == "ack":
                continue
            revision, token, verdict, argument = item
            if verdict == "extend" and revision in refused:
                self.on_extension_refused(revision, refused[revision][0])
            elif verdict == "extend" and argument is None:
                self._leased.on_extended(token, sent_at)
            elif waiter is None and revision in refused:
                self.on_outcome_refused(revision, *refused[revision])
            if waiter is not None:
                error: TremulaError | None = None
                if revision in refused:
                    code, detail = refused[revision]
                    error = Rejected(code, detail)
                    if code == "fenced":
                        error = self._host.fenced(revision, is_certain)
                waiter.resolve(error)

    async def _dead_letter_forbidden(
        self, queued: QueuedVerdict[Waiter], error: Forbidden, sent_at: float, *, is_certain: bool
    ) -> None:
        """Dead-letter an event whose effects need another grant, as for any rejected effects."""
        (revision, token, *_), _, waiter = queued
        item = [revision, token, "dead", f"effects refused: {error.code}: {error}"]
        await self._send([(item, None, None)], sent_at, is_certain=is_certain)
        if waiter is None:
            self.on_outcome_refused(revision, error.code, error.message())
        else:
            waiter.resolve(error)

    def on_outcome_refused(self, revision: int, code: str, detail: str) -> None:
        """Handle a refused settlement that no caller awaits."""

    def on_extension_refused(self, revision: int, code: str) -> None:
        """Handle a refused lease extension. By default the lease simply expires."""

    def _on_settle_refused(self, batch: list[QueuedVerdict[Waiter]], error: TremulaError) -> None:
        self.problem = error.message()
        for _, _, waiter in batch:
            if waiter is not None:
                waiter.resolve(error)
        self._host.lose_session(error)


def _mark_uncertain(batch: list[QueuedVerdict[Waiter]]) -> None:
    for _, _, waiter in batch:
        if waiter is not None:
            waiter.is_certain = False
