"""Fixed seeds over all faults, and the same trace for the same seed in any process. .ci/run sweeps
many more."""

import pytest

from simulation.core.world import World
from tests.simulation.fingerprints import fingerprints


@pytest.mark.parametrize("nodes", [3, 5])
@pytest.mark.parametrize("seed", range(5))
def test_a_seed_is_clean(seed: int, nodes: int) -> None:
    """One leader per term, one log, nothing acknowledged lost, no stale read, and live again."""
    world = World(seed, nodes)
    world.run()
    assert world.checker.acknowledged > 0
    assert world.checker.reads > 0


@pytest.mark.slow
def test_a_session_is_not_opened_between_the_dead() -> None:
    """Seed 50743 with five nodes: one that a dead node had asked for stood forever, unknown to
    both, and neither dialled the other again."""
    World(50743, 5).run()


def test_a_node_that_an_ambush_kills_after_the_faults_is_restarted() -> None:
    """Otherwise it could never apply the last entries."""
    World(6000574, 3).run()


def test_a_deposed_leader_may_overwrite_an_uncounted_copy() -> None:
    """The leader of term 7 replaces an entry on a node outside of term 8's majority."""
    World(6001317, 5).run()


@pytest.mark.slow
def test_a_commit_is_checked_against_the_voters_of_its_time() -> None:
    """A sole voter commits an entry, and appends a promotion before it sends any message."""
    World(1468951190, 3).run()


@pytest.mark.slow
def test_a_wiped_node_does_not_vote_after_its_removal_is_rolled_back() -> None:
    """A leader appends the removal between two steps, and truncates it in the second."""
    World(920239, 5).run()


@pytest.mark.slow
def test_the_same_seed_gives_the_same_trace_in_another_process() -> None:
    """Whatever order strings hash in: a seed that fails can be replayed."""
    one, other = fingerprints("simulation.core.world", 3)
    assert one == other
    assert len(one) == 32
