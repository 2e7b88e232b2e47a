"""Runs of generated workflow programs, which are compared with the model in `workflows/`.

A `Case` (simulation/workflows/case.py) is one random workflow program, with everything that was
observed of its run. The client sends what each case needs next: its start, a signal, a cancellation
or a retry.
"""

from collections.abc import Sequence
from random import Random
from typing import Final

from cluster.features.workflows import table
from pubsub.jobs import queues
from simulation.node.environment import Environment
from simulation.node.machine import Machine
from simulation.node.workloads.clients import TIMEOUTS_MS, ClientsWorkload, LoopingClient
from simulation.violation import Violation
from simulation.workflows.called_hook import program_step
from simulation.workflows.case import QUEUE, QUEUE_OPTIONS, Case
from simulation.workflows.interpreter import workflows_for
from simulation.workflows.model import problems_of
from tremula.client import TrioClient
from tremula.events.event import Event
from tremula.events.publisher import content
from tremula.jobs.states import NAMES
from tremula.runtime.loading.registry import Registry
from tremula.values.rejection import Rejection

NUMBER: Final = 1_900  # each client number identifies a simulated host
RUNTIMES: Final = ("trio", "trio", "trio", "sync")
RUNS: Final = 3


class Workflows(ClientsWorkload):
    """Runs the workflows on the nodes, so that the nodes' faults make runs replay."""

    def __init__(self, world: Environment, random: Random) -> None:
        super().__init__(world, random, RunStarter, [NUMBER])
        seeds = random.sample(range(1_000_000), RUNS)
        self.cases = [
            Case(seed, random.choice(RUNTIMES), has_calls=True, has_bugs=True) for seed in seeds
        ]

    def register(self, machine: Machine, registry: Registry) -> None:
        """Register the workflows on one node."""
        for function in workflows_for({case.id: case for case in self.cases}):
            registry.add(function)
        registry.add(program_step)

    def state_of(self, case: Case) -> str | None:
        """Return the state of a run's job, if a leader knows it."""
        node = self.world.any_node()
        if node is None:
            return None
        found = table.find_job(node.machine.connection, QUEUE, case.job_id)
        return None if isinstance(found, Rejection) else NAMES[found[1].state]

    def stop(self) -> None:
        """Do nothing: the client continues until the runs have ended."""

    def is_done(self) -> bool:
        """Return whether the queue is empty. A lost wake-up or an orphaned child prevents it."""
        node = self.world.any_node()
        if node is None or not super().is_done():
            return False
        queue = queues.show(node.machine.connection, QUEUE)
        return isinstance(queue, dict) and queue["waiting"] + queue["running"] == 0

    def check(self, events: Sequence[Event]) -> None:
        """See `Workload`."""
        for case in self.cases:
            log = [(event.topic, content(event)) for event in events if event.key == case.id]
            problems = problems_of(case, self.state_of(case), log)
            if problems:
                raise Violation(f"program {case.id}: {'; '.join(problems)}")


class RunStarter(LoopingClient[Workflows]):
    """Starts the runs one after another, and sends each request until it has succeeded."""

    _has_queue = False
    _has_sent_stale_step = False

    async def operate(self, client: TrioClient) -> None:
        if not self._has_queue:
            options = {**QUEUE_OPTIONS, "lease_ms": 1_000}
            self._has_queue = (await self.send(client, "queue.define", QUEUE, options)).is_ok
            return
        workload = self.workload
        for position, case in enumerate(workload.cases):
            if self.world.time_s() >= self.world.options.safety_s * position / (RUNS + 1):
                await self._drive(client, case)
        self.stopping = all(case.has_ended(workload.state_of(case)) for case in workload.cases)

    async def _drive(self, client: TrioClient, case: Case) -> None:
        due = case.next_request(self.workload.state_of(case))
        if due is not None:
            label, request = due
            response = await self.send(client, request.name, *request.arguments)
            if response.is_ok:
                case.acknowledge(label, response.result)
        elif len(case.attempts) > 1 and not self._has_sent_stale_step:
            # Like a worker that has been paused since the first attempt.
            self._has_sent_stale_step = True
            lease = (f"job.{QUEUE}", case.job_id, min(case.attempts))
            if (await self.send(client, "workflow.step", *lease, [], "stale", True, 0)).is_ok:
                raise Violation(f"the step of a stale worker was accepted: {lease}")

    def timeout_ms(self) -> int:
        return TIMEOUTS_MS[0]
