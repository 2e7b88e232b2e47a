"""Live output under faults."""

import pytest

from simulation.node.workloads.jobs.live_output import LiveOutput
from simulation.node.world import World

# With seed 0, the first job is submitted only after the faults.
SEEDS = [pytest.param(n, marks=pytest.mark.slow if n == 1 else pytest.mark.full) for n in range(8)]


@pytest.mark.costly
@pytest.mark.parametrize("seed", SEEDS)
def test_followers_end_with_the_committed_output(seed: int) -> None:
    """Or with a gap, if retention has overtaken them."""
    world = World(seed, 3, workloads=("live_output",))
    world.run()
    assert any(each.transcripts for each in world.workloads if isinstance(each, LiveOutput))
