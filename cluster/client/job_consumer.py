"""The jobs of a queue, one after the other, for a program that works on them.

    async for job in client.jobs("mail"):
        await send(job.payload())

The previous job is completed when the next is asked for. If the loop is left before that, the job
has failed: with the exception that ended the block of the iterator or of the client, if it is one.

A worker is a member of the queue's group and comes back by itself when it has lost its session. It
has few jobs ahead, and gives back what it does not come to.
"""

from __future__ import annotations

from types import TracebackType
from typing import Any, Final

import trio

from cluster.client.competing import CompetingIntake
from cluster.client.consumer import Consumer
from cluster.client.delivery import Delivery, Waiter
from cluster.client.intake import Intake
from cluster.client.job_handle import Job, log
from cluster.client.requesting import Requesting
from cluster.client.subscription import Subscription
from cluster.errors import DiskFull, Fenced, Malformed, Rejected, TremulaError
from pubsub.consumer_groups.cursor import Verdict
from pubsub.consumer_groups.lease import EventsLease, LeasedJobs
from pubsub.jobs.options import QUEUE_PREFIX

CANCELLING: Final = "hooks.job.cancelling"
CANCELLED: Final = "cancelled"
CREDITS: Final = 64
CONCURRENCY_MAX: Final = 1_000
LEAVE_S: Final = 1.0
IDLE_S: Final = 0.5
"""A job that waits so long for its worker goes back to the others."""


class _JobIntake(CompetingIntake):
    """Fetches jobs, and no more than the worker comes to."""

    def __init__(self, requesting: Requesting, worker: _Worker, leased: LeasedJobs[Waiter]) -> None:
        super().__init__(requesting, worker, leased)
        self._worker = worker
        self._jobs = leased
        self._moved_at = 0.0  # when a job came, or the worker asked for one

    def next_nowait(self) -> Delivery | None:
        """See `Intake`."""
        self._moved_at = trio.current_time()
        if self._jobs.is_resting:
            self._jobs.is_resting = False
            self._room.set()
        return super().next_nowait()

    async def run(self) -> None:
        """See `Intake`."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(super().run)
            nursery.start_soon(self._give_back_idle)
            nursery.start_soon(self._hear_of_cancels)

    def not_extended(self, revision: int, code: str) -> None:
        """See `CompetingIntake`."""
        if code == CANCELLED:
            self._worker.cancel(revision)

    def give_back(self) -> None:
        """Let others have what was not begun, and fetch nothing until the worker asks again."""
        self._jobs.rest()
        while self._ready:
            try:
                self.answer(self._ready.pop(), "later", 0)
            except Fenced:
                pass  # Somebody else has it already.

    def took(self, seconds: float) -> None:
        """The worker spent so long on a job."""
        self._jobs.took(seconds)

    def _take(self, *answer: Any) -> None:
        self._moved_at = trio.current_time()
        super()._take(*answer)

    async def _give_back_idle(self) -> None:
        """The worker is busy with others, or with something else: somebody else may be free."""
        while True:
            await trio.sleep(IDLE_S / 2)
            if not self._ready or trio.current_time() < self._moved_at + IDLE_S:
                continue
            self.give_back()

    async def _hear_of_cancels(self) -> None:
        """Without this a worker hears of them when it asks for more time."""
        dispatcher = self._requesting.dispatcher
        try:
            async with Subscription(dispatcher, CANCELLING, "latest", CREDITS) as events:
                async for event in events:
                    self._worker.cancel(int(event.key or 0))
        except TremulaError:
            pass


class _Worker(Consumer):
    """A member of the queue's group. Implements `JobHolder`."""

    def __init__(
        self, requesting: Requesting, queue: str, member: str | None, concurrency: int
    ) -> None:
        super().__init__(requesting, QUEUE_PREFIX + queue, member, auto_ack=False)
        self.queue = queue
        self.in_hand: dict[Delivery, trio.Event] = {}  # set when a job is cancelled
        self.settled = trio.Event()  # the next one
        self._concurrency = concurrency

    # --- JobHolder ---

    def say(
        self, job: Job, word: str, argument: object, verdict: Verdict | None, waiter: Waiter | None
    ) -> None:
        """See `JobHolder`. HOT."""
        if job.delivery in self.in_hand:
            del self.in_hand[job.delivery]
            self.settled.set()
            self.settled = trio.Event()
        intake = job.delivery.holder
        assert isinstance(intake, _JobIntake), "whatever this worker has came by it"
        intake.took(trio.current_time() - job.started_at)
        intake.answer(job.delivery, word, argument, verdict, waiter)

    def until(self, job: Job) -> float:
        """See `JobHolder`."""
        lease = job.delivery.origin
        assert isinstance(lease, EventsLease), "see `CompetingIntake`"
        return min(lease.until, self.alive_until) if job.delivery.is_valid else 0.0

    async def note(self, job: Job, progress: int | None, text: str) -> bool:
        """See `JobHolder`."""
        args = [self.queue, self.member, job.id, job.delivery.token, progress, text]
        try:
            return bool(await self._requesting.request("job.note", args))
        except Rejected as error:
            if error.code == "fenced":
                raise Fenced(self.group, job.id) from None
            raise
        except DiskFull as error:  # no reason to fail the job
            log.warning("the progress of %r was not recorded: %s", job, error)
            return not job.cancelling.is_set()

    # --- its own ---

    def cancel(self, identity: int) -> None:
        """Somebody cancelled a job: if it is here, its work is to end."""
        for delivery, cancelling in self.in_hand.items():
            if delivery.revision == identity:
                cancelling.set()

    def end_all(self, error: BaseException | None = None, *, is_done: bool) -> None:
        """Say what follows for the jobs in hand that have no last word; see `Job.end_nowait`."""
        for delivery, cancelling in list(self.in_hand.items()):
            Job(delivery, self, cancelling).end_nowait(error, is_done=is_done)

    async def leave_later(self) -> None:
        """Nobody has the iterator or a job of it any more. If an error did that, the block of the
        client is left with it meanwhile, and tells."""
        await trio.sleep(LEAVE_S)
        await self.aclose()

    def rest(self) -> None:
        """Take no jobs until somebody asks for one."""
        if isinstance(self._intake, _JobIntake):
            self._intake.give_back()

    async def aclose(self) -> None:
        """See `Consumer`; what is in hand has failed, if it is not the worker that was stopped."""
        self.end_all(self.ended_by, is_done=False)
        await super().aclose()

    async def _describe(self) -> dict[str, Any]:
        """See `Consumer`; a queue begins with its first worker."""
        try:
            return await super()._describe()
        except Rejected as error:
            if error.code != "unknown_group":
                raise
        await self._note_new()
        answer, _ = await self.submit("queue.define", [self.queue])
        if isinstance(answer, TremulaError):
            raise answer
        return await super()._describe()

    async def _note_new(self) -> None:
        """Say it where another queue may have been meant."""
        try:
            await self._requesting.request("queue.show", [self.queue])
        except TremulaError as error:
            if isinstance(error, Rejected) and error.suggestion is not None:
                log.warning("%s This worker creates it", error.message())

    def _make_intake(self, settings: dict[str, Any]) -> Intake:
        lease_s = int(settings["settings"]["lease_ms"]) * 0.001
        return _JobIntake(self._requesting, self, LeasedJobs(self._concurrency, lease_s))


class Jobs:
    """An asynchronous iterator of jobs; use it as `async with` to leave in good order."""

    def __init__(
        self,
        requesting: Requesting,
        queue: str,
        worker: str | None = None,
        *,
        concurrency: int = 1,
    ) -> None:
        if not (isinstance(concurrency, int) and 1 <= concurrency <= CONCURRENCY_MAX):
            raise Malformed(f"concurrency: from 1 to {CONCURRENCY_MAX}, got {concurrency!r}")
        self.queue = queue
        self._concurrency = concurrency
        self._worker = _Worker(requesting, queue, worker, concurrency)
        self._nursery = requesting.nursery
        self._token: trio.lowlevel.TrioToken | None = None  # somebody asked for a job

    def __del__(self) -> None:
        """A loop was left, and the program goes on: its last job must not stay in hand for ever."""
        if self._token is not None and not self._worker.is_closed:
            try:
                self._token.run_sync_soon(self._nursery.start_soon, self._worker.leave_later)
            except trio.RunFinishedError:
                pass  # The client is closed.

    @property
    def worker(self) -> str:
        """The name under which it is a member of the queue's group."""
        return self._worker.member

    def __aiter__(self) -> Jobs:
        return self

    async def __anext__(self) -> Job:
        """The next job. With a `concurrency` of 1 it completes the one before; with more it waits
        while so many are in hand, each of which needs its own last word."""
        if self._concurrency == 1:
            self._worker.end_all(is_done=True)
        return await self.take()

    async def take(self) -> Job:
        """The next job, without a word about the one before."""
        worker = self._worker
        while len(worker.in_hand) >= self._concurrency:
            await worker.settled.wait()
        self._token = trio.lowlevel.current_trio_token()
        delivery = await worker.__anext__()
        cancelling = worker.in_hand[delivery] = trio.Event()
        return Job(delivery, worker, cancelling, self)

    def rest(self) -> None:
        """Take nothing until the next one is asked for."""
        self._worker.rest()

    async def __aenter__(self) -> Jobs:
        await self._worker.__aenter__()
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self._worker.ended_by = error
        await self.aclose()

    async def aclose(self) -> None:
        """Write down what was said, give back what was not begun, and leave."""
        await self._worker.aclose()
