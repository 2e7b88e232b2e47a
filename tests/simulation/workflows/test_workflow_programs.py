"""The generated asyncio programs, on simulated nodes with their faults."""

from functools import wraps
from random import Random
from typing import Any

import pytest

from simulation.node.environment import Environment
from simulation.node.machine import Machine
from simulation.node.workloads.jobs.workflows import RUNS, Workflows
from simulation.node.world import WORKLOADS, World
from simulation.testing.asyncio_clients import HandlerClients
from simulation.testing.virtual_loop import VirtualLoop
from simulation.workflows.called_hook import program_step
from simulation.workflows.case import Case
from simulation.workflows.interpreter import workflows_for
from tremula.runtime.loading.registry import Registry
from tremula.runtime.tasks.callables import ON_ASYNCIO


class AsyncioWorkflows(Workflows):
    """Each attempt gets an event loop of its own."""

    def __init__(self, world: Environment, random: Random) -> None:
        super().__init__(world, random)
        self.cases = [
            Case(seed, "asyncio", has_calls=True, has_bugs=True)
            for seed in random.sample(range(1_000_000), RUNS)
        ]

    def register(self, machine: Machine, registry: Registry) -> None:
        program, _, child = workflows_for({case.id: case for case in self.cases})

        @wraps(program)
        async def attempt(context: Any) -> Any:
            async def on_asyncio() -> Any:
                ON_ASYNCIO.set(True)
                return await program(context)

            loop = VirtualLoop(self.world, machine.name)
            object.__setattr__(context, "clients", HandlerClients(context.clients, loop))
            try:
                return await loop.run(on_asyncio)
            finally:
                loop.kill()

        registry.add(attempt)
        registry.add(child)
        registry.add(program_step)


@pytest.mark.costly
@pytest.mark.parametrize(
    "seed",
    [pytest.param(n, marks=pytest.mark.slow if n < 2 else pytest.mark.full) for n in range(12)],
)
def test_asyncio_programs_agree_with_the_model(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """The workload raises if they do not."""
    monkeypatch.setitem(WORKLOADS, "workflows", AsyncioWorkflows)
    World(seed, workloads=("workflows",)).run()
