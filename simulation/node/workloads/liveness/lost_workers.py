"""A job's worker is lost, while another one is idle. The job must continue within its bound.

The starts and ends of attempts are recorded here, outside the cluster. Without `overlap`, no two of
them may run concurrently, and a short pause may repeat nothing.
"""

from dataclasses import dataclass
from math import inf
from random import Random
from typing import Any, Final

import trio

from simulation.fault_scenarios import cut_between
from simulation.node.environment import Environment
from simulation.node.hosts import client_host
from simulation.node.workloads.liveness.bounds import BOUNDS, JOB_LEASE, LOST_WORKER_DELAYS
from simulation.violation import Violation
from tremula.client import TrioClient
from tremula.client.api.jobs.work import worker as job_worker
from tremula.jobs.definition import JobDispatcher, Policy
from tremula.values.units import as_duration

QUEUE: Final = "continued"
VICTIM, STANDBY, OPERATOR = 7_113, 7_114, 7_115  # client numbers
FAULTS: Final = ("restart", "kill", "unplug", "pause", "frozen")
FUNCTIONS: Final = ("plain", "overlap")
PAUSE_S: Final = 3.0
FROZEN_S: Final = 5.0  # before the job is submitted
WORK_S: Final = 5.0


@dataclass
class _Attempt:
    worker: int
    number: int
    started_s: float
    ended_s: float = inf


class LostWorker:
    """Plays one fault against the worker of a job with or without `overlap`."""

    def __init__(self, world: Environment, random: Random, node: str) -> None:
        """All of its clients start on `node`."""
        self._world = world
        self._random = random
        self._node = node
        self._fault, self._function = world.options.lost_worker
        self._attempts: list[_Attempt] = []
        self._started = trio.Event()

    async def run(self) -> None:
        world = self._world
        world.record("world", f"a lost worker: {self._fault}, {self._function}")
        async with self._connect(OPERATOR) as client, trio.open_nursery() as nursery:
            await client.queue(QUEUE).define(lease=as_duration(round(JOB_LEASE.seconds * 1000)))
            try:
                await self._play(client, nursery)
            finally:
                world.site.scheduler.resume(client_host(VICTIM))
                nursery.cancel_scope.cancel()

    async def _play(self, client: TrioClient, nursery: trio.Nursery) -> None:
        await self._start_worker(client, nursery, VICTIM, workers=1)
        if self._fault == "frozen":
            self._world.site.scheduler.stall(client_host(VICTIM), inf)
            await trio.sleep(FROZEN_S)
        else:
            job = await client.submit(QUEUE, self._function)
            await self._started.wait()
        await self._start_worker(client, nursery, STANDBY, workers=2)
        self._started = trio.Event()
        if self._fault == "frozen":
            job = await client.submit(QUEUE, self._function, max_attempts=1)
        else:
            await self._inject(client)
        await self._await_next_start()
        await job.wait(timeout="1m")
        self._check(await client.request("job.show", [QUEUE, job.id]))

    async def _inject(self, client: TrioClient) -> None:
        world, host = self._world, client_host(VICTIM)
        if self._fault == "unplug":
            cut_between(world.stage, [host], world.names)
        elif self._fault == "pause":
            world.site.scheduler.stall(host, PAUSE_S)
        else:
            world.site.links.crash(host, silent=False)
            world.site.scheduler.stall(host, inf)
            self._attempts[0].ended_s = trio.current_time()
        if self._fault == "restart":  # real tests cover the proof that leads to this request
            await client.request("job.worker_ended", [QUEUE, f"worker-{VICTIM}"])

    async def _await_next_start(self) -> None:
        if self._fault == "pause":
            return
        bound_s = BOUNDS["job"].usual_s
        if self._fault in ("kill", "unplug"):
            bound_s += sum(delay.seconds for delay in LOST_WORKER_DELAYS[self._function])
        with trio.move_on_after(bound_s):
            return await self._started.wait()
        raise Violation(f"the job of a lost worker stalls: it has waited for {bound_s:.1f} s")

    def _check(self, shown: dict[str, Any]) -> None:
        first, last = self._attempts[0], self._attempts[-1]
        is_loss = self._fault not in ("pause", "frozen")
        may_repeat = self._function == "overlap" or (is_loss and first.ended_s <= last.started_s)
        if last is not first and not may_repeat:
            raise Violation(f"attempts without overlap ran concurrently: {self._attempts}")
        if not is_loss and last.number > 1:
            raise Violation("a worker that was only slow has cost its job an attempt")
        if shown["losses"] != is_loss:
            raise Violation(f"a job counts {shown['losses']} losses after a {self._fault}")

    async def _start_worker(
        self, client: TrioClient, nursery: trio.Nursery, number: int, workers: int
    ) -> None:
        with self._world.site.scheduler.on_host(client_host(number)):
            nursery.start_soon(self._work, number)
        while (await client.request("queue.show", [QUEUE]))["workers"] < workers:  # noqa: ASYNC110
            await trio.sleep(0.1)
        await trio.sleep(BOUNDS["job"].usual_s)  # for its first fetch

    async def _work(self, number: int) -> None:
        async def run_job(claimed: Any) -> None:
            attempt = _Attempt(number, claimed.attempt, trio.current_time())
            self._attempts.append(attempt)
            self._started.set()
            try:
                # Unplugged, it would run for ever if nothing stopped it.
                is_endless = number == VICTIM and self._fault == "unplug"
                await trio.sleep(inf if is_endless else WORK_S)
            finally:
                attempt.ended_s = min(attempt.ended_s, trio.current_time())

        policies: dict[str | None, Policy] = {"plain": Policy(), "overlap": Policy(overlap=True)}
        async with self._connect(number) as client:
            how: Any = {"worker": f"worker-{number}", "concurrency": 2}
            functions = JobDispatcher(run_job, policies)
            await job_worker.work(client, QUEUE, functions, trio.Event(), how)

    def _connect(self, number: int) -> Any:
        return self._world.open_client(number, Random(self._random.random()), first=self._node)
