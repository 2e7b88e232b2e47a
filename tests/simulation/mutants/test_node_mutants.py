"""Every bug that is planted into whole nodes is caught within a few seeds.

The run that last caught a bug is tried first, only to save time. With TREMULA_RECORD_RUNS=1,
the test updates those runs.
"""

import fcntl
import os
import re
import tomllib
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import replace
from math import inf
from pathlib import Path
from typing import NamedTuple

import pytest

from simulation.node.world import World
from tests.simulation.mutants.access_mutants import ACCESS_MUTANTS
from tests.simulation.mutants.consumer_mutants import CONSUMER_MUTANTS
from tests.simulation.mutants.damage_mutants import DAMAGE_MUTANTS
from tests.simulation.mutants.erasure_mutants import ERASURE_MUTANTS
from tests.simulation.mutants.etcd_mutants import ETCD_MUTANTS
from tests.simulation.mutants.forward_mutants import FORWARD_MUTANTS
from tests.simulation.mutants.job_mutants import JOB_MUTANTS
from tests.simulation.mutants.lease_mutants import LEASE_MUTANTS
from tests.simulation.mutants.liveness_mutants import LIVENESS_MUTANTS
from tests.simulation.mutants.mutant import Mutant
from tests.simulation.mutants.node_mutants import MUTANTS
from tests.simulation.mutants.output_mutants import OUTPUT_MUTANTS
from tests.simulation.mutants.policy_mutants import POLICY_MUTANTS
from tests.simulation.mutants.program_mutants import PROGRAM_MUTANTS
from tests.simulation.mutants.request_mutants import REQUEST_MUTANTS
from tests.simulation.mutants.schedule_mutants import SCHEDULE_MUTANTS
from tests.simulation.mutants.space_mutants import SPACE_MUTANTS
from tests.simulation.mutants.variation_mutants import VARIATION_MUTANTS
from tests.simulation.mutants.veto_mutants import VETO_MUTANTS
from tests.simulation.mutants.webhook_mutants import WEBHOOK_MUTANTS
from tests.simulation.mutants.workflow_mutants import WORKFLOW_MUTANTS

BROKEN = (TypeError, NameError, AttributeError)
"""The errors of a planted bug that no longer fits the code."""
SEEDS_MAX = 50
"""The intended check must catch each bug within this many seeds."""
ALL = (
    *MUTANTS, *JOB_MUTANTS, *SCHEDULE_MUTANTS,
    *ACCESS_MUTANTS, *WEBHOOK_MUTANTS, *VETO_MUTANTS, *FORWARD_MUTANTS, *SPACE_MUTANTS,
    *REQUEST_MUTANTS, *POLICY_MUTANTS, *CONSUMER_MUTANTS, *LEASE_MUTANTS, *ERASURE_MUTANTS,
    *ETCD_MUTANTS, *WORKFLOW_MUTANTS, *VARIATION_MUTANTS, *PROGRAM_MUTANTS, *DAMAGE_MUTANTS,
    *LIVENESS_MUTANTS, *OUTPUT_MUTANTS,
)  # fmt: skip
IN_CI = 2
SINGLE_NODE_SEEDS = 6
"""Most bugs outside Raft also show on a single node, at a third of the cost."""
SHORT_S = 1.5
"""Many checks come at the end of a run, although the bug strikes in its first second."""
RUNS_FILE = Path(__file__).with_name("catching_runs.toml")


class Run(NamedTuple):
    """The seed and the cluster size of a simulation."""

    seed: int
    nodes: int
    is_short: bool = False  # its faults and workloads end after SHORT_S


RECORDED = {name: Run(**run) for name, run in tomllib.loads(RUNS_FILE.read_text()).items()}


def with_tiers(mutants: Iterable[Mutant]) -> Iterator[object]:
    """Put the first few bugs of each selection of workloads in CI, and the rest in `full`."""
    seen: Counter[object] = Counter()
    for mutant in mutants:
        workloads = mutant.pinned.get("workloads")
        seen[workloads] += 1
        tier = pytest.mark.slow if seen[workloads] <= IN_CI else pytest.mark.full
        yield pytest.param(mutant, marks=tier)


@pytest.mark.parametrize("mutant", ALL, ids=str)
def test_a_planted_bug_fits_the_code(mutant: Mutant, monkeypatch: pytest.MonkeyPatch) -> None:
    """Planting fails if the function or the line that it replaces has changed."""
    mutant.plant(monkeypatch)


@pytest.mark.costly
@pytest.mark.parametrize("mutant", list(with_tiers(ALL)), ids=str)
def test_a_planted_bug_is_caught(mutant: Mutant) -> None:
    """The intended check fails in the recorded run, or within `SEEDS_MAX` seeds."""
    run = find_cheap_run(mutant) or search_seeds(mutant)
    assert run, f"not caught in {SEEDS_MAX} seeds"
    if os.environ.get("TREMULA_RECORD_RUNS"):
        record_run(mutant, shorten_run(mutant, run))


@pytest.mark.full
@pytest.mark.parametrize("mutant", ALL, ids=str)
def test_a_planted_bug_is_caught_without_a_recorded_run(mutant: Mutant) -> None:
    """The bugs that a single node shows are caught in a cluster too."""
    assert search_seeds(mutant), f"not caught in {SEEDS_MAX} seeds"


def find_cheap_run(mutant: Mutant) -> Run | None:
    """Try the recorded run, and then a single node unless the bug is known to need a cluster."""
    if recorded := RECORDED.get(str(mutant)):
        if is_caught(mutant, recorded):
            return recorded
        if recorded.is_short and is_caught(mutant, whole := recorded._replace(is_short=False)):
            return whole
        if recorded.nodes > 1:
            return None
    runs = (Run(seed, 1) for seed in range(SINGLE_NODE_SEEDS))
    # A workload that expects a cluster could fail without the bug too.
    return next(
        (run for run in runs if is_caught(mutant, run) and not violation_for(mutant, run)), None
    )


def search_seeds(mutant: Mutant) -> Run | None:
    """Return the first run of the mutant's cluster size that catches it."""
    runs = (Run(seed, mutant.nodes) for seed in range(SEEDS_MAX))
    return next((run for run in runs if is_caught(mutant, run)), None)


def shorten_run(mutant: Mutant, run: Run) -> Run:
    """Return the short form of a run, if that fails with the bug and passes without it."""
    if run.is_short or mutant.pinned.get("safety_s", inf) <= 2 * SHORT_S:
        return run
    short = run._replace(is_short=True)
    return short if is_caught(mutant, short) and not violation_for(mutant, short) else run


def is_caught(mutant: Mutant, run: Run) -> bool:
    """Plant the bug, and return whether the intended check fails."""
    with pytest.MonkeyPatch.context() as patch:
        mutant.plant(patch)
        return re.search(mutant.by, violation_for(mutant, run)) is not None


def violation_for(mutant: Mutant, run: Run) -> str:
    """Return a run's failure message. Raise if the planted bug itself is broken."""
    drawn = replace(World(run.seed, mutant.nodes).options, nodes=run.nodes, workloads=())
    # Unless a bug needs these, a new limit must not invalidate its recorded run.
    drawn = replace(drawn, limits={}, burst_s=0.0, interference=(), lost_worker=())
    options = replace(drawn, **mutant.pinned)
    if run.is_short:
        options = replace(options, safety_s=SHORT_S)
    world = World(run.seed, run.nodes, options=options)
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


def record_run(mutant: Mutant, run: Run) -> None:
    """Update one run in `RUNS_FILE`, which other test workers may be updating too."""
    with RUNS_FILE.open("r+") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        runs = tomllib.loads(file.read()) | {str(mutant): run._asdict()}
        file.seek(0)
        file.write("# Written by test_node_mutants.py, with TREMULA_RECORD_RUNS=1.\n")
        for name in sorted(runs.keys() & map(str, ALL)):
            seed, nodes, is_short = Run(**runs[name])
            length = ", is_short = true" if is_short else ""
            file.write(f"{name} = {{ seed = {seed}, nodes = {nodes}{length} }}\n")
        file.truncate()
