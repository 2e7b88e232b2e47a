"""Simulations of whole nodes in which the test injects each fault."""

from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial

from simulation.node.world import World
from tests.harness import waiting

Script = Callable[[World], Awaitable[None]]


class Scripted(World):
    """A run with scripted faults, followed by all the usual checks."""

    def __init__(self, script: Script, *workloads: str, skew_ms: int = 0) -> None:
        random_options = World(1, 3).options
        calm = replace(
            random_options, faults={}, workloads=workloads, membership_rate=0.0, compact_entries=0,
            latency_s=(0.0005, 0.001), clock_skew_ms=skew_ms, think_s=0.2,
            limits={}, burst_s=0.0, interference=(),
        )  # fmt: skip
        super().__init__(1, 3, options=calm)
        self._script = script

    async def _safety_phase(self) -> None:
        await leader(self)
        await self._script(self)


until = partial(waiting.until, timeout_s=10.0)  # virtual seconds


async def leader(world: World, *but: str) -> str:
    """Wait for a leader that is not in `but`, and return its name."""
    await until(lambda: world.stage.leader() not in (None, *but))
    return world.stage.leader() or ""
