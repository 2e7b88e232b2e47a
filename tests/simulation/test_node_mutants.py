"""Every bug that is planted into whole nodes is caught within a few seeds."""

from __future__ import annotations

import re
from dataclasses import replace

import pytest

from simulation.node.world import World
from tests.simulation.access_mutants import ACCESS_MUTANTS
from tests.simulation.consumer_mutants import CONSUMER_MUTANTS
from tests.simulation.erasure_mutants import ERASURE_MUTANTS
from tests.simulation.etcd_mutants import ETCD_MUTANTS
from tests.simulation.forward_mutants import FORWARD_MUTANTS
from tests.simulation.job_mutants import JOB_MUTANTS
from tests.simulation.lease_mutants import LEASE_MUTANTS
from tests.simulation.mutant import Mutant
from tests.simulation.node_mutants import MUTANTS
from tests.simulation.policy_mutants import POLICY_MUTANTS
from tests.simulation.request_mutants import REQUEST_MUTANTS
from tests.simulation.schedule_mutants import SCHEDULE_MUTANTS
from tests.simulation.space_mutants import SPACE_MUTANTS
from tests.simulation.veto_mutants import VETO_MUTANTS
from tests.simulation.webhook_mutants import WEBHOOK_MUTANTS

BROKEN = (TypeError, NameError, AttributeError)
"""The errors of a planted bug that no longer fits the code."""
SEEDS_MAX = 50
"""The intended check must catch each bug within this many seeds."""
ALL = (
    *MUTANTS, *JOB_MUTANTS, *SCHEDULE_MUTANTS,
    *ACCESS_MUTANTS, *WEBHOOK_MUTANTS, *VETO_MUTANTS, *FORWARD_MUTANTS, *SPACE_MUTANTS,
    *REQUEST_MUTANTS, *POLICY_MUTANTS, *CONSUMER_MUTANTS, *LEASE_MUTANTS, *ERASURE_MUTANTS,
    *ETCD_MUTANTS,
)  # fmt: skip
BY_NAME = {str(mutant): mutant for mutant in ALL}


def find_violation(name: str) -> str | None:
    """Return the message of the check that is meant to catch the mutant, or None."""
    mutant = BY_NAME[name]
    with pytest.MonkeyPatch.context() as patch:
        mutant.plant(patch)
        seeds = dict.fromkeys((mutant.begin, *range(SEEDS_MAX)))
        complaints = (violation_for(mutant, seed) for seed in seeds)
        return next((each for each in complaints if re.search(mutant.by, each)), None)


@pytest.mark.slow
@pytest.mark.parametrize("name", BY_NAME)
def test_a_planted_bug_is_caught(name: str) -> None:
    """The intended check fails within `SEEDS_MAX` seeds."""
    assert find_violation(name) is not None, f"not caught in {SEEDS_MAX} seeds"


def violation_for(mutant: Mutant, seed: int) -> str:
    """Return a run's failure message. Raise if the planted bug itself is broken."""
    drawn = replace(World(seed, mutant.nodes).options, workloads=())  # unless they are pinned
    world = World(seed, mutant.nodes, options=replace(drawn, **mutant.pinned))
    try:
        world.run()
    except Exception as problem:
        cause = unwrap_group(problem)
        if isinstance(cause, BROKEN) or any(kind.__name__ in str(cause) for kind in BROKEN):
            raise
        return str(cause)
    return ""


def unwrap_group(problem: BaseException) -> BaseException:
    """Return the first exception inside nested exception groups."""
    while isinstance(problem, BaseExceptionGroup):
        problem = problem.exceptions[0]
    return problem
