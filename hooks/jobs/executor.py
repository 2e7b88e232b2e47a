"""Run the jobs of one queue on this node.

A node claims jobs and renews their leases with `Work`, the same loop that external workers use.
`Work` calls an `Executor` to start and stop each attempt. This one finds the handler for the job's
name, and passes both to `JobAttempts`.

The queue gets as many slots as the total concurrency of its handlers, up to a limit. A job keeps
its slot until its outcome is committed. `async_concurrency` may allow more async jobs than that.
"""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from math import inf
from typing import Final

import trio

from hooks.configuration.definition import HandlerDefinition
from hooks.jobs.attempts import JobAttempts
from hooks.ports import ClusterPort
from pubsub.group_state import job_tables as tables
from tremula.client.api.jobs.handle import UNSETTLED_ERROR, TrioJob
from tremula.client.api.jobs.work.async_slots import AsyncLimit
from tremula.client.api.jobs.work.attempt import LOST, ClaimedAttempt
from tremula.client.api.jobs.work.worker import Work
from tremula.errors import Fenced, TremulaError
from tremula.jobs.definition import Policy
from tremula.jobs.routes import Routes
from tremula.runtime.calls.outcomes import Failed

RETRY_S: Final = 5.0
"""The retry interval for a queue that was removed."""
POLL_S: Final = 0.5
"""How often the running jobs are compared with the node's state."""
LEASE_MARGIN_S: Final = 0.1
"""A job is stopped at the latest when its lease has about this much time left.

The shortest lease is 0.5 s, and a lease is extended when half of it has passed.
"""
PREFETCHED_FROM: Final = 64
"""A `concurrency` of this or more is not registered with the queue. The node may then claim jobs
before it can start them, which is faster, but they occupy slots of the other handlers."""
_UNLIMITED: Final = Policy()


class NodeExecutor:
    """Implements `Executor`, and keeps a `Work` running for it."""

    def __init__(
        self,
        port: ClusterPort,
        attempts: JobAttempts,
        queue: str,
        handlers: Sequence[HandlerDefinition],
        slots_max: int,
        limiters: Mapping[str, trio.CapacityLimiter],
    ) -> None:
        """`limiters` limits each handler's attempts across this executor and draining ones."""
        self.queue = queue
        self.handlers = tuple(handlers)
        self.in_flight: dict[ClaimedAttempt, trio.CancelScope] = {}
        self.ended = trio.Event()
        self._port = port
        self._attempts = attempts
        self._slots = min(sum(handler.concurrency for handler in handlers), slots_max)
        self._limiters = {each.name: limiters[each.name] for each in handlers}
        self._routes = _routes_of(handlers, port)
        self._work: Work | None = None
        self._retired = trio.Event()
        self._pause = trio.CancelScope()  # cancelling it wakes `_watch_state`
        self._cancellations = 0

    async def run(self) -> None:
        """Work until `retire`. Return once all taken jobs have ended and been reported."""
        logged = None
        unwatch = self._port.watch_applied(self._on_applied)
        try:
            while not self._retired.is_set():
                problem = await self._run_work()
                if problem not in (None, logged):
                    self._port.log.warning("no jobs for now", queue=self.queue, reason=problem)
                    logged = problem
                with trio.move_on_after(RETRY_S):
                    await self._retired.wait()
        finally:
            unwatch()
            self.ended.set()

    def _on_applied(self) -> None:
        if self.in_flight and self._cancellations != self._port.count_cancellations():
            self._pause.cancel()

    def retire(self) -> None:
        """Stop taking jobs."""
        self._retired.set()

    def stop_all(self) -> None:
        """Stop the running jobs and return them to the queue. Call `retire` first."""
        if self._work is not None:
            self._work.drain_s = 0

    async def _run_work(self) -> str | None:
        """Return the error that ended the work, or None if retired.

        `Work` gets no time limits, because the cluster times a cancellation, and the hook service
        times a shutdown.
        """
        jobs = self._port.jobs(self.queue, self._slots)
        self._work = Work(jobs, self, grace_s=inf, drain_s=inf, logs_stops=False)
        policies = {name: _policy_of(each) for name, each in self._routes.by_name.items()}
        self._work.define(policies, async_limit=_async_limit_of(self._routes.by_name))
        try:
            await self._work.run(self._retired, [self._watch_state])
        except TremulaError as error:
            return error.message()
        return None

    async def _watch_state(self) -> None:
        """Find the jobs that were cancelled or taken away. A worker has a subscription for this."""
        assert self._work is not None, "it runs this task"
        while True:
            with trio.CancelScope() as self._pause:
                await trio.sleep(POLL_S)
            self._cancellations = self._port.count_cancellations()
            for attempt in self.in_flight:
                job = attempt.job
                is_running, is_cancelling = tables.running_state(self._port.connection, job.id)
                if is_cancelling:
                    job.cancelling.set()
                if not is_running:
                    self._work.stop(attempt, LOST)

    # --- Executor ---

    def policy_of(self, job: TrioJob) -> Policy:
        """Set no limit in `Work`. The limiters enforce `concurrency`, also across reloads."""
        return _UNLIMITED

    def needs_process(self, job: TrioJob) -> bool:
        """The node's pool limits its processes itself."""
        return False

    def start(self, attempt: ClaimedAttempt, nursery: trio.Nursery) -> None:
        attempt.margin_s = max(attempt.margin_s, LEASE_MARGIN_S)
        attempt.begin(is_timed=False)  # the runners time a job as they do an event
        self.in_flight[attempt] = trio.CancelScope()
        nursery.start_soon(self._run_attempt, attempt)

    def stop(self, attempt: ClaimedAttempt) -> None:
        if scope := self.in_flight.get(attempt):
            scope.cancel()

    async def _run_attempt(self, attempt: ClaimedAttempt) -> None:
        handler = self._routes.find(attempt.job.name)
        try:
            await self._attempts.run(attempt, handler, self._limiters, self.in_flight[attempt])
        finally:
            del self.in_flight[attempt]
            if not attempt.is_reported:  # the work was aborted, so the attempt counts
                with suppress(Fenced):
                    attempt.job._send_outcome(Failed(UNSETTLED_ERROR))
        attempt.end(None)


def _routes_of(
    handlers: Sequence[HandlerDefinition], port: ClusterPort
) -> Routes[HandlerDefinition]:
    by_name: dict[str, HandlerDefinition] = {}
    for handler in handlers:
        assert handler.job is not None, "a handler with a queue has job names"
        first = by_name.setdefault(handler.job.text, handler)
        if first is not handler:
            port.log.warning(
                "another handler gets its jobs", handler=handler.name, other=first.name
            )
    return Routes(by_name.items())


def _async_limit_of(handlers: Mapping[str | None, HandlerDefinition]) -> AsyncLimit | None:
    jobs_max = max(each.async_concurrency or 0 for each in handlers.values())
    is_async = {name: each.async_concurrency is not None for name, each in handlers.items()}
    return AsyncLimit(jobs_max, is_async) if jobs_max else None


def _policy_of(handler: HandlerDefinition) -> Policy:
    concurrency = handler.concurrency if handler.concurrency < PREFETCHED_FROM else None
    if handler.async_concurrency is not None and handler.has_own_concurrency:
        concurrency = handler.concurrency
    return Policy(
        concurrency=concurrency,
        defaults=handler.job_defaults,
        schedules=handler.job_schedules,
        former_address=handler.job_former_address,
        overlap=handler.overlap,
    )
