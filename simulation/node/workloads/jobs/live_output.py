"""Jobs and steps that write live output, and clients that follow them from random moments on.

Each start writes its own text, and puts that text under a key in its transaction. So the log says
which start has committed, without trusting the output's events. Starts fail, conflict on a shared
key, lose their nodes, or write nothing. In half of the runs, retention overtakes the followers.

A follower must end with the job's state, the run's last status, and exactly the committed text of
each step. After a gap, it must have the end of that text. An earlier lease can write nothing.
"""

from collections.abc import Sequence
from itertools import count
from random import Random
from typing import Any, Final

import trio

from simulation.node.environment import Environment
from simulation.node.machine import Machine
from simulation.node.workloads.clients import ClientsWorkload, RoundsClient
from simulation.violation import Violation
from tremula import JobContext, Run, Transcript, current_step, job, submit, workflow
from tremula.client import TrioClient
from tremula.errors import TremulaError
from tremula.events.event import Event, JobData, WriteData
from tremula.events.output import ENDS
from tremula.events.topics import OUTPUT_TOPIC
from tremula.runtime.loading.registry import Registry

NUMBER: Final = 6_300  # each client number identifies a simulated host
QUEUE: Final = "live"
SHARED: Final = "live/shared"
COMMITTED: Final = "live/committed/"  # followed by the id of a job, a slash, and the name of a step
STEPS: Final = ("left", "right", "last")
BURST: Final = 3
PAUSES_S: Final = (0, 0.02, 0.15)
FOLLOWER_DELAYS_S: Final = (0, 0, 0.3, 3)
KEEP_MS: Final = 500
FAILURE_PROBABILITY: Final = 0.25
STALL_PROBABILITY: Final = 0.03


class LiveOutput(ClientsWorkload):
    """One client that submits, a follower for each job, and the functions on every node."""

    def __init__(self, world: Environment, random: Random) -> None:
        super().__init__(world, random, Submitter, [NUMBER])
        self.has_short_retention = random.random() < 0.5
        self.tokens: dict[int, list[int]] = {}  # of the leases of each job so far
        self.transcripts: dict[int, Transcript] = {}
        self._runs: set[int] = set()
        self._starts = count(1)
        world.trimmed_topics += [OUTPUT_TOPIC]

    def register(self, machine: Machine, registry: Registry) -> None:
        """See `Workload`."""
        retries: dict[str, Any] = {"max_attempts": 50, "backoff": "50ms"}

        async def in_job(context: JobContext) -> None:
            await self._write(context, "")

        async def in_steps(run: Run) -> None:
            async def step() -> None:
                await self._write(run.context, current_step().name)

            async def call(name: str) -> None:
                await run.step(name, step, **retries)

            self._runs.add(run.context.id)
            run.set_status("begun")
            async with trio.open_nursery() as nursery:
                for name in STEPS[:2]:
                    nursery.start_soon(call, name)
            await call(STEPS[2])
            run.set_status("done")

        registry.add(job(QUEUE, "job", concurrency=4, **retries)(in_job))
        registry.add(workflow(QUEUE, name="run", concurrency=4, **retries)(in_steps))

    async def _write(self, context: Any, step: str) -> None:
        random, start = self.random, next(self._starts)
        self.tokens.setdefault(context.id, []).append(context.fencing_token)
        if random.random() < 0.5:
            await context.store.get(SHARED)
            context.store.put(SHARED, start)
        text = ""
        for number in range(random.choice((0, 1, 5))):
            await trio.sleep(random.choice(PAUSES_S))
            context.output.write(f"{start}.{number};")
            text += f"{start}.{number};"
        await trio.sleep(random.choice(PAUSES_S))
        if random.random() < FAILURE_PROBABILITY:
            raise ValueError("a planned failure")
        context.store.put(f"{COMMITTED}{context.id}/{step}", text.encode())

    def begin(self, nursery: trio.Nursery) -> None:
        self._nursery = nursery
        super().begin(nursery)

    def add_follower(self, job_id: int) -> None:
        """Follow a job until its end."""
        self.transcripts[job_id] = Transcript()
        number = NUMBER + len(self.transcripts)
        self._nursery.start_soon(self._follow, job_id, number, self.world.fork_random())

    async def _follow(self, job_id: int, number: int, random: Random) -> None:
        await trio.sleep(random.choice(FOLLOWER_DELAYS_S))
        while self.transcripts[job_id].state is None:
            transcript = self.transcripts[job_id] = Transcript()
            async with self.world.open_client(number, random) as client:
                try:
                    async for update in client.job(QUEUE, job_id).follow():
                        transcript.add(update)
                        if random.random() < STALL_PROBABILITY:
                            await trio.sleep(4 * KEEP_MS / 1000)
                except TremulaError:
                    await trio.sleep(0.2)

    def is_done(self) -> bool:
        """Return whether every follower has seen the end of its job."""
        return super().is_done() and all(each.state for each in self.transcripts.values())

    def check(self, events: Sequence[Event]) -> None:
        """See `Workload`."""
        writes = (each for each in events if each.topic == "hooks.kv.write_committed")
        committed = {each.key: each.data[WriteData.VALUE] for each in writes}
        ends = {f"hooks.job.{state}": state for state in ENDS}
        states = {each.data[JobData.ID]: ends[each.topic] for each in events if each.topic in ends}
        for job_id, transcript in self.transcripts.items():
            subject = f"the follower of job {job_id}"
            if transcript.state != states.get(job_id):
                raise Violation(f"{subject} saw the end {transcript.state}")
            is_finished_run = job_id in self._runs and transcript.state == "completed"
            if is_finished_run and transcript.status != "done":
                raise Violation(f"{subject} ended with the status {transcript.status}")
            if transcript.has_gap and not self.has_short_retention:
                raise Violation(f"{subject} has a gap without retention")
            for step in STEPS if job_id in self._runs else (None,):
                text = committed.get(f"{COMMITTED}{job_id}/{step or ''}", b"").decode()
                seen = transcript.text(step)
                if seen != text and not (transcript.has_gap and text.endswith(seen)):
                    raise Violation(f"{subject} has {seen!r}, but {text!r} has committed")


class Submitter(RoundsClient[LiveOutput]):
    """Submits jobs and runs, cancels a few, and writes with the tokens of earlier leases."""

    ROUNDS = 4
    _is_defined = False

    async def play_round(self, client: TrioClient) -> None:
        """See `RoundsClient`."""
        workload, random = self.workload, self.random
        if not self._is_defined:
            options = {"lease_ms": 1_000, "losses_max": 50, "keep_ms": 30 * 86_400_000}
            keep_ms = KEEP_MS if workload.has_short_retention else None
            has_queue = (await self.send(client, "queue.define", QUEUE, options)).is_ok
            has_rule = (await self.send(client, "retention.set", OUTPUT_TOPIC, keep_ms)).is_ok
            self._is_defined = has_queue and has_rule
            if not self._is_defined:
                return
        burst = random.choices([submit(QUEUE, "job"), submit(QUEUE, "run")], k=BURST)

        async def submit_burst() -> list[int]:
            return [handle.id for handle in await client.submit_many(burst)]

        ids = (await self.call("submit", submit_burst())).result or []
        for job_id in ids:
            workload.add_follower(job_id)
        await trio.sleep(4 * max(PAUSES_S) * random.random())
        if ids and random.random() < 0.3:
            await self.send(client, "job.cancel", QUEUE, ids[:1])
        await self._write_like_a_paused_worker(client)

    async def _write_like_a_paused_worker(self, client: TrioClient) -> None:
        for job_id, tokens in list(self.workload.tokens.items())[-BURST:]:
            if min(tokens) < max(tokens):
                arguments = QUEUE, job_id, min(tokens), "stale", 1, 0, '["stale"]'
                if (await self.send(client, "job.output", *arguments)).is_ok:
                    raise Violation(f"the output of a stale worker was accepted: {arguments}")

    async def finish(self, client: TrioClient) -> bool:
        """Play a further round if the faults have prevented every submission."""
        if not self.workload.transcripts:
            await self.play_round(client)
        return bool(self.workload.transcripts)
