"""No node serves without the `[initial]` settings, however the first start is interrupted."""

import re
from random import Random

import pytest
import trio

from cluster.core.machine import initial_settings
from cluster.core.node import initialization
from pubsub import log, retention_rules
from simulation.node.machine import Machine
from simulation.node.world import World
from tests.simulation.mutants.mutant import Plant, edit
from tests.simulation.scripted import Scripted, until


class FirstStart(Scripted):
    """Stops, kills and restarts nodes while the cluster forms."""

    def __init__(self, seed: int) -> None:
        super().__init__(self._interrupt)
        self._choices = Random(seed)

    def add(self, name: str, *, joins: bool = False) -> Machine:
        machine = super().add(name, joins=joins)
        machine.handlers += "[initial]\nretention_max_bytes = 1_000_000_000\n"
        return machine

    async def _safety_phase(self) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._check_serving_nodes)
            await self._interrupt(self)
            nursery.cancel_scope.cancel()

    async def _interrupt(self, world: World) -> None:
        machines = [*world.machines.values()]
        for _ in range(4):
            await trio.sleep(self._choices.uniform(0, 0.5))
            machine = self._choices.choice(machines)
            self._choices.choice((machine.stop, machine.crash))()
            await machine.wait_exited()
            machine.start()
        await until(lambda: all(m.node and m.node.readiness_problem() is None for m in machines))

    async def _check_serving_nodes(self) -> None:
        while True:
            await trio.sleep(0.005)
            for machine in self.machines.values():
                if machine.is_up and machine.has_core and machine.node and machine.node.readiness:
                    connection = machine.node.machine.connection
                    assert retention_rules.listing(connection), "a node serves without the settings"
                    events = log.read(connection, 1, 1000, 1 << 20)
                    applied = [e for e in events if initial_settings.OPERATION in e.data]
                    assert len(applied) == 1, "the settings were applied twice"


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_settings_are_applied_once_before_any_node_serves(seed: int) -> None:
    """The checks run throughout the interrupted start."""
    FirstStart(seed).run()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("plant", "caught_by"),
    [
        (
            edit("does_not_wait", initialization.initialize_cluster, "while is_new", "if is_new"),
            "without the settings",
        ),
        (
            edit("applies_again", initial_settings.initialize, "return False", "pass"),
            "applied twice",
        ),
    ],
)
def test_planted_bugs_are_caught(
    plant: Plant, caught_by: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each bug fails the expected check within 50 seeds."""

    def run_seeds() -> None:
        for seed in range(50):
            FirstStart(seed).run()

    plant(monkeypatch)
    with pytest.raises((AssertionError, ExceptionGroup)) as caught:
        run_seeds()
    assert re.search(caught_by, repr(caught.value))
