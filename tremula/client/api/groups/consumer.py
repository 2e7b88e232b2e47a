"""A consumer: one member of a group, which iterates over its events.

    async for delivery in client.group("billing").consume():
        await charge(delivery.event)

Requesting the next delivery acks the previous one. With `auto_ack=False`, call `await
delivery.ack()` instead. `async with` leaves the group at the end of the block: acks are committed
first, and unacknowledged events go to other members.

The consumer joins the group and keeps its session alive. If it loses the session, for example in a
process pause or a network partition, it rejoins with new fencing tokens. Deliveries in flight are
then invalid: `Delivery.is_valid` is false, an ack raises Fenced, and the events are delivered
again.

This class handles the membership. Its *intake* fetches the events and sends the acks, in one way
for partitioned groups and in another for competing ones.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import islice
from typing import TYPE_CHECKING, Any, Final, TypedDict

from tremula.client.api.groups.delivery import Delivery
from tremula.client.api.requesting import Requesting, in_ms
from tremula.client.connection.call import RETRY_WINDOW_REASONS, is_permanent
from tremula.client.connection.connector import log
from tremula.errors import Closed, Fenced, Malformed, OutcomeUnknown, RetryRefused, TremulaError
from tremula.lazy_imports import trio
from tremula.limits.events import ERROR_BYTES_MAX, RENEWED_MEMBERS_MAX
from tremula.values.encoding import keep_tail
from tremula.values.units import Duration, as_duration

if TYPE_CHECKING:
    from tremula.client.api.groups.consumer_warnings import ConsumerWarnings
    from tremula.client.api.groups.intake import Intake

MEMBER_TTL_MS: Final = 10_000
"""After this long without a keepalive, the cluster reassigns a member's work."""
LEASE_MARGIN: Final = 0.1
"""The fraction of its session time by which a member stops before the session can expire."""
KEEPALIVE_INTERVAL: Final = 0.3
"""The fraction of its session time after which a member sends a keepalive."""
PREFETCH_PARTITIONED: Final = 1_024
CLOSE_TIMEOUT_S: Final = 5.0
"""Time allowed for committing acks and leaving the group."""
BACKOFF_S: Final = 0.1
COMPETING: Final = "competing"
_SESSION_LOST: Final = ("unknown_member", *RETRY_WINDOW_REASONS)
"""The rejections that joining again resolves."""


class Consuming(TypedDict, total=False):
    """Options of a consumer."""

    prefetch: int | None  # maximum unacknowledged events
    ttl: Duration | None  # session timeout, such as "10s"; other members then get the events


class Consumer:
    """An async iterator of deliveries. Use `async with` to leave the group gracefully."""

    def __init__(
        self,
        requesting: Requesting,
        group: str,
        member: str | None = None,
        *,
        prefetch: int | None = None,
        auto_ack: bool = True,
        ttl: Duration | None = None,
    ) -> None:
        from tremula.groups.lease import MemberLease  # most programs have no consumer

        if prefetch is not None and not (isinstance(prefetch, int) and prefetch >= 1):
            raise Malformed(f"prefetch: expected a positive integer, got {prefetch!r}")
        self.group = group
        self.member = member or (
            f"client-{requesting.random.getrandbits(48):012x}{requesting.dispatcher.member_suffix}"
        )
        self._checks_name = bool(member)  # until the first join
        self.lost = 0  # how often the session was lost
        # the error that ended the program's block, if known
        self.ended_by: BaseException | None = None
        self._requesting = requesting
        self._prefetch = prefetch
        self._auto_ack = auto_ack
        self._intake: Intake | None = None
        self._warnings: ConsumerWarnings | None = None  # a job worker has its own
        self._last: Delivery | None = None
        self._recall: Callable[[], list[Delivery]] = list  # a facade has a buffer of its own
        self._waited_after: Delivery | None = None  # `_last`, when the program last had to wait
        self._lease = MemberLease(0.0)
        self._set_ttl(in_ms("ttl", ttl) or MEMBER_TTL_MS)
        self._ended: TremulaError | None = None
        self._changed = trio.Event()
        self._keepalive_at = 0.0
        self._keepalive_timer = trio.CancelScope()
        self._clock_offset_s = 0.0  # the cluster's elapsed clock minus trio's clock
        self._may_share = True  # see `_renew_together`
        self._session_lost = trio.Event()
        self._loss_error: TremulaError | None = None
        self._now: Callable[[], float] = float  # 0 before the consumer starts
        self._scope: trio.CancelScope | None = None
        self._closed = False
        self._is_leaving = False

    # --- public interface ---

    def __aiter__(self) -> Consumer:
        return self

    async def __anext__(self) -> Delivery:
        """Ack the previous delivery unless it is settled, and wait for the next."""
        last = self._last
        if last is not None and self._auto_ack:
            self._last = None
            if not last.is_settled:
                try:
                    last.ack_nowait()
                except Fenced:
                    pass  # The event is delivered again.
        while True:
            delivery = self.next_nowait()
            if delivery is not None:
                self._last = delivery
                return delivery
            if self._ended is not None:
                raise self._ended
            self._waited_after = self._last
            if self._intake is not None:
                self._intake.demand()
            await self._wait_for_change()

    async def __aenter__(self) -> Consumer:
        self._start()
        return self

    async def __aexit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        self._note_end(error)
        await self.aclose()

    def _note_end(self, error: BaseException | None) -> None:
        """A cancellation or an interrupt says nothing about the event that the program has."""
        is_failed_exit = isinstance(error, SystemExit) and error.code not in (None, 0)
        has_failed = is_failed_exit or isinstance(error, Exception)
        if has_failed and self._intake is not None and not self._closed:
            text = f"{type(error).__name__}: {error}"
            self._intake.fail_delivered(keep_tail(text, ERROR_BYTES_MAX))

    def next_nowait(self) -> Delivery | None:
        """Return the next buffered delivery, or None, without acking anything. Hot path."""
        intake = self._intake
        if intake is None or self._closed:
            self._start()
            return None
        if self._now() >= self._lease.until:
            return None
        return intake.next_nowait()

    async def flush(self) -> None:
        """Send everything that was settled so far, and wait until it is committed."""
        while self._intake is not None and not self._intake.is_flushed and self._ended is None:
            self._intake.expedite()
            await self._wait_for_change()

    async def aclose(self) -> None:
        """Commit what was settled and leave the group, within five seconds."""
        if self._closed:
            return
        self._closed = True
        if self._scope is None:
            return
        try:
            if self._intake is not None and self._ended is None:
                with trio.CancelScope(deadline=trio.current_time() + CLOSE_TIMEOUT_S, shield=True):
                    self._intake.stop_fetching()
                    await self.flush()
                    if self._warnings is not None:
                        await self._warnings.check_losses()
                    await self._leave()
                if self._warnings is not None and not self._intake.is_flushed:
                    log.warning(
                        'group "%s": closing with unconfirmed acks, so events may be redelivered',
                        self.group,
                    )
        finally:
            self._end(Closed())
            self._scope.cancel()

    @property
    def is_closed(self) -> bool:
        """Whether the consumer has left the group or is leaving it."""
        return self._closed

    @property
    def problem(self) -> str | None:
        """Why settled deliveries cannot be committed, or None."""
        return None if self._intake is None else self._intake.problem

    @property
    def lost_events(self) -> int:
        """How many of the group's events retention has deleted before they were acknowledged.

        It is updated when the consumer joins, every three seconds, and when it closes.
        """
        return 0 if self._warnings is None else self._warnings.lost_events

    # --- IntakeOwner: what the intake calls ---

    @property
    def is_alive(self) -> bool:
        """Whether the member's session is certainly still valid."""
        return self.now() < self._lease.until

    @property
    def alive_until(self) -> float:
        """The time, on the client's clock, until which the session is certainly valid."""
        return self._lease.until

    def now(self) -> float:
        """Return the time on the client's clock. Thread-safe."""
        return self._now()

    def tell_news(self) -> None:
        """Wake the tasks that wait for a delivery or for `flush`."""
        self._changed.set()

    def lose_session(self, error: TremulaError) -> None:
        """End the session after a refusal. The error decides whether to join again."""
        self._loss_error = error
        self._session_lost.set()

    def fenced(self, revision: int, is_certain: bool) -> TremulaError:
        """Return the error for a refused ack. Unless `is_certain`, it may have applied before."""
        if is_certain:
            return Fenced(self.group, revision)
        return RetryRefused("fenced", f"event {revision}")

    async def submit(self, name: str, arguments: list[Any]) -> tuple[Any, bool]:
        """Repeat a request until it has a result or a permanent error.

        Return that, and whether it is certain that no earlier attempt was applied.
        """
        is_certain = True
        while True:
            try:
                return await self._requesting.request(name, arguments), is_certain
            except TremulaError as error:
                if is_permanent(error):
                    return error, is_certain
                is_certain = is_certain and not isinstance(error, OutcomeUnknown)
            await trio.sleep(BACKOFF_S)

    # --- membership ---

    def _start(self) -> None:
        if self._scope is None and not self._closed:
            self._scope = trio.CancelScope()
            self._now = trio.lowlevel.current_clock().current_time
            self._requesting.nursery.start_soon(self._run)
            self._requesting.consumers[self] = None

    async def _run(self) -> None:
        assert self._scope is not None, "set by `_start`"
        with self._scope:
            try:
                await self._run_sessions()
            except TremulaError as error:
                self._end(error)
            finally:
                self._end(Closed())
                if self._intake is not None:
                    self._intake.abandon()
                self._requesting.consumers.pop(self, None)

    async def _run_sessions(self) -> None:
        """Start the intake, and then join and send keepalives, again after each lost session."""
        settings = await self._describe()
        intake = self._intake = self._make_intake(settings)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(intake.run)
            if self._warnings is not None:
                nursery.start_soon(self._warnings.run, lambda: intake.problem, self._stalled_after)
            while True:
                error = await self._join()
                if error is None:
                    intake.start_fetching()
                    await self._send_keepalives()
                    if self._is_leaving:  # the session was ended, not lost
                        return nursery.cancel_scope.cancel()
                    self._session_lost.set()
                    self._lease.end()
                    intake.invalidate()
                    self.lost += 1
                    error = self._loss_error
                    if error is None or not is_permanent(error) or error.code in _SESSION_LOST:
                        self._warn_of_lost_session()
                        continue
                self._end(error)  # Not raised, because that would close the whole client.
                return nursery.cancel_scope.cancel()

    def _stalled_after(self) -> Delivery | None:
        """Return the last delivery, if the program wants another that only an ack can bring."""
        is_full = self._intake is not None and self._intake.is_full
        return self._last if is_full and self._last is self._waited_after else None

    def _warn_of_lost_session(self) -> None:
        if self._warnings is not None and not self._closed:
            log.warning(
                'group "%s": member %s lost its session, so its events in flight are redelivered',
                self.group,
                self.member,
            )

    async def _describe(self) -> dict[str, Any]:
        """Describe the group, retrying until the cluster responds."""
        while True:
            try:
                return dict(await self._requesting.request("group.describe", [self.group]))
            except TremulaError as error:
                if is_permanent(error):
                    raise
            await trio.sleep(BACKOFF_S)

    def _make_intake(self, settings: dict[str, Any]) -> Intake:
        # Imported here, because commands that consume nothing should not pay for them.
        from tremula.client.api.groups.consumer_warnings import ConsumerWarnings
        from tremula.client.api.groups.paced import PacedIntake
        from tremula.client.api.groups.partitioned import PartitionedIntake

        self._warnings = ConsumerWarnings(self._requesting, self.group)
        self._warnings.record_losses(settings.get("lost", 0))
        if settings.get("mode") == COMPETING:
            self._checks_name = False  # each event still goes to one consumer
            return PacedIntake(
                self._requesting, self, settings["settings"], self._prefetch, self._recall
            )
        if any(each["member"] == self.member for each in settings.get("members", [])):
            self._checks_name = False
            self._warnings.report_shared_name(self.member)
        prefetch = self._prefetch or PREFETCH_PARTITIONED
        stores_failures = bool(settings.get("tells_failures"))
        return PartitionedIntake(
            self._requesting.dispatcher, self, prefetch, stores_failures=stores_failures
        )

    def _set_ttl(self, ttl_ms: int) -> None:
        """Set the session timeout, before a join."""
        self._ttl_ms = ttl_ms
        self._lease.length = ttl_ms * 0.001 * (1 - LEASE_MARGIN)

    async def _join(self) -> TremulaError | None:
        """Join the group. Return the error if that fails."""
        self._session_lost = trio.Event()
        self._loss_error = None
        sent_at = trio.current_time()
        response = await self._submit_join()
        if isinstance(response, TremulaError):
            return response
        self._clock_offset_s = (response - self._ttl_ms) / 1000 - trio.current_time()
        self._renew(sent_at)
        return None

    async def _submit_join(self) -> Any:
        """Join, and report a consumer that has taken the name since the group was described."""
        arguments = [self.group, self.member, self._ttl_ms]
        if self._checks_name and self._warnings is not None:
            self._checks_name = False
            # The last argument is `if_absent`, which refuses a name that is in use.
            response, is_certain = await self.submit("group.join", [*arguments, None, True])
            if not isinstance(response, TremulaError) or response.code != "already_joined":
                return response
            if is_certain:
                self._warnings.report_shared_name(self.member)
        response, _ = await self.submit("group.join", arguments)
        return response

    async def _send_keepalives(self) -> None:
        """Send keepalives until the session is lost."""
        self._schedule_keepalive(trio.current_time())
        while not self._session_lost.is_set():
            with trio.move_on_at(self._keepalive_at) as self._keepalive_timer:
                await self._session_lost.wait()
                return
            sent_at = trio.current_time()
            if sent_at < self._keepalive_at or await self._renew_together(sent_at):
                continue
            self._schedule_keepalive(sent_at)
            try:
                await self._requesting.request(
                    "group.keepalive", [self.member], timeout=as_duration(self._ttl_ms)
                )
            except TremulaError as error:
                if not is_permanent(error):
                    continue
                self._loss_error = error
                return
            self._renew(sent_at)

    def _schedule_keepalive(self, now: float) -> None:
        """Choose the next multiple of the interval on the cluster's clock, so that the keepalives
        of all clients share a few log entries. One that is imminent is skipped."""
        # At most a third of the TTL from now, in seconds.
        latest = now + self._ttl_ms / 3000
        interval_s = self._ttl_ms * KEEPALIVE_INTERVAL / 1000
        self._set_keepalive(latest - (latest + self._clock_offset_s) % interval_s)

    def _set_keepalive(self, at: float) -> None:
        self._keepalive_at = self._keepalive_timer.deadline = at

    async def _renew_together(self, now: float) -> bool:
        """Renew the sessions of the client's consumers that have this TTL, in one request.

        Return False if this one must send its own keepalive.
        """
        sharing = (
            each
            for each in self._requesting.consumers
            if each is not self
            and each._ttl_ms == self._ttl_ms
            and each._keepalive_at < now + self._ttl_ms / 4000  # not just renewed
            and each.is_alive
            and not each.is_closed
        )
        others = list(islice(sharing, RENEWED_MEMBERS_MAX - 1)) if self._may_share else []
        if not others:
            return False
        sessions = {each: each._session_lost for each in (self, *others)}
        self._schedule_keepalive(now)
        for each in others:  # later, so that they do not wake up as long as this one renews them
            each._set_keepalive(now + self._ttl_ms / 3000)
        try:
            members = [each.member for each in sessions]
            gone = await self._requesting.request(
                "group.renew", [members], timeout=as_duration(self._ttl_ms)
            )
        except TremulaError as error:
            for each in sessions if is_permanent(error) else ():  # one of them has lost its grant
                each._may_share = False
                each._set_keepalive(now)
            return not is_permanent(error)
        for each, lost in sessions.items():
            if each.member in gone:
                lost.set()
            elif not lost.is_set():
                each._renew(now)
        return True

    async def _leave(self) -> None:
        self._is_leaving = True
        try:
            await self._requesting.request("group.leave", [self.member, self.group])
        except TremulaError:
            pass  # The session will expire.

    def _renew(self, sent_at: float) -> None:
        was_alive = self.is_alive
        self._lease.renew(sent_at)
        if not was_alive:
            self.tell_news()

    def _end(self, error: TremulaError) -> None:
        if self._ended is None:
            self._ended = error
        self.tell_news()

    async def _wait_for_change(self) -> None:
        """Wait for the next state change."""
        if self._changed.is_set():
            self._changed = trio.Event()
        await self._changed.wait()
