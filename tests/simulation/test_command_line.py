"""`python -m simulation` as people use it: replay, sweep, shrink, pages, and what it refuses."""

import shlex
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from simulation.command_line import _recipes, main
from simulation.node.world import WORKLOADS
from simulation.replay import RunSpec, SeedOutcome, run
from simulation.shrinking import shrink

Simulation = Callable[..., subprocess.CompletedProcess[str]]


@pytest.fixture
def simulation(capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> Simulation:
    """`python -m simulation ARGUMENTS`, without the start of another interpreter."""

    def run(*arguments: str) -> subprocess.CompletedProcess[str]:
        monkeypatch.setattr(sys, "argv", ["simulation", *arguments])
        try:
            code = main()
        except SystemExit as exit:
            code = int(exit.code or 0)
        return subprocess.CompletedProcess(sys.argv, code, *capsys.readouterr())

    return run


def outcome(recipe: RunSpec, problem: str = "") -> SeedOutcome:
    return SeedOutcome(recipe, 1.0, 1, 1, "", problem, problem)


@pytest.mark.slow
def test_a_replay_shows_what_was_drawn_and_what_happened(simulation: Simulation) -> None:
    """The options, the schedule, the last moments, and the same trace each time."""
    first, again = (simulation("--seed", "3", "--nodes", "3", "--events", "7") for _ in range(2))
    assert first.returncode == 0
    assert first.stdout == again.stdout
    for word in ("fsync_s", "faults", "schedule", "n1", "clean:", "trace"):
        assert word in first.stdout


@pytest.mark.slow
def test_only_some_of_the_faults_are_played(simulation: Simulation) -> None:
    """As a smaller schedule is replayed; none at all is another run than all of them."""
    arguments = ("--seed", "3", "--nodes", "3", "--events", "0")
    everything, nothing = simulation(*arguments), simulation(*arguments, "--strikes", "")
    assert everything.returncode == nothing.returncode == 0
    assert "no faults" in nothing.stdout
    assert everything.stdout.splitlines()[-1] != nothing.stdout.splitlines()[-1]


@pytest.mark.slow
@pytest.mark.costly
def test_fresh_seeds_for_some_time() -> None:
    """The first seed is printed, so that the sweep can be repeated. Seeds run in subprocesses."""
    swept = subprocess.run(
        [sys.executable, "-m", "simulation", "--minutes", "0.01", "--level", "core"],
        capture_output=True,
        text=True,
    )
    assert swept.returncode == 0
    assert swept.stdout.startswith("seeds from ")
    assert " 0 failed" in swept.stdout


@pytest.mark.slow
@pytest.mark.costly
def test_the_printed_command_replays_a_run_of_selected_workloads(simulation: Simulation) -> None:
    """Also if shrinking has left no fault."""
    recipe = RunSpec("node", 1, 1, faults=(), workloads=("ttl",))
    replayed = simulation(*shlex.split(recipe.command_line)[3:])
    assert "('ttl',)" in replayed.stdout
    assert run(recipe, events=0).fingerprint in replayed.stdout


@pytest.mark.slow
@pytest.mark.costly
def test_a_page_and_a_history_are_written(tmp_path: Path, simulation: Simulation) -> None:
    """A page that stands alone, and Jepsen's EDN."""
    page, history = tmp_path / "run.html", tmp_path / "run.edn"
    one = ("--seed", "3", "--nodes", "3")
    assert simulation("--level", "node", *one, "--html", str(page)).returncode == 0
    assert simulation(*one, "--edn", str(history)).returncode == 0
    text = page.read_text()
    assert "append_entries" in text
    assert "python -m simulation --level node --seed 3 --nodes 3" in text
    assert history.read_text().startswith("{:")


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        (("--seeds", "5"), "not a range of seeds"),
        (("--seeds", "9:3"), "not a range of seeds"),
        (("--seed", "1", "--strikes", "a"), "not a list of numbers"),
        (("--html", "x.html"), "select it with --seed"),
        (("--edn", "x.edn"), "select it with --seed"),
        (("--seed", "1", "--nodes", "3", "5", "--html", "x"), "give --nodes a single value"),
        (("--workloads", "ttl,moon"), "'moon' is not a workload: choose from again, "),
        (("--workloads", "ttl", "--level", "core"), "use --level node"),
        (("--jobs", "0"), "at least 1"),
        (("--nodes", "4"), "invalid choice: '4'"),
        (("--level", "moon"), "invalid choice: 'moon'"),
    ],
)
def test_bad_input_is_refused_with_words(
    arguments: tuple[str, ...], words: str, simulation: Simulation
) -> None:
    """Exit code 2, and what is wrong."""
    refused = simulation(*arguments)
    assert refused.returncode == 2
    assert words in refused.stderr


def test_shrinking_leaves_only_the_faults_that_are_needed() -> None:
    """Two of twenty faults together cause the violation. A different failure does not count."""
    needed = {3, 17}
    runs = 0

    def attempt(recipe: RunSpec) -> SeedOutcome:
        nonlocal runs
        runs += 1
        kept = set(recipe.faults or ())
        if 5 not in kept and len(kept) == 7:
            return outcome(recipe, "TimeoutError: something else")
        return outcome(recipe, "Violation: lost" if needed <= kept else "")

    failed = outcome(RunSpec("core", 1, 3), "Violation: lost and gone")
    smallest = shrink(failed, 20, attempt)
    assert smallest.recipe.faults == (3, 17)
    assert smallest.recipe.command_line.endswith("--seed 1 --nodes 3 --strikes 3,17")
    assert runs < 100


def test_a_sweep_runs_workloads_mixed_alone_and_in_small_subsets() -> None:
    """CI sweeps these seeds."""
    chosen = {recipe.workloads for recipe in _recipes(("node",), range(41), [3], None)}
    assert {None, *((name,) for name in WORKLOADS)} <= chosen
    assert {len(subset) for subset in chosen if subset} == {1, 2, 3}
