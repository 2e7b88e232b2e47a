"""Generated programs on a real node do what the model in simulation/workflows/ allows."""

import json
import os
import re
import sys
from pathlib import Path

import pytest
import trio

from tests.harness.paths import ROOT
from tests.harness.previous_release import previous_release
from tests.harness.processes import RealCluster

FAULTS_OF_0_4 = {
    "a replay starts an interrupted step": r"ran again after undo",
    "an orphan outlasts its compensation": r"(has committed after|still running during) undo",
    "a replay sees another order": r"but a replay saw",
    "a cancellation misses a branch": r"has completed after the cancellation",
    "a running step is not cancelled": r"is running instead of cancelled",
    "a replaced wait keeps its signal": r"is scheduled instead of completed.*name='replaced",
    "a waiting child frees its slot": r"concurrent children",
    "a retry passes a compensation": r"is completed instead of dead",
}


async def problems_by_seed(
    folder: Path, environment: dict[str, str], *arguments: str
) -> dict[str, list[str]]:
    async with RealCluster(folder, "a", environment=environment) as cluster:
        module = "tests.tremula.workflows.programs"
        command = [sys.executable, "-m", module, str(cluster.endpoint("a")), *arguments]
        done = await trio.run_process(
            command, env=os.environ | environment, cwd=ROOT, capture_stdout=True
        )
    return dict(json.loads(done.stdout))


@pytest.mark.costly
@pytest.mark.parametrize(
    ("runtime", "count"),
    [
        pytest.param("asyncio", 75, marks=pytest.mark.slow),
        pytest.param("asyncio", 1_000, marks=pytest.mark.full),
        pytest.param("trio", 500, marks=pytest.mark.full),
        pytest.param("sync", 200, marks=pytest.mark.full),
    ],
)
async def test_programs_agree_with_the_model(tmp_path: Path, runtime: str, count: int) -> None:
    """The async ones also lose attempts at random moments."""
    assert await problems_by_seed(tmp_path, {}, runtime, "0", str(count)) == {}


@pytest.mark.full
async def test_programs_find_the_faults_of_release_0_4(tmp_path: Path) -> None:
    """None of them needs a crash. With -s, this prints their seeds."""
    environment = previous_release(tmp_path / "release", 11)
    # The programs and the model are today's, so they must hide the simulator of 0.4.
    (model := tmp_path / "model").mkdir()
    (model / "simulation").symlink_to(ROOT / "simulation")
    environment["PYTHONPATH"] = f"{model}:{environment['PYTHONPATH']}:{ROOT}"
    arguments = ("asyncio", "0", "250", "--crashes=0", "--timeout=15")
    problems = await problems_by_seed(tmp_path, environment, *arguments)
    seeds = {
        fault: [seed for seed in problems if re.search(pattern, "\n".join(problems[seed]))]
        for fault, pattern in FAULTS_OF_0_4.items()
    }
    print(f"{len(problems)} programs differ from the model: {seeds}")
    assert all(seeds.values()), seeds
