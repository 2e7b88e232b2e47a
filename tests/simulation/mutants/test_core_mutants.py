"""Every bug that is planted into the Raft core is caught within a few seeds."""

import re
from collections.abc import Callable
from functools import partial

import pytest

from cluster.core.raft.log import ForgottenEntries
from simulation.core.world import World
from simulation.replay import run_world
from tests.simulation.mutants import core_mutants as mutants
from tests.simulation.mutants.mutant import Mutant
from tests.simulation.mutants.variation_mutants import RAFT_MUTANTS

SEEDS_MAX = 40
"""Each seed runs with three and with five nodes."""
NODES = (3, 5)
WORLDS: dict[str, Callable[..., World]] = {
    # The core without one of its rules.
    **{core.__name__: partial(World, core_class=core) for core in mutants.CORES},
    **{driver.__name__: partial(World, driver_class=driver) for driver in mutants.DRIVERS},
    # Without persistent votes, compared clocks, or the identity of a data directory.
    **{world.__name__: world for world in mutants.WORLDS},
    # An fsync that reports success without writing.
    "a disk that lies": partial(World, honest=False),
}
BEGIN = {
    "ACopyTrustsAnyLeader": 8,
    "ACopyVotes": 8,
    "CopiesNeverVote": 8,
    "AnyTermsAnswer": 14,
    "BelievesItsClock": 15,
    "ForgottenVotes": 25,
    "IdsStartAnew": 99,  # about one run in a hundred catches it
    "OwnCopyAtOnce": 6,
    "ReadsWithoutRounds": 8,
    "CommitsUnverified": 7,
    "NoTrimming": 7,
    "a_bundle_is_split": 26,
    "a_failed_transfer_gets_no_response": 11,
    "a_full_leader_drops_a_bundle": 5,
}
"""Seeds that caught these bugs. They are tried first."""


def find_violation(name: str) -> str | None:
    """Return the first violation of an invariant, an assertion or a guarantee to clients."""
    for seed in (BEGIN.get(name, 0), *range(SEEDS_MAX)):
        for nodes in NODES:
            try:
                WORLDS[name](seed, nodes).run()
            except (AssertionError, ForgottenEntries) as problem:
                return f"{type(problem).__name__}: {problem}"
    return None


@pytest.mark.slow
@pytest.mark.parametrize("name", WORLDS)
def test_a_planted_bug_is_caught(name: str) -> None:
    """A run fails with the seed in `BEGIN`, or within `SEEDS_MAX` seeds."""
    assert find_violation(name) is not None


@pytest.mark.slow
@pytest.mark.parametrize("mutant", RAFT_MUTANTS, ids=str)
def test_a_planted_bug_is_caught_by_the_intended_check(
    mutant: Mutant, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The seeds draw the limits and faults that it needs."""
    mutant.plant(monkeypatch)
    seeds = (BEGIN.get(str(mutant), 0), *range(SEEDS_MAX))
    assert any(re.search(mutant.by, run_world(World(seed, mutant.nodes))) for seed in seeds)
