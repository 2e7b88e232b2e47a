"""A seed gives the same run, down to the bytes sent, whatever surrounds it."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from simulation.node.world import ROUND_SEEDS
from tests.harness.paths import ROOT

EVERY_WORKLOAD = [str(seed) for seed in range(ROUND_SEEDS)]
CHEAP_RUNS = ["0:hook_workers", "scenario"]
"""Workers send their names, and the scenario stores a traceback and durations."""
LAZY_IMPORT = """
from simulation.limits import overridden
with overridden({"pubsub.log:SHARED_FROM_EVENTS": 1}):
    from cluster.core.server import consumption
assert consumption.SHARED_FROM_EVENTS > 1
"""


def fingerprints(folder: Path, clock_speed: int, runs: list[str]) -> dict[str, str]:
    program = "from tests.simulation.repeated_runs import main; main()"
    variables = {"PYTHONPATH": str(folder), "PYTHONHASHSEED": str(clock_speed)}
    command = [sys.executable, "-P", "-c", program, str(clock_speed), *runs]
    return json.loads(subprocess.check_output(command, env=os.environ | variables))


@pytest.mark.costly
@pytest.mark.parametrize(
    "runs",
    [
        pytest.param(CHEAP_RUNS, id="some", marks=pytest.mark.slow),
        pytest.param(EVERY_WORKLOAD, id="every workload", marks=pytest.mark.full),
    ],
)
def test_seeds_replay_elsewhere(runs: list[str], tmp_path: Path) -> None:
    """The second process has another folder, pid, order of runs, string hash and real clock."""
    elsewhere = tmp_path / "another checkout"
    elsewhere.symlink_to(ROOT)
    first = fingerprints(ROOT, 1, runs)
    assert len(set(first.values())) == len(runs)
    assert first == fingerprints(elsewhere, 10_000, runs[::-1])


@pytest.mark.slow
def test_no_module_keeps_a_shrunk_limit() -> None:
    """It could copy one if a run were the first to import it."""
    subprocess.run([sys.executable, "-c", LAZY_IMPORT], check=True, cwd=ROOT)
