"""Measure how fast jobs are submitted, claimed and completed, and the latency until one starts.

The jobs do nothing. Each workload has its own queue, which deletes a job when it finishes. Each
connection submits jobs, works on them, or does both. A run ends when the queue reports no remaining
jobs; by then a majority of the nodes has every completion on disk.
"""

from collections.abc import Callable, Sequence
from secrets import token_hex
from time import perf_counter
from typing import Final

import trio

from cluster.bench.latency import Latencies
from cluster.bench.run import Result, Stopwatch
from cluster.bench.workload import BOTH, START, START_RATE, SUBMIT, WORK, BenchPlan
from tremula import effects
from tremula.client import TrioClient
from tremula.client.api.jobs import Details, Queue

JOBS_PER_REQUEST: Final = 500
"""The number of jobs submitted per request."""
POLL_S: Final = 0.002  # interval for polling the queue; included in the measured time
RUN_TIMEOUT_S: Final = 300.0  # timeout for a run that hangs
REMOVAL_TIMEOUT_S: Final = 10.0


class _Workers:
    """Counts the jobs that all workers have started. Hot path."""

    def __init__(self) -> None:
        self.started = 0
        self.first_at = self.last_at = 0.0
        self._awaited = 0
        self._reached = trio.Event()

    async def work(self, client: TrioClient, queue: str) -> None:
        """Claim jobs until cancelled. Requesting the next job completes the previous one."""
        async with client.jobs(queue) as jobs:
            async for _ in jobs:
                self.last_at = perf_counter()
                self.first_at = self.first_at or self.last_at
                self.started += 1
                if self.started == self._awaited:
                    self._reached.set()

    async def wait_until_started(self, jobs: int) -> None:
        """Wait until a total of `jobs` jobs have started."""
        self._awaited, self._reached = jobs, trio.Event()
        if self.started < jobs:
            await self._reached.wait()


async def run_jobs(plan: BenchPlan, clients: list[TrioClient]) -> Result:
    """Run a job workload on a temporary queue."""
    queue = clients[0].queue(f"bench-{token_hex(4)}")
    await queue.define(keep="0s")
    try:
        measures = {SUBMIT: _submit, WORK: _work, BOTH: _work, START: _measure_start_latency}
        return await measures[plan.workload](plan, clients, queue)
    finally:
        with trio.move_on_after(REMOVAL_TIMEOUT_S, shield=True):
            await queue.remove()


async def _submit(plan: BenchPlan, clients: Sequence[TrioClient], queue: Queue) -> Result:
    watch = Stopwatch()
    await _submit_all(plan, clients, queue.name)
    return watch.stop(plan)(requests=plan.events)


async def _work(plan: BenchPlan, clients: Sequence[TrioClient], queue: Queue) -> Result:
    """Time the workers on a backlog from their first job, or for BOTH, with the submissions."""
    if plan.workload == WORK:
        await _submit_all(plan, clients, queue.name)
    workers = _Workers()
    watch = Stopwatch()
    async with trio.open_nursery() as nursery:
        for client in clients:
            nursery.start_soon(workers.work, client, queue.name)
        if plan.workload == BOTH:
            await _poll_until(queue, lambda found: found["workers"] == len(clients))
            watch = Stopwatch()
            await _submit_all(plan, clients, queue.name)
        with trio.fail_after(RUN_TIMEOUT_S):
            await workers.wait_until_started(plan.events)
            await _poll_until(queue, lambda found: not found["waiting"] + found["running"])
        if plan.workload == WORK:
            watch.started = workers.first_at
        result = watch.stop(plan)
        nursery.cancel_scope.cancel()
    return result(requests=plan.events)


async def _measure_start_latency(
    plan: BenchPlan, clients: Sequence[TrioClient], queue: Queue
) -> Result:
    """Time single jobs. Submit each when it is due and the previous one has started."""
    submitter, worker = clients[:2]
    workers, to_start, to_response = _Workers(), Latencies(), Latencies()
    interval = 1.0 / (plan.rate or START_RATE)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(workers.work, worker, queue.name)
        watch, began = Stopwatch(), perf_counter()
        submitted, is_measuring = 0, False
        # On a slow machine, the warm-up can outlast the whole run. Measure at least one job.
        while (now := perf_counter()) < began + plan.warm_up_s + plan.seconds or not is_measuring:
            await submitter.submit(queue.name, "bench", bytes(plan.value_bytes))
            responded = perf_counter()
            submitted += 1
            await workers.wait_until_started(submitted)
            if is_measuring := now >= began + plan.warm_up_s:
                to_start.add(workers.last_at - now)
                to_response.add(responded - now)
            await trio.sleep(max(0.0, now + interval - perf_counter()))
        result = watch.stop(plan)
        nursery.cancel_scope.cancel()
    return result(
        requests=submitted,
        latency_ms=to_start.summary_ms(),
        parts_ms={"submitted": to_response.summary_ms()},
    )


async def _submit_all(plan: BenchPlan, clients: Sequence[TrioClient], queue: str) -> None:
    """Submit all of the plan's jobs, with one request in flight per connection."""
    job = effects.submit(queue, "bench", bytes(plan.value_bytes))
    left = plan.events

    async def submit(client: TrioClient) -> None:
        nonlocal left
        while left:
            count = min(left, JOBS_PER_REQUEST)
            left -= count
            await client.submit_many([job] * count)

    async with trio.open_nursery() as nursery:
        for client in clients:
            nursery.start_soon(submit, client)


async def _poll_until(queue: Queue, condition: Callable[[Details], bool]) -> None:
    """Poll the queue's details until they satisfy `condition`."""
    while True:
        if condition(await queue.info()):
            return
        await trio.sleep(POLL_S)
