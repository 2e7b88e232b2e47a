"""Fetch, hold and settle the jobs of one worker.

A worker is a member of the queue's group, and rejoins if it loses its session. It prefetches few
jobs, and releases those that it does not start soon.

A queue is a competing consumer group whose events are jobs, so a job's id is a revision.
`QueueMember` extends `Consumer` with the running jobs, and `_JobIntake` extends the part that
fetches and settles. Jobs add these concerns:

- Cancellations arrive on a subscription, and set a signal for the running job.
- If a function blocks the event loop, a thread renews the leases through another client.
- A *suspect* is a job that has lost a worker. It may have caused that crash, so it can be held
  alone.
- The outcomes of transactions are sent apart from the others, which the node may delay.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from math import inf
from typing import Any, Final

from tremula.client.api.events.subscription import Subscription
from tremula.client.api.groups.competing import FETCH_BYTES_MAX, CompetingIntake
from tremula.client.api.groups.consumer import MEMBER_TTL_MS, Consumer
from tremula.client.api.groups.delivery import Delivery, Waiter
from tremula.client.api.groups.intake import Intake
from tremula.client.api.jobs.function_limits import WAIT_S_MAX
from tremula.client.api.jobs.handle import TrioJob, log
from tremula.client.api.jobs.heartbeats import Heartbeats
from tremula.client.api.jobs.large_results import LargeResults
from tremula.client.api.jobs.lease_keeper import JobLeaseKeeper
from tremula.client.api.jobs.registration import Registration
from tremula.client.api.jobs.transaction_outcomes import TransactionOutcomes
from tremula.client.api.jobs.unreadable import UnreadableJobs
from tremula.client.api.requesting import Requesting
from tremula.client.connection.call import RETRY_WINDOW_REASONS
from tremula.errors import (
    Closed,
    DiskFull,
    Fenced,
    HistoryChanged,
    QuotaExceeded,
    Rejected,
    TremulaError,
    Unauthorized,
)
from tremula.groups.cursor import Verdict
from tremula.groups.lease import EventsLease, LeasedJobs, QueuedVerdict
from tremula.jobs.states import SUSPECT_HEADER
from tremula.jobs.validation import QUEUE_PREFIX
from tremula.lazy_imports import trio
from tremula.limits.events import LARGE_RESULT_BYTES, SESSION_TTL_MS_MAX, SETTLE_ITEMS_MAX
from tremula.runtime.calls.hazard_reporter import HazardReporter
from tremula.runtime.calls.logs import warn_of_lost_output
from tremula.runtime.tasks.cancel_signal import CancelSignal
from tremula.values.read_sets import CHECK, RETRIED

CANCELLING: Final = "hooks.job.cancelling"
CANCELLED: Final = "cancelled"
CREDITS: Final = 64
LEAVE_S: Final = 1.0
_UNREADABLE: Final = 5  # the position of that field in the response to a fetch


class _JobIntake(CompetingIntake):
    """Fetches no more jobs than the worker can start soon."""

    def __init__(
        self, requesting: Requesting, worker: QueueMember, leased: LeasedJobs[Waiter]
    ) -> None:
        super().__init__(requesting, worker, leased)
        self._worker = worker
        self._jobs = leased
        self._limits = worker.registration.limits
        self._last_activity_at = 0.0  # when a job last arrived or was requested
        self._last_settled_at = -inf
        self._last_token = 0  # of the last fetch whose response was read
        # The jobs that were cancelled during the pending fetch, whose response may have them.
        self._cancelled_ids: list[int] | None = None
        self._unreadable = UnreadableJobs(self._requesting, worker.queue, worker.member)
        self.transactions = TransactionOutcomes()

    def next_nowait(self) -> Delivery | None:
        """Return the next prefetched job that its function's concurrency allows, or None."""
        now = self._last_activity_at = trio.current_time()
        if self._jobs.is_idle:
            self._jobs.is_idle = False
            self._has_capacity.set()
        while (delivery := self._limits.take_startable() or super().next_nowait()) is not None:
            if not self.is_valid(delivery):
                self._release(delivery)  # Its lease ran out while the event loop was blocked.
            elif not self._worker.registration.is_accepted or self._limits.admit(delivery, now):
                break
        return delivery

    @property
    def is_flushed(self) -> bool:
        """Whether no outcome is queued or in flight, including those of transactions."""
        return super().is_flushed and not self.transactions.outcomes

    def abandon(self) -> None:
        """Fail the callers that wait for an outcome's commit, because the worker has ended."""
        super().abandon()
        self.transactions.abandon()

    async def run(self) -> None:
        """Run the background tasks until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(super().run)
            nursery.start_soon(self._adapt_prefetch)
            nursery.start_soon(self.transactions.run, self._send_now, self._host.tell_news)
            nursery.start_soon(self._watch_cancellations)
            nursery.start_soon(self._worker.heartbeats.run, self.was_busy)
            if (connect := self._requesting.open_another) is not None:
                nursery.start_soon(JobLeaseKeeper(self, self._worker.queue, connect).run)

    # --- Leaseholder ---

    @property
    def lease_s(self) -> float:
        """The duration of a job's lease."""
        return self._jobs.lease_s

    def now(self) -> float:
        """Return the time on the client's clock, in any thread."""
        return self._worker.now()

    def was_busy(self, since: float) -> bool:
        """Return whether the worker has held a job at any time since then."""
        return self._jobs.in_flight > 0 or self._last_settled_at >= since

    async def renew_through(self, client: Requesting, blocked_s: float) -> None:
        """Renew the session and the leases from another thread, while the event loop is blocked.

        A job whose timeout is shorter than the block is left to expire.
        """
        worker, sent_at = self._worker, self.now()
        # The fencing token of each job by its id, also of those whose outcome is being sent.
        sending = (*self._in_flight, *self.transactions.outcomes)
        tokens = {item[0]: item[1] for item, _, _ in sending}
        tokens |= self._jobs.tokens()
        for delivery, cancelling in list(worker.in_flight.items()):
            if blocked_s * 1000 > (TrioJob(delivery, worker, cancelling).timeout_ms or inf):
                tokens.pop(delivery.revision, None)
        await self._extend_through(client, tokens)
        await worker.keep_alive_through(client, sent_at)
        if self._client_id and self._seq:
            await self._extend_through(client, await self._unread_tokens(client))

    async def _unread_tokens(self, client: Requesting) -> dict[int, int]:
        """Return the jobs of an unread response to the last fetch, by repeating that fetch."""
        arguments = [self._worker.group, self._worker.member, 1, FETCH_BYTES_MAX, 0]
        identity = self._client_id, self._seq
        try:
            token, _, items, *_ = await client.request("group.fetch", arguments, identity=identity)
        except Rejected as error:
            if error.code not in RETRY_WINDOW_REASONS:
                raise
            return {}  # The fetch was long ago.
        return {} if token == self._last_token else {fields[0]: token for _, fields, *_ in items}

    async def _extend_through(self, client: Requesting, tokens: dict[int, int]) -> None:
        items: list[Any] = [[job_id, token, "extend", None] for job_id, token in tokens.items()]
        for first in range(0, len(items), SETTLE_ITEMS_MAX):
            part, sent_at = items[first : first + SETTLE_ITEMS_MAX], self.now()
            arguments = [self._worker.group, self._worker.member, part, []]
            refused = {item[0] for item in await client.request("group.settle", arguments)}
            for token in {item[1] for item in part if item[0] not in refused}:
                self._jobs.on_extended(token, sent_at)

    # --- other methods ---

    async def _fetch(self) -> Any:
        """Register first, so that the jobs have the options of their functions."""
        if self._worker.registration.is_due:
            await self._worker.registration.send_if_due()
            return None
        if self._worker.heartbeats.must_declare:
            await self._worker.heartbeats.declare()
        if self._unreadable.pause_until > trio.current_time():
            await trio.sleep_until(self._unreadable.pause_until)
            return None
        self._cancelled_ids = []
        response = await super()._fetch()
        if isinstance(response, list) and len(response) > _UNREADABLE:
            await self._unreadable.give_back(response[0], response.pop())
        return response

    async def _send(
        self, batch: list[QueuedVerdict[Waiter]], sent_at: float, *, is_certain: bool
    ) -> None:
        if self._worker.large_results.unchecked:
            batch = [await self._worker.large_results.fit(each) for each in batch]
        await super()._send(batch, sent_at, is_certain=is_certain)

    async def _send_now(self, batch: list[QueuedVerdict[Waiter]]) -> None:
        await self._send(batch, trio.current_time(), is_certain=True)

    def settle_ahead(self) -> None:
        """Let the newest outcome pass the others."""
        self.transactions.add(self._jobs.take_newest())

    def on_extension_refused(self, revision: int, code: str) -> None:
        """Stop a job whose lease was not extended because the job is cancelled."""
        if code == CANCELLED:
            self._cancel(revision)

    def on_outcome_refused(self, revision: int, code: str, detail: str) -> None:
        """Log a refused outcome for which no caller waits."""
        queue = self._worker.queue
        if code in RETRIED:
            log.info("job %d of queue %s runs again: %s", revision, queue, detail)
        else:
            log.warning(
                "the outcome of job %d of queue %s was refused: %s", revision, queue, detail
            )

    def release(self) -> None:
        """Release the jobs that were not started, and stop fetching until the next request."""
        self._jobs.set_idle()
        self._recall_waiting()
        while self._ready:
            self._release(self._ready.pop())

    def _recall_waiting(self) -> None:
        """Put the jobs that wait for their function back in front of the other prefetched ones."""
        if waiting := self._limits.take_waiting():
            self._ready.extendleft(reversed(waiting))
            self._host.tell_news()

    def record_duration(self, started_at: float) -> None:
        """Record how long a job took that ends now."""
        self._last_settled_at = trio.current_time()
        self._jobs.record_run_time(self._last_settled_at - started_at)

    def _accept_leased(self, *response: Any) -> None:
        self._last_activity_at, self._last_token = trio.current_time(), response[1]
        link = self._requesting.dispatcher.link
        if link is not None and link.cluster_id is not None:
            self._worker.cluster_id = link.cluster_id
        super()._accept_leased(*response)
        cancelled_ids, self._cancelled_ids = self._cancelled_ids, None
        for job_id in cancelled_ids or ():
            self.release_prefetched(job_id)
        if self._worker.isolates_suspects:
            self._keep_only_a_suspect()

    def _keep_only_a_suspect(self) -> None:
        """A crash counts against every leased job, so hold no others beside its likely cause."""
        suspect = next((each for each in self._ready if SUSPECT_HEADER in each.event.headers), None)
        if suspect is not None:
            self._jobs.suspect = suspect.revision
            self._ready.remove(suspect)
            self.release()
            self._ready.append(suspect)

    def _on_settled(self, delivery: Delivery, is_due: bool) -> None:
        if delivery.revision == self._jobs.suspect:
            self._jobs.suspect = None
        super()._on_settled(delivery, is_due)

    def invalidate(self) -> None:
        """Drop all leased jobs, because the session is lost."""
        self._jobs.suspect = None
        self._recall_waiting()
        super().invalidate()

    def resize(self, slots: int, extra_leases: int) -> None:
        self._jobs.concurrency = slots
        self._jobs.extra_leases = extra_leases
        self._has_capacity.set()

    async def _adapt_prefetch(self) -> None:
        """Release prefetched jobs that do not start, since another worker may be free."""
        registration = self._worker.registration
        while True:
            await trio.sleep(WAIT_S_MAX / 2)
            now = trio.current_time()
            overdue = self._limits.adapt(now)
            if registration.update():  # first, or a pending fetch would lease the jobs again
                await registration.send_if_due()
            for delivery in overdue:
                self._release(delivery)
            if self._ready and now >= self._last_activity_at + WAIT_S_MAX:
                self.release()

    async def _watch_cancellations(self) -> None:
        """Subscribe to cancellations. Otherwise they are noticed only at a lease extension."""
        dispatcher, queue = self._requesting.dispatcher, self._worker.queue
        try:
            async with Subscription(
                dispatcher, CANCELLING, "latest", CREDITS, queue=queue
            ) as events:
                async for event in events:
                    self._cancel(int(event.key or 0))
                    await self._worker.learn_grace(int(event.key or 0))
        except HistoryChanged:
            await self._watch_cancellations()
        except Closed, Unauthorized:
            pass  # The worker ends with the same error.
        except TremulaError as error:
            log.warning("the worker for queue %s will notice cancellations late: %s", queue, error)

    def _cancel(self, job_id: int) -> None:
        """Signal a running job to stop, or release a prefetched one, which ends it."""
        self._worker.cancel(job_id)
        self.release_prefetched(job_id)
        if self._cancelled_ids is not None:
            self._cancelled_ids.append(job_id)

    def release_prefetched(self, job_id: int) -> None:
        """Give a job back unless it has started."""
        if self._limits.is_waiting(job_id):
            self._recall_waiting()
        for delivery in [each for each in self._ready if each.revision == job_id]:
            self._ready.remove(delivery)
            self._release(delivery)

    def _release(self, delivery: Delivery) -> None:
        try:
            self.settle_as(delivery, "later", 0)
        except Fenced:
            pass  # Another worker already has it.


class QueueMember(Consumer):
    """A member of the queue's group. Implements `JobHolder`."""

    def __init__(
        self,
        requesting: Requesting,
        queue: str,
        member: str | None,
        concurrency: int,
        isolates_suspects: bool,
    ) -> None:
        super().__init__(requesting, QUEUE_PREFIX + queue, member, auto_ack=False)
        self.queue = queue
        self.in_flight: dict[Delivery, CancelSignal] = {}
        self.settled = trio.Event()  # set at the next settlement
        self.concurrency = concurrency
        self.isolates_suspects = isolates_suspects
        self.cluster_id = ""
        self.large_results = LargeResults(requesting, self)
        self.registration = Registration(requesting, queue, self.member)
        self.heartbeats = Heartbeats(requesting, queue, self.member, self._on_taken)
        self.on_taken: Callable[[Delivery], None] = lambda delivery: None  # a running job
        self._hazards: HazardReporter | None = None
        self._cut_short: dict[Delivery, float] = {}  # the deadlines of cancelled jobs

    # --- JobHolder ---

    def hazard_reporter(self) -> HazardReporter:
        """Create it on first use, because a blocking client constructs this off the loop."""
        if self._hazards is None:
            self._hazards = HazardReporter(self._send_hazard)
        return self._hazards

    def settle_job(
        self,
        job: TrioJob,
        verdict_name: str,
        argument: object,
        verdict: Verdict | None,
        waiter: Waiter | None,
    ) -> None:
        """Free a job's slot, and queue its outcome. Raises Fenced. Hot path."""
        job.report_nowait(job.output.take_all())
        if job.delivery in self.in_flight:
            del self.in_flight[job.delivery]
            self._cut_short.pop(job.delivery, None)
            self.settled.set()
            self.settled = trio.Event()
        is_awaited = self.registration.limits.finish(job.delivery)
        if self.registration.limits.has_waiting:
            self.tell_news()
        intake = job.delivery.holder
        assert isinstance(intake, _JobIntake), "a worker has only a job intake"
        intake.record_duration(job.started_at)
        if job.traceparent is not None:
            verdict = (verdict or Verdict())._replace(traceparent=job.traceparent)
        intake.settle_as(job.delivery, verdict_name, argument, verdict, waiter)
        if verdict and verdict.operations and verdict.operations[0][0] == CHECK:
            intake.settle_ahead()
        if is_awaited:
            intake.expedite()
        job.verdict_name = verdict_name
        if argument and verdict and verdict.size_bytes > LARGE_RESULT_BYTES:
            self.large_results.unchecked[job.id, job.delivery.token] = job

    def check_result(self, result: str | bytes, verdict: Verdict) -> None:
        """Raise LimitExceeded unless the cluster takes this large result and its effects."""
        self.large_results.check(result, verdict)

    def lease_deadline(self, job: TrioJob) -> float:
        """Return the time until which this worker certainly holds the job."""
        lease = job.delivery.origin
        assert isinstance(lease, EventsLease), "see `CompetingIntake`"
        if not job.delivery.is_valid:
            return 0.0
        return min(lease.until, self.alive_until, self._cut_short.get(job.delivery, inf))

    def expedite(self) -> None:
        """Send the queued outcomes without waiting for more."""
        if self._intake is not None:
            self._intake.expedite()

    def report_nowait(self, job: TrioJob, progress: int | None, text: str) -> None:
        """Send a job's progress and log text. A refusal is only logged."""
        args = [self.queue, self.member, job.id, job.delivery.token, progress, text]

        def check(response: object) -> None:
            if isinstance(response, TremulaError):
                warn_of_lost_output(job, response)

        self._requesting.request_nowait("job.note", args, check)

    async def report_progress(self, job: TrioJob, progress: int | None, text: str) -> bool:
        """Send a job's progress and log text. Return False if the job was cancelled."""
        args = [self.queue, self.member, job.id, job.delivery.token, progress, text]
        try:
            return bool(await self._requesting.request("job.note", args))
        except Rejected as error:
            if error.code == "fenced":
                raise Fenced(self.group, job.id) from None
            raise
        except (DiskFull, QuotaExceeded) as error:  # no reason to fail the job
            warn_of_lost_output(job, error)
            return not job.cancelling.is_set()

    async def request(self, name: str, args: list[Any]) -> Any:
        """Send a request through the worker's client."""
        return await self._requesting.request(name, args)

    # --- other methods ---

    def _send_hazard(self, _handler: str, *fields: str) -> None:
        """Ignore a refusal, because the log has the hazard."""
        with suppress(TremulaError):
            self._requesting.request_nowait("job.hazard", [self.queue, *fields], lambda _: None)

    def cancel(self, job_id: int) -> None:
        """Signal the cancellation of a job, if this worker has it."""
        for delivery, cancelling in self.in_flight.items():
            if delivery.revision == job_id:
                cancelling.set()

    def _on_taken(self, job_id: int, token: int) -> None:
        """Abandon a job with `overlap` that has gone to other workers while this one was silent."""
        for delivery in list(self.in_flight):
            if (delivery.revision, delivery.token) == (job_id, token):
                self.on_taken(delivery)
        if isinstance(self._intake, _JobIntake):
            self._intake.release_prefetched(job_id)

    async def learn_grace(self, job_id: int) -> None:
        """Find out when the lease of a cancelled job ends. The cancelling client chose that."""
        delivery = next((each for each in self.in_flight if each.revision == job_id), None)
        if delivery is None:
            return
        try:
            group = await self._requesting.request("group.describe", [self.group])
            # An empty report, which raises Fenced if the lease has ended already.
            await self.report_progress(TrioJob(delivery, self, CancelSignal()), None, "")
        except Fenced:
            deadline = 0.0
        except TremulaError:
            return
        else:
            leases = group["competing"]["leases"]
            ends_ms = [
                each["deadline_elapsed_ms"] for each in leases if each["member"] == self.member
            ]
            deadline = min(ends_ms, default=inf) / 1000 - self._clock_offset_s
        if delivery in self.in_flight:
            self._cut_short[delivery] = deadline

    def resize(self, slots: int, extra_jobs: int, extra_leases: int) -> None:
        self.concurrency = slots + extra_jobs
        self.settled.set()
        self.settled = trio.Event()
        if isinstance(self._intake, _JobIntake):
            self._intake.resize(slots, extra_leases)

    def settle_all(self, error: BaseException | None = None, *, is_done: bool) -> None:
        """Settle all unsettled jobs in flight; see `TrioJob.end_nowait`."""
        for delivery, cancelling in list(self.in_flight.items()):
            TrioJob(delivery, self, cancelling).end_nowait(error, is_done=is_done)

    async def leave_later(self) -> None:
        """Close after a delay, because the iterator and its jobs were garbage collected.

        If an exception caused that, it leaves the client's block meanwhile and becomes the reason.
        """
        await trio.sleep(LEAVE_S)
        await self.aclose()

    def rest(self) -> None:
        """Stop fetching until the next job is requested."""
        if isinstance(self._intake, _JobIntake):
            self._intake.release()

    async def aclose(self) -> None:
        """Leave the group. Jobs in flight fail, unless the worker itself was stopped."""
        self.settle_all(self.ended_by, is_done=False)
        await super().aclose()

    async def _describe(self) -> dict[str, Any]:
        """Return the settings of the queue's group. The first worker creates the queue."""
        try:
            return await super()._describe()
        except Rejected as error:
            if error.code != "unknown_group":
                raise
        await self._warn_of_similar_queue()
        response, _ = await self.submit("queue.define", [self.queue])
        if isinstance(response, TremulaError):
            raise response
        return await super()._describe()

    async def _warn_of_similar_queue(self) -> None:
        """Warn if the new queue's name resembles an existing one."""
        try:
            await self._requesting.request("queue.show", [self.queue])
        except TremulaError as error:
            if isinstance(error, Rejected) and error.suggestion is not None:
                log.warning("%s This worker creates it", error.message())

    async def keep_alive_through(self, client: Requesting, sent_at: float) -> None:
        """Renew the session from another thread."""
        await client.request("group.keepalive", [self.member])
        self._lease.renew(sent_at)

    async def _join(self) -> TremulaError | None:
        """Join with a session as long as the lease, for which a function may block the process."""
        if self._requesting.open_another is not None and isinstance(self._intake, _JobIntake):
            lease_ms = round(self._intake.lease_s * 1000)
            self._set_ttl(min(max(lease_ms, MEMBER_TTL_MS), SESSION_TTL_MS_MAX))
        error = await super()._join()
        self.registration.on_joined()
        self.heartbeats.on_joined()
        return error

    def _make_intake(self, settings: dict[str, Any]) -> Intake:
        if "lease_ms" not in settings["settings"]:
            raise Rejected("unknown_queue", f'"{self.group}" is a consumer group, and not a queue')
        lease_s = int(settings["settings"]["lease_ms"]) * 0.001
        return _JobIntake(self._requesting, self, LeasedJobs(self.concurrency, lease_s))
