"""Jobs with workers that crash, stall and leave. Each job completes once, or the log says why not.

A job's effect is an event that commits with its completion. So each completed job has exactly one
such event, and a dead or cancelled job has none. Jobs with the same key run in submission order,
and a unique key is released as soon as its job finishes.
"""

from collections.abc import Sequence
from functools import partial
from random import Random
from typing import Any

import trio

from simulation.node.environment import Environment
from simulation.node.models import expect
from simulation.node.models.jobs import JobsModel
from simulation.node.workloads.clients import ClientsWorkload, LoopingClient, RestartingClient
from simulation.node.workloads.handler_checks import check_key_order, check_no_repeats, is_drained
from simulation.violation import Violation
from tremula import TrioJob
from tremula.client import TrioClient
from tremula.effects import publish, submit
from tremula.errors import JobFailed, Rejected, TremulaError
from tremula.events.event import Event, JobData
from tremula.values.units import as_duration

NUMBER_FROM = 900  # each client number identifies a simulated host
PRODUCERS, WORKERS = 2, 3
QUEUE = "sim"
DONE = "jobs.done"
KEYS = ("a", "b", "c")
LEASE_MS = 1_000
WAITED_SHARE = 0.15
ENDS = {f"hooks.job.{state}": state for state in ("completed", "dead", "cancelled")}
OPTIONS = {
    "lease_ms": LEASE_MS,
    "max_attempts": 40,
    "losses_max": 40,
    "backoff_ms": [0, 200],
    "keep_ms": 30 * 86_400_000,  # waiters need finished jobs, and machines may sleep for hours
}
"""Enough attempts that the workers' constant random crashes and failures never exhaust them."""


class Jobs(ClientsWorkload):
    """Runs the workers, and the clients that submit and cancel jobs."""

    def __init__(self, world: Environment, random: Random) -> None:
        numbers = range(NUMBER_FROM, NUMBER_FROM + PRODUCERS)
        super().__init__(world, random, JobProducer, numbers)
        self._model = JobsModel([QUEUE])
        self.models = [self._model]
        self.is_defined = False
        self.tokens: dict[int, int] = {}  # the highest, by job
        self.dead_lettered: set[int] = set()
        self.duplicates: list[tuple[int, int]] = []  # (job holding a unique key, revision before)
        first = NUMBER_FROM + PRODUCERS
        workers = self.create(Worker, range(first, first + WORKERS))
        self.tasks += [partial(worker.run, lambda: self.is_defined) for worker in workers]

    def is_done(self) -> bool:
        """Return whether this workload's queue has no unfinished jobs."""
        node = self.world.any_node()
        return node is not None and super().is_done() and is_drained(node, QUEUE)

    def check(self, events: Sequence[Event]) -> None:
        """Compare the jobs' effects with their events, whose data is `[queue, id, name, ...]`."""
        submitted: dict[int, str] = {}
        ended: dict[int, Event] = {}
        done: list[int] = []
        for event in events:
            if event.topic == DONE:
                done.append(int(event.payload))
            elif not event.topic.startswith("hooks.job.") or event.data[JobData.QUEUE] != QUEUE:
                continue  # other workloads have queues of their own
            elif event.topic == "hooks.job.submitted":
                submitted[event.revision] = event.data[JobData.NAME]
            elif event.topic != "hooks.job.cancelling":
                ended[event.data[JobData.ID]] = event
        check_no_repeats("jobs", done)
        completed = {job for job, event in ended.items() if event.topic.endswith(".completed")}
        dead = {job for job, event in ended.items() if event.topic.endswith(".dead")}
        if wrong := completed ^ set(done):
            raise Violation(
                f"jobs with a completion or an effect, but not both: {sorted(wrong)[:10]}"
            )
        if unfinished := submitted.keys() - ended.keys():
            raise Violation(f"jobs that never ended: {sorted(unfinished)[:10]}")
        if killed := dead - self.dead_lettered:
            raise Violation(f"no worker dead-lettered the jobs {sorted(killed)[:10]}")
        keyed = [(submitted[job], job) for job in done if submitted[job].startswith("key.")]
        check_key_order("jobs", keyed)
        self._check_derived_keys()
        for job, before in self.duplicates:
            if job in ended and ended[job].revision <= before:
                raise Violation(f"job {job} was finished, but still held its unique key")

    def _check_derived_keys(self) -> None:
        """Check that `unique` makes jobs duplicates exactly if name and payload are the same."""
        jobs = [job for job in self._model.queues[QUEUE].jobs.values() if "same." in job.name]
        keys = {(job.name, job.payload, job.options.get("unique_key")) for job in jobs}
        contents, derived = {key[:2] for key in keys}, {key[2] for key in keys} - {None}
        if not len(keys) == len(contents) == len(derived):
            raise Violation(f"unique keys do not follow the name and the payload: {sorted(keys)}")


class JobProducer(LoopingClient[Jobs]):
    """Submits jobs of all kinds, and cancels some."""

    async def operate(self, client: TrioClient) -> None:
        random, jobs = self.random, self.workload
        if not jobs.is_defined:
            request = client.request("queue.define", [QUEUE, OPTIONS], timeout="1s")
            jobs.is_defined = (await self.call("define", request)).is_ok
            return
        key = random.choice(KEYS)
        kinds: dict[str, Any] = {
            "key": {"key": key},
            "limit": {"concurrency_key": key, "concurrency": 2},
            "unique": {"unique_key": key},
            "same": {"unique": True},
            "later": {"delay": as_duration(random.randrange(3_000))},
            "plain": {"priority": random.choice(("critical", "high", "low"))},
        }
        node = self.world.any_node()
        before = 0 if node is None else node.machine.revision
        kind = random.choice(list(kinds))
        effect = submit(QUEUE, f"{kind}.{key}", random.randrange(2), **kinds[kind])
        request = client.request(*effect, timeout=as_duration(self.timeout_ms()))
        response = await self.call(f"submit {kind}.{key}", request)
        if not response.is_ok:
            return
        job, is_new = response.result
        if not is_new:
            jobs.duplicates.append((job, before))
        elif random.random() < 0.05:
            await self.call(f"cancel {job}", client.request("job.cancel", [QUEUE, [job], 500]))
        if random.random() < WAITED_SHARE:
            self.world.site.nursery.start_soon(self._wait, job)

    async def _wait(self, job_id: int) -> None:
        """Wait for a job on a new connection, whose node may lag, and check the outcome."""
        async with self.world.open_client(self.number, self.random) as client:
            try:
                found = "completed", await client.job(QUEUE, job_id).wait()
            except JobFailed as failure:
                found = failure.state, job_id
            except Rejected as error:
                found = error.code, job_id
            except TremulaError:
                return
        events = (e for e in self.world.archive.events[job_id:] if e.topic in ENDS)
        state = next(
            (ENDS[event.topic] for event in events if event.data[JobData.ID] == job_id), "running"
        )
        expect(f"the outcome of waiting for job {job_id}", found, (state, job_id))


class Worker(RestartingClient[Jobs]):
    """A worker process that is restarted repeatedly."""

    LIFETIME_S = 4.0

    async def consume(self, client: TrioClient, leaves: trio.CancelScope) -> None:
        async with client.jobs(QUEUE, f"w{self.number}") as found:
            with leaves:
                async for job in found:
                    await self._work(job)

    async def _work(self, job: TrioJob) -> None:
        jobs, random, token = self.workload, self.random, job.delivery.token
        self.record(f"gets {job.id} {token}")
        jobs.tokens[job.id] = max(token, jobs.tokens.get(job.id, 0))
        await trio.sleep(random.random() * (2.0 if random.random() < 0.05 else 0.05))
        chance = random.random()
        try:
            if chance < 0.1:
                await job.fail("a planned failure")
            elif chance < 0.15:
                await job.snooze(delay="300ms")
            elif chance < 0.17:
                jobs.dead_lettered.add(job.id)
                await job.give_up("a planned dead letter")
            else:
                was_redelivered = jobs.tokens[job.id] > token
                await job.complete(job.id, effects=[publish(DONE, b"%d" % job.id)])
                if was_redelivered:
                    raise Violation(f"job {job.id} was completed with a stale token")
        except TremulaError as error:
            self.record(f"{job.id}: {error.code}")
