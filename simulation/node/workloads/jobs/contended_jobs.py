"""Jobs and steps that draw numbers from one counter, and so wait in its conflict queues.

They work before or after their read, and sometimes fail. A client increments the counter too, and
cancels, reschedules or promotes some of them. Every job must end, and only a cancelled one may lack
its number. No number is drawn twice, no job draws two, and the conflict queues end up empty.
"""

from collections import Counter
from collections.abc import Sequence
from random import Random
from typing import Any, Final

import trio

from simulation.node.environment import Environment
from simulation.node.machine import Machine
from simulation.node.workloads.clients import ClientsWorkload, RoundsClient
from simulation.violation import Violation
from tremula import HookContext, Run, current_step, job, submit, workflow
from tremula.client import TrioClient
from tremula.events.event import Event, WriteData
from tremula.runtime.loading.registry import Registry

NUMBER: Final = 6_200  # each client number identifies a simulated host
QUEUE: Final = "contended"
COUNTER: Final = "contended/counter"
DRAWN: Final = "contended/drawn/"  # followed by the id of a job
BURST: Final = 6
WORK_S: Final = (0, 0, 0.03, 0.15)
FAILURE_PROBABILITY: Final = 0.05
_CHANGES: Final[tuple[tuple[Any, ...], ...]] = (
    ("job.cancel",),
    ("job.retry",),
    ("job.change", {"priority": "high"}),
    ("job.change", {"delay_ms": 100}),
)


class ContendedJobs(ClientsWorkload):
    """One client, and a job and a workflow on every node."""

    def __init__(self, world: Environment, random: Random) -> None:
        super().__init__(world, random, Submitter, [NUMBER])
        self.submitted: set[int] = set()
        self.cancelled: set[int] = set()  # possibly

    def register(self, machine: Machine, registry: Registry) -> None:
        """See `Workload`."""
        retries: dict[str, Any] = {"max_attempts": 50, "backoff": "50ms"}

        async def draw_in_job(context: HookContext) -> None:
            await self._draw(context.store, context.revision)

        async def draw_in_step(run: Run) -> None:
            async def step() -> None:
                await self._draw(current_step().store, run.context.revision)

            await run.step("draw", step, **retries)

        registry.add(job(QUEUE, "job", concurrency=4, **retries)(draw_in_job))
        registry.add(workflow(QUEUE, name="run", concurrency=4, **retries)(draw_in_step))

    async def _draw(self, store: Any, job_id: int) -> None:
        await trio.sleep(self.random.choice(WORK_S))
        number = 1 + (await store.get(COUNTER, int) or 0)
        await trio.sleep(self.random.choice(WORK_S))
        if self.random.random() < FAILURE_PROBABILITY:
            raise ValueError("a planned failure")
        store.put(COUNTER, number)
        store.put(f"{DRAWN}{job_id}", number)

    def is_done(self) -> bool:
        """Return whether every job has ended and has left its conflict queue."""
        node = self.world.any_node()
        if node is None or not super().is_done():
            return False
        query = (
            "SELECT 1 FROM jobs JOIN consumer_groups AS g ON g.id = group_id WHERE g.name = ?"
            " AND (ended_ms IS NULL OR jobs.id IN (SELECT job FROM conflict_queues)) LIMIT 1"
        )
        return not node.machine.connection.execute(query, (f"job.{QUEUE}",)).get

    def check(self, events: Sequence[Event]) -> None:
        """Check that no update was lost, and that each job has committed once."""
        writes = [
            (e.key or "", e.data[WriteData.VALUE])
            for e in events
            if e.topic == "hooks.kv.write_committed"
        ]
        numbers = [int(value) for key, value in writes if key == COUNTER]
        if numbers != [*range(1, len(numbers) + 1)]:
            raise Violation(f"contended jobs have lost an update: {numbers}")
        drawn = Counter(int(key.removeprefix(DRAWN)) for key, _ in writes if key.startswith(DRAWN))
        for job_id in sorted(drawn.keys() | (self.submitted - self.cancelled)):
            if drawn[job_id] != 1:
                raise Violation(f"contended job {job_id} has committed {drawn[job_id]} times")


class Submitter(RoundsClient[ContendedJobs]):
    """Submits bursts of jobs and runs, and interferes with them."""

    ROUNDS = 5
    _is_defined = False

    async def play_round(self, client: TrioClient) -> None:
        """See `RoundsClient`."""
        if not self._is_defined:
            define = client.queue(QUEUE).define(lease="2s", losses_max=50)
            self._is_defined = (await self.call("define", define)).is_ok
            if not self._is_defined:
                return
        workload, random = self.workload, self.random
        burst = random.choices([submit(QUEUE, "job"), submit(QUEUE, "run")], k=BURST)

        async def submit_burst() -> list[int]:
            return [handle.id for handle in await client.submit_many(burst)]

        ids = (await self.call("submit", submit_burst())).result or []
        workload.submitted.update(ids)
        for job_id in ids[-2:]:
            await trio.sleep(2 * max(WORK_S) * random.random())
            name, *arguments = random.choice(_CHANGES)
            if name == "job.cancel":
                workload.cancelled.add(job_id)
            await self.send(client, name, QUEUE, [job_id], *arguments)
            await self.send(client, "increment", COUNTER, 1)

    async def finish(self, client: TrioClient) -> bool:
        """See `RoundsClient`."""
        return True
