"""Runs that wait for an event and a signal and then join their children, or are cancelled.

Each step publishes its name and its fencing token, so the log shows which attempt was recorded.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from random import Random
from typing import Any, Final

from hooks.registry import Registry
from pubsub.jobs import queues
from simulation.history import Outcome
from simulation.node.environment import Environment
from simulation.node.machine import Machine
from simulation.node.models import expect
from simulation.node.workloads.clients import ClientsWorkload, RoundsClient
from simulation.node.workloads.handler_checks import work
from simulation.violation import Violation
from tremula.client import Client
from tremula.effects import Effect, publish
from tremula.events.event import Event
from tremula.events.publisher import content
from tremula.workflows.decorator import workflow
from tremula.workflows.run import Run
from tremula.workflows.starting import signal_workflow, start_workflow

NUMBER: Final = 1_900
QUEUE: Final = "flows"
PARENT: Final = f"{QUEUE}/flow_parent"
PAID, STEPPED = "flows.paid", "flows.stepped"
OPTIONS: Final = {"lease_ms": 1_000, "losses_max": 1_000, "max_attempts": 1_000, "backoff_ms": [50]}
CHILDREN: Final = ["left", "right"]
CANCELLED: Final = "2"  # the id of the run whose children wait until it is cancelled


class Workflows(ClientsWorkload):
    """Checks the steps that the runs leave in the log against the calls of their functions."""

    def __init__(self, world: Environment, random: Random) -> None:
        super().__init__(world, random, Starter, [NUMBER])
        self.started: dict[str, int] = {}  # job ids by the id of the run
        self.tokens: dict[tuple[str, str], int] = {}  # the highest, by run and step

    def register(self, machine: Machine, registry: Registry) -> None:
        """Register the workflows on one node."""

        async def step(run: Run, key: str, name: str) -> None:
            async def call() -> Effect:
                token = run.context.fencing_token
                self.tokens[key, name] = max(token, self.tokens.get((key, name), 0))
                await work(self.random, 0.03, 0.1)
                return publish(STEPPED, [name, token], key=key)

            await run.step(name, call, max_attempts=1_000, backoff=["20ms"])

        @workflow(QUEUE)
        async def flow_child(run: Run, given: list[str]) -> str:
            await run.sleep("pause", f"{CHILDREN.index(given[1]) * 400}ms")
            await step(run, *given)
            if given[0] == CANCELLED:
                await run.wait_for_signal("never")
            return given[1]

        @workflow(QUEUE)
        async def flow_parent(run: Run, key: str) -> None:
            await step(run, key, "first")
            try:
                await run.wait_for(PAID, key=key)
                await run.wait_for_signal("go")
                if await run.map("join", flow_child, [[key, n] for n in CHILDREN]) == CHILDREN:
                    await step(run, key, "joined")
            finally:
                await step(run, key, "last")

        registry.add(flow_child)
        registry.add(flow_parent)

    def is_done(self) -> bool:
        """A lost wake-up, a join that never fires and an orphaned child all keep a job waiting."""
        node = self.world.any_node()
        if node is None or not super().is_done():
            return False
        queue = queues.show(node.machine.connection, QUEUE)
        return not isinstance(queue, dict) or queue["waiting"] + queue["running"] == 0

    def check(self, events: Sequence[Event]) -> None:
        """See `Workload`."""
        recorded: dict[Any, list[str]] = defaultdict(list)
        for event in (each for each in events if each.topic == STEPPED):
            name, token = content(event)
            recorded[event.key].append(name)
            if self.tokens[str(event.key), name] > token:
                raise Violation(f"the recorded step {name} of run {event.key} ran again")
        for key in self.started:
            found, expected = recorded[key], ["first", *CHILDREN, "joined", "last"]
            if key == CANCELLED:
                found, expected = (
                    [each for each in found if each not in CHILDREN],
                    ["first", "last"],
                )
            found[1:3] = sorted(found[1:3])  # the children run concurrently
            expect(f"the steps of run {key}", found, expected)


class Starter(RoundsClient[Workflows]):
    """Sends each request of a script until it has succeeded."""

    ROUNDS = 16

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._script = [("", Effect("queue.define", (QUEUE, OPTIONS)))]
        for key in "123":
            wakers = [publish(PAID, b"", key=key), signal_workflow(PARENT, key, "go")]
            self.random.shuffle(wakers)
            self._script += [(key, each) for each in (start_workflow(PARENT, key, id=key), *wakers)]

    async def play_round(self, client: Client) -> None:
        if self._script:
            key, effect = self._script[0]
            response = await self.send(client, effect.name, *effect.arguments)
            if response.outcome is Outcome.OK or response.error == "run_ended":
                del self._script[0]
                if effect.name == "job.submit":
                    self.workload.started[key] = response.result[0]
        elif (CANCELLED, CHILDREN[0]) in self.workload.tokens:
            job_id = self.workload.started[CANCELLED]
            # Like a worker that has been paused since before the first step was recorded.
            lease = (f"job.{QUEUE}", job_id, self.workload.tokens[CANCELLED, "first"] - 1)
            response = await self.send(client, "workflow.step", *lease, [], "stale", True, 0)
            if response.outcome is Outcome.OK:
                raise Violation(f"the step of a stale worker was accepted: {lease}")
            await self.send(client, "job.cancel", QUEUE, [job_id])

    async def finish(self, client: Client) -> bool:
        await self.play_round(client)
        return not self._script and (CANCELLED, "last") in self.workload.tokens
