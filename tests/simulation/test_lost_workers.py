"""The liveness phase holds the job of a lost worker to its bound."""

from dataclasses import replace

import pytest

from simulation.node.workloads.liveness.lost_workers import FAULTS, FUNCTIONS
from simulation.node.world import World
from tests.simulation.mutants.liveness_mutants import losing


@pytest.mark.slow
@pytest.mark.costly
@pytest.mark.parametrize("function", FUNCTIONS)
@pytest.mark.parametrize("fault", FAULTS)
def test_a_job_continues(fault: str, function: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The other probes would only cost time."""
    monkeypatch.setattr("simulation.node.workloads.liveness.workload.LIVENESS_S", 1.0)
    options = replace(World(0, 1).options, burst_s=0.0, interference=(), troubles=())
    World(0, 1, options=replace(options, **losing(fault, function))).run()
