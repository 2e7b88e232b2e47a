"""Whole nodes on virtual time: fixed seeds over all faults, and the same run in any process.
.ci/run sweeps many more."""

import re
from collections import Counter
from dataclasses import replace

import pytest

from simulation.node.world import WORKLOADS, World, choose_small_subsets
from tests.harness.paths import ROOT


@pytest.mark.slow
@pytest.mark.costly
def test_a_seed_is_clean() -> None:
    """Linearizable, nothing acknowledged lost, one event per change, one state, live again."""
    world = World(1, 3, options=replace(World(1, 3).options, safety_s=3.0))  # CI runs all of it
    world.run()
    assert world.acknowledged > 0
    assert world.reads > 0


def test_the_seeds_of_ci_run_every_workload_many_times() -> None:
    """This covers all slices. The options of a seed are known without running it."""
    script = (ROOT / ".ci" / "run").read_text()
    sweeps = re.findall(r"--level node \$\(seeds (\d+) (\d+) (\d+)\) --nodes (\d+)", script)
    selections = [
        workloads
        for first, length, slices, nodes in sweeps
        for seed in range(int(first), int(first) + int(slices) * int(length))
        for workloads in (World(seed, int(nodes)).options.workloads, *choose_small_subsets(seed))
    ]
    runs = Counter(name for workloads in selections for name in workloads)
    assert [name for name in WORKLOADS if runs[name] < 5 or (name,) not in selections] == []


def test_every_second_slice_of_ci_has_a_liveness_phase() -> None:
    """A slice has two consecutive seeds."""
    for first in range(2, 50, 4):
        subsets = [each for seed in range(first, first + 2) for each in choose_small_subsets(seed)]
        assert any("liveness" in subset for subset in subsets)
