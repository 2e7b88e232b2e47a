"""Build a run of either level from its replay command, simulate it and report the result.

The level `core` simulates only Raft with a toy state, and the level `node` simulates whole nodes. A
*recipe* (`RunSpec`) determines a run, a *world* executes it, and a *strike* is one numbered fault
of its schedule.
"""

import shlex
import time
from collections.abc import Collection
from dataclasses import dataclass, replace
from typing import NamedTuple

from simulation.core.world import World as CoreWorld
from simulation.fast_paths.comparison import check_fast_paths
from simulation.node.world import World as NodeWorld
from simulation.timeline import page
from simulation.trace import Trace, columns
from tremula.runtime.tasks.callables import errors_in

World = CoreWorld | NodeWorld
LEVELS = ("core", "node")


@dataclass(frozen=True, slots=True)
class RunSpec:
    """The parameters of a run. The same recipe gives the same run."""

    level: str
    seed: int
    nodes: int
    faults: tuple[int, ...] | None = None  # the faults to inject; None: all
    workloads: tuple[str, ...] | None = None  # of the node level; None: the seed chooses

    @property
    def command_line(self) -> str:
        """The command that replays the run."""
        words = ["--level", self.level, "--seed", str(self.seed), "--nodes", str(self.nodes)]
        if self.workloads is not None:
            words += ["--workloads", ",".join(self.workloads)]
        if self.faults is not None:
            words += ["--strikes", ",".join(map(str, self.faults))]
        return f"python -m simulation {shlex.join(words)}"

    def with_faults(self, strikes: Collection[int]) -> RunSpec:
        """Return this recipe with only these faults."""
        return replace(self, faults=tuple(sorted(strikes)))

    def create_world(self, *, looks: bool = False) -> World:
        """Create a fresh world.

        With `looks` it keeps the whole trace and all messages, for a timeline.
        """
        trace = Trace(None if looks else 400)
        trace.keeps_messages = looks
        kept = None if self.faults is None else frozenset(self.faults)
        if self.level == "core":
            return CoreWorld(self.seed, self.nodes, kept=kept, trace=trace)
        return NodeWorld(self.seed, self.nodes, workloads=self.workloads, kept=kept, trace=trace)


class SeedOutcome(NamedTuple):
    """The result of a run. `problem` is the violation or empty, and `report` has the details."""

    recipe: RunSpec
    virtual_s: float
    acknowledged: int
    reads: int
    fingerprint: str
    problem: str
    report: str
    processor_s: float = 0.0


def run(recipe: RunSpec, events: int) -> SeedOutcome:
    """Simulate a run. Its report shows this many of the last events."""
    began = time.process_time()
    world = recipe.create_world()
    problem = run_world(world)
    report = "\n".join(story(recipe, world, problem, events)) if problem else ""
    return SeedOutcome(
        recipe, world.virtual_s, world.acknowledged, world.reads, world.trace.fingerprint,
        problem, report, time.process_time() - began,
    )  # fmt: skip


def run_world(world: World) -> str:
    """Run a world. Return its failure in one line, or an empty string."""
    try:
        world.run()
        if isinstance(world, NodeWorld):  # few workloads combine a fast path with other features
            check_fast_paths(world.seed)
    except (Exception, BaseExceptionGroup) as raised:
        # a violation, or any exception from the product
        problem = next(errors_in(raised))
        return f"{type(problem).__name__}: {problem}"
    return ""


def story(recipe: RunSpec, world: World, problem: str, events: int) -> list[str]:
    """Report the options, the last events, the failure and the replay command."""
    lines = [f"{recipe.level} level, seed {recipe.seed}, {recipe.nodes} nodes"]
    lines += world.options.lines()
    lines += [f"  {'schedule':<16}{', '.join(_list_faults(recipe, world)) or 'no faults'}"]
    if events:
        lines += columns(list(world.trace.entries)[-events:], world.names)
    if problem:
        lines += [f"at {world.virtual_s:.4f} s  {problem}", f"replay: {recipe.command_line}"]
    return lines


def timeline(recipe: RunSpec) -> tuple[str, str]:
    """Simulate a run with a full trace. Return the failure and the HTML timeline."""
    world = recipe.create_world(looks=True)
    problem = run_world(world)
    html = page(
        title=f"{recipe.level} level, seed {recipe.seed}, {recipe.nodes} nodes",
        drawn=[*world.options.lines(), *_list_faults(recipe, world)],
        nodes=world.names,
        moments=list(world.trace.entries),
        failure=problem or None,
        replay=recipe.command_line,
        ended_s=world.virtual_s,
    )
    return problem, html


def _list_faults(recipe: RunSpec, world: World) -> list[str]:
    """List the injected faults with their numbers."""
    return [
        f"{number}: {strike}"
        for number, strike in enumerate(world.fault_schedule)
        if recipe.faults is None or number in recipe.faults
    ]
