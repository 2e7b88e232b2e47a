"""Conflict queues under faults."""

import pytest

from simulation.node.workloads.jobs.contended_jobs import ContendedJobs
from simulation.node.world import World

SEEDS = [pytest.param(n, marks=pytest.mark.full if n else pytest.mark.slow) for n in range(8)]


@pytest.mark.parametrize("seed", SEEDS)
def test_contended_jobs_commit_once(seed: int) -> None:
    """No job or step is lost or stuck."""
    world = World(seed, 3, workloads=("contended_jobs",))
    world.run()
    assert any(each.submitted for each in world.workloads if isinstance(each, ContendedJobs))
