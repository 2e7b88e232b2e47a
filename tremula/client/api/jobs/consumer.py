"""Iterate over the jobs of a queue as a worker.

    async for job in client.jobs("mail"):
        await send(job.content())

Requesting the next job completes the previous one. Leaving the loop earlier fails the job, with the
exception that ended the block of the iterator or client, if there was one.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from types import TracebackType
from typing import TYPE_CHECKING, Final

from tremula.client.api.groups.delivery import Delivery
from tremula.client.api.jobs.handle import TrioJob, log
from tremula.client.api.jobs.member import QueueMember
from tremula.client.api.jobs.registration import Deployment
from tremula.client.api.requesting import Requesting
from tremula.errors import Malformed
from tremula.jobs.states import REVIVED_HEADER
from tremula.lazy_imports import trio
from tremula.runtime.tasks.cancel_signal import CancelSignal

if TYPE_CHECKING:
    from tremula.jobs.definition import Policy

CONCURRENCY_MAX: Final = 1_000


class Jobs:
    """An async iterator of jobs. Use `async with` to leave gracefully."""

    def __init__(
        self,
        requesting: Requesting,
        queue: str,
        worker: str | None = None,
        *,
        concurrency: int = 1,
        isolates_suspects: bool = False,
    ) -> None:
        """With `isolates_suspects`, fetch nothing while holding a job that has lost a worker.

        Such a job may crash this process too, which would count against all of its jobs.
        """
        self._token: trio.lowlevel.TrioToken | None = None  # set once a job was requested
        if not (isinstance(concurrency, int) and 1 <= concurrency <= CONCURRENCY_MAX):
            raise Malformed(f"concurrency: from 1 to {CONCURRENCY_MAX}, got {concurrency!r}")
        self.queue = queue
        self._worker = QueueMember(requesting, queue, worker, concurrency, isolates_suspects)
        self._nursery = requesting.nursery

    def __del__(self) -> None:
        """Release the last job if the loop was left while the program keeps running."""
        if self._token is not None and not self._worker.is_closed:
            try:
                self._token.run_sync_soon(self._nursery.start_soon, self._worker.leave_later)
            except trio.RunFinishedError:
                pass  # The client is closed.

    @property
    def worker(self) -> str:
        """The member name in the queue's group."""
        return self._worker.member

    @property
    def concurrency(self) -> int:
        """The maximum number of jobs in flight."""
        return self._worker.concurrency

    @property
    def isolates_suspects(self) -> bool:
        return self._worker.isolates_suspects

    @property
    def is_connected(self) -> bool:
        """Whether the worker's session is certainly alive."""
        return self._worker.is_alive

    def __aiter__(self) -> Jobs:
        return self

    async def __anext__(self) -> TrioJob:
        """Wait for the next job.

        With a `concurrency` of 1, this completes the previous job. With more, it waits while that
        many are in flight, and each must be settled explicitly.
        """
        if self._worker.concurrency == 1:
            self._worker.settle_all(is_done=True)
        return await self.take()

    async def take(self) -> TrioJob:
        """Wait for the next job without settling the previous one."""
        worker = self._worker
        while len(worker.in_flight) >= self._worker.concurrency:
            await worker.settled.wait()
        self._token = trio.lowlevel.current_trio_token()
        return self._job_of(await worker.__anext__())

    def take_nowait(self) -> TrioJob | None:
        """Return a prefetched job for the slot of one that was just settled. Hot path."""
        has_slot = len(self._worker.in_flight) < self._worker.concurrency
        delivery = self._worker.next_nowait() if has_slot else None
        return None if delivery is None else self._job_of(delivery)

    def _job_of(self, delivery: Delivery) -> TrioJob:
        cancelling = self._worker.in_flight[delivery] = CancelSignal()
        job = TrioJob(delivery, self._worker, cancelling, self)
        if REVIVED_HEADER in delivery.event.headers:
            warning = "this debounced job was dead, so its old payload may overwrite a newer one"
            log.warning("%r: %s", job, warning, extra={"job_id": job.id})
            job.output.add(f"{warning}\n")
        return job

    def define(
        self,
        policies: Mapping[str | None, Policy],
        deployment: Deployment | None = None,
        *,
        jobs_max: int = 0,
    ) -> None:
        """Register the worker's functions by job name or pattern, instead of any earlier ones.

        `jobs_max` is the concurrency to which the worker may grow.
        """
        registration = self._worker.registration
        registration.set_functions(policies, jobs_max or self.concurrency, deployment)
        self._worker.heartbeats.set_functions(policies)
        if self.is_connected:  # its next fetch may be seconds away
            self._nursery.start_soon(registration.send_if_due)
            self._nursery.start_soon(self._worker.heartbeats.declare)

    def watch_taken(self, on_taken: Callable[[Delivery], None]) -> None:
        """Have each job with `overlap` reported that has gone to other workers while it ran."""
        self._worker.on_taken = on_taken

    def resize(self, concurrency: int, *, extra_jobs: int = 0, extra_leases: int = 0) -> None:
        """Change the concurrency. The extra numbers add to it, but not to the prefetching."""
        self._worker.resize(concurrency, extra_jobs, extra_leases)

    async def flush(self) -> None:
        """Wait until the outcomes so far are committed."""
        await self._worker.flush()

    def rest(self) -> None:
        """Stop fetching until the next job is requested."""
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
        """Commit settlements, release the jobs that were not started, and leave the group."""
        await self._worker.aclose()
