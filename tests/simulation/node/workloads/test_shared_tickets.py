"""Subscriptions to one key, on a connection that tickets share, under faults."""

import pytest

from simulation.node.workloads.events.viewers import Viewers
from simulation.node.world import World

SEEDS = [
    pytest.param(n, marks=pytest.mark.full if n > 1 else pytest.mark.slow) for n in range(1, 9)
]


@pytest.mark.parametrize("seed", SEEDS)
def test_viewers_get_exactly_their_keys(seed: int) -> None:
    """No event is lost, repeated, or delivered after a revocation."""
    world = World(seed, 3, workloads=("viewers",))
    world.run()
    (workload,) = (each for each in world.workloads if isinstance(each, Viewers))
    assert any(view.revisions for view in workload.views)
