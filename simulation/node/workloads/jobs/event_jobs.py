"""Events that become jobs, which the nodes run. Each event is exactly one job under any faults.

The job is submitted together with the event's completion. So for each write of a key the log has
one submission and one effect of the job, in order per key.
"""

from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from random import Random
from typing import Final

import trio

from hooks.configuration.definition import group_name
from hooks.ports import Unavailable
from simulation.node.environment import Environment
from simulation.node.machine import Machine
from simulation.node.models import expect
from simulation.node.models.jobs import JobsModel
from simulation.node.workloads import Workload
from simulation.node.workloads.handler_checks import (
    WRITES,
    check_key_order,
    check_once,
    have_completed_writes,
    is_drained,
    work,
)
from simulation.violation import Violation
from tremula import effects
from tremula.effects import Effect
from tremula.events.event import Event, JobData
from tremula.runtime.api.context import HookContext
from tremula.runtime.api.decorators import hook
from tremula.runtime.loading.registry import Registry

NAME: Final = "in_jobs"
QUEUE: Final = "events"
DONE: Final = "done.in_jobs"
SUBMITTED: Final = "hooks.job.submitted"
DURATION_S: Final = 0.03
FAILURE_PROBABILITY: Final = 0.05
OPTIONS: Final = {"lease_ms": 1_000, "losses_max": 1_000, "backoff_ms": [100]}
"""Generous limits, because workers crash and restart constantly."""


class EventJobs(Workload):
    """Checks the submissions and effects that the jobs leave in the log."""

    def __init__(self, world: Environment, random: Random) -> None:
        super().__init__(world, random)
        self._jobs = JobsModel([QUEUE])
        self.models = [self._jobs]
        self.tasks += [self._define]

    def register(self, machine: Machine, registry: Registry) -> None:
        """Register the handler on one node."""

        @hook(
            WRITES, name=NAME, start="earliest", execution_mode="job", queue=QUEUE, max_attempts=11,
            job_priority="high", timeout="5s",
        )  # fmt: skip
        async def in_jobs(context: HookContext) -> list[Effect]:
            if context.triggered:  # triggered by another workload, not by a write
                return []
            await work(self.random, DURATION_S, FAILURE_PROBABILITY)
            return [effects.publish(DONE, str(context.revision), key=context.key)]

        registry.add(in_jobs)

    def is_done(self) -> bool:
        """See `Workload`."""
        node = self.world.any_node()
        if node is None or not have_completed_writes(node, [group_name(NAME)]):
            return False
        return is_drained(node, QUEUE)

    def check(self, events: Sequence[Event]) -> None:
        """Compare the submissions and the effects with the writes."""
        key_of = {event.revision: event.key for event in events if event.topic == WRITES}
        submitted = Counter(
            event.causation_id
            for event in events
            if event.topic == SUBMITTED and event.data[JobData.QUEUE] == QUEUE
        )
        if wrong := [revision for revision in key_of if submitted[revision] != 1]:
            raise Violation(f"not exactly one job of revisions {wrong[:10]}")
        for job in self._jobs.queues[QUEUE].jobs.values():
            options = [job.priority, job.option("max_attempts"), job.option("timeout_ms")]
            expect(f"the options of job {job.id}", options, ["high", 11, 5_000])
        done = [int(event.payload) for event in events if event.topic == DONE]
        check_once(NAME, done, key_of)
        check_key_order(NAME, ((key_of[revision], revision) for revision in done))

    async def _define(self) -> None:
        while True:
            if (node := self.world.any_node()) is not None:
                with trio.move_on_after(1), suppress(Unavailable):
                    await node.client.submit("queue.define", [QUEUE, OPTIONS])
                    return
            await trio.sleep(0.1)
