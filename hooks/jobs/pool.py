"""Take the jobs of one queue on one node, and pass each to its handler.

A pool has as many slots as the total concurrency of its handlers, up to a limit. It takes a job
only when a slot is free, so waiting jobs can go to other nodes. As for any worker, the cluster
decides on retries, backoff and dead letters.
"""

from collections.abc import Mapping, Sequence
from contextlib import aclosing
from typing import Final

import trio

from hooks.configuration.definition import HandlerDefinition
from hooks.jobs.attempts import JobAttempts
from hooks.ports import ClusterPort
from pubsub.group_state import job_tables as tables
from tremula.client.api.jobs.consumer import Jobs
from tremula.client.api.jobs.handle import Job
from tremula.client.api.jobs.work.attempt import margin_s
from tremula.errors import TremulaError
from tremula.jobs.definition import Policy
from tremula.jobs.routes import Routes

RETRY_S: Final = 5.0
"""The retry interval for a queue that was removed, or that an older release does not know."""
POLL_S: Final = 0.5
"""How often a pool checks that its jobs should still run on this node."""
LEASE_MARGIN_S: Final = 0.1
"""A job is stopped at the latest when its lease has this much time left.

The shortest lease is 0.5 s, and a lease is extended when half of it has passed.
"""
PREFETCHED_FROM: Final = 64
"""From this `concurrency`, Python's default, throughput matters more than keeping slots free."""


class Pool:
    """This node's worker for one queue."""

    def __init__(
        self,
        port: ClusterPort,
        attempts: JobAttempts,
        queue: str,
        handlers: Sequence[HandlerDefinition],
        slots_max: int,
        limiters: Mapping[str, trio.CapacityLimiter],
    ) -> None:
        """`limiters` limits each handler's attempts across this pool and any draining pools."""
        self.queue = queue
        self.handlers = tuple(handlers)
        self.in_flight: dict[Job, trio.CancelScope] = {}
        self.ended = trio.Event()
        self._port = port
        self._attempts = attempts
        self._slots = min(sum(handler.concurrency for handler in handlers), slots_max)
        self._limiters = {each.name: limiters[each.name] for each in handlers}
        self._routes = _routes_of(handlers, port)
        self._claim_scope = trio.CancelScope()
        self._retired = trio.Event()
        self._changed = trio.Event()
        self._pause = trio.CancelScope()  # of `_watch_leases`
        self._cancellations = 0

    async def run(self) -> None:
        """Work until `retire`. Return once all taken jobs have ended and been reported."""
        logged = None
        unwatch = self._port.watch_applied(self._on_applied)
        try:
            while not self._retired.is_set():
                problem = await self._work()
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
        self._claim_scope.cancel()

    def stop(self) -> None:
        """Stop the running jobs and return them to the queue."""
        for scope in self.in_flight.values():
            scope.cancel()

    async def _work(self) -> str | None:
        """Work on the queue. Return the error that ended the work, or None if retired."""
        problem = None
        self._claim_scope = trio.CancelScope()
        jobs = self._port.jobs(self.queue, self._slots)
        jobs.define({name: _policy_of(each) for name, each in self._routes.by_name.items()})
        await jobs.__aenter__()
        # Unlike `async with jobs`, this counts the attempts that a cancellation interrupts.
        async with aclosing(jobs), trio.open_nursery() as nursery:
            nursery.start_soon(self._watch_leases)
            with self._claim_scope:
                problem = await self._claim_jobs(jobs, nursery)
            await self._wait_until_fewer(1)
            nursery.cancel_scope.cancel()
        return problem

    async def _claim_jobs(self, jobs: Jobs, nursery: trio.Nursery) -> str:
        while True:
            await self._wait_until_fewer(self._slots)
            try:
                job = await anext(jobs)
            except TremulaError as error:
                return error.message()
            self.in_flight[job] = trio.CancelScope()
            nursery.start_soon(self._run_job, job)

    async def _run_job(self, job: Job) -> None:
        handler = self._routes.find(job.name)
        try:
            await self._attempts.run(job, handler, self._limiters, self.in_flight[job])
        finally:
            del self.in_flight[job]
            self._changed.set()

    async def _wait_until_fewer(self, jobs: int) -> None:
        while len(self.in_flight) >= jobs:
            self._changed = trio.Event()
            await self._changed.wait()

    async def _watch_leases(self) -> None:
        """Send logs, signal cancelled jobs, and stop expiring ones before another node has them."""
        while True:
            now = trio.current_time()
            next_stop = min(map(_stop_at, self.in_flight), default=now + POLL_S - LEASE_MARGIN_S)
            with trio.CancelScope() as self._pause:
                await trio.sleep(min(max(next_stop - now, LEASE_MARGIN_S / 2), POLL_S))
            self._cancellations = self._port.count_cancellations()
            for job, scope in self.in_flight.items():
                job.report_nowait(job.output.take_if_due(trio.current_time()))
                is_running, is_cancelling = tables.running_state(self._port.connection, job.id)
                if is_cancelling:
                    job.cancelling.set()
                if not is_running or _stop_at(job) <= trio.current_time():
                    scope.cancel()


def _stop_at(job: Job) -> float:
    return job.until - max(LEASE_MARGIN_S, margin_s(job))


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


def _policy_of(handler: HandlerDefinition) -> Policy:
    concurrency = handler.concurrency if handler.concurrency < PREFETCHED_FROM else None
    return Policy(
        concurrency=concurrency, defaults=handler.job_defaults, schedules=handler.job_schedules
    )
