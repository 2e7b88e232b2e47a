"""Over a month of deploys and commands, all work ends, waits for something, or is reported."""

import os

import pytest

from cluster.features.stuck import handlers, jobs
from hooks.replicated import switches
from pubsub.group_state import job_renames
from pubsub.jobs import submitting
from tests.simulation.month import model
from tests.simulation.mutants.mutant import Mutant, edit

SEEDS = range(*map(int, os.environ.get("TREMULA_MONTH_SEEDS", "0:1").split(":")))
SEEDS_MAX = 10  # to catch a planted bug
MUTANTS = [
    Mutant(edit(name, function, old, new), by, pinned={"operations": [operation]})
    for name, function, old, new, operation, by in (
        ("a_run_without_a_function_is_silent", jobs.StuckJobs._is_unwanted,
         "is_run and self._registered", "False", "rename_undeclared", "stuck, but not reported"),
        ("a_waiting_call_is_reported", handlers._missed,
         "if all(position", "if True or all(position", "disable_hook", "Cancel each"),
        ("a_forgotten_hook_keeps_its_calls", switches.forget,
         "call_table.expire_all(", "print(", "remove", "has not failed with CallExpired"),
        ("a_successor_loses_inherited_calls", switches.forget,
         "heirs.heirs_of(connection, group) or", "", "rename_hook_and_forget", "not reported"),
        ("an_id_is_free_after_a_rename", submitting._submit_renamed,
         "key and job_renames.translate_key(key, addresses, address.name)", "None",
         "roll_back", "has started twice"),
        ("a_rollback_leaves_runs_behind", job_renames.successor,
         "(_NEXT, _FORMER)", "(_NEXT,)", "roll_back", "is reported"),
    )
]  # fmt: skip


@pytest.fixture(autouse=True)
def on_trio(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TREMULA_LOOP", "trio")


@pytest.mark.slow
@pytest.mark.costly
@pytest.mark.parametrize("seed", SEEDS)
def test_nothing_waits_unseen(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """The seed chooses the order of the operations, their functions and their remedies."""
    monkeypatch.setenv("TREMULA_KEEP_RUNS", "5d")  # so that the runs settle within half a month
    model.run(seed)


@pytest.mark.parametrize("mutant", MUTANTS, ids=str)
def test_a_planted_bug_fits_the_code(mutant: Mutant, monkeypatch: pytest.MonkeyPatch) -> None:
    """Planting fails if the line that it replaces has changed."""
    mutant.plant(monkeypatch)


@pytest.mark.full
@pytest.mark.parametrize("mutant", MUTANTS, ids=str)
def test_a_planted_bug_is_caught(mutant: Mutant, monkeypatch: pytest.MonkeyPatch) -> None:
    """The intended check is the first to fail."""

    def search() -> None:
        for seed in range(SEEDS_MAX):
            model.run(seed, mutant.pinned["operations"], days=7)

    mutant.plant(monkeypatch)
    with pytest.raises(AssertionError, match=mutant.by):
        search()
