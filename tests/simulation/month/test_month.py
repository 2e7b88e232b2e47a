"""Over a month of deploys and commands, all work ends, waits for something, or is reported."""

import os

import pytest

from cluster.features.handlers import ownership
from cluster.features.stuck import handlers, jobs
from hooks.execution.membership import roster
from hooks.execution.scheduling import retry
from hooks.replicated import switches
from pubsub import needs
from pubsub.group_state import failed_changes, job_renames, run_inputs
from pubsub.jobs import submitting
from tests.simulation.month import model
from tests.simulation.month.incidents import INCIDENTS, Incidents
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
        ("a_failed_event_frees_its_key", retry.may_block,
         "event.key is not None", "event.key is None", "outage", "has needed an operator"),
        ("a_redrive_passes_a_later_event", failed_changes.record,
         "SET is_superseded = 1", "SET is_superseded = 0", "redrive", "out of order"),
        ("an_id_hides_another_input", run_inputs.differs,
         "digest is not None and", "False and", "same_customer", "has not run"),
        ("a_unique_key_spans_functions", submitting._own_name,
         "return name if", "return None if", "share_unique_key", "has not run"),
        ("two_modules_share_a_name", roster.is_rival,
         "is_function and", "False and", "add_namesake", "are lost"),
        ("a_namesake_takes_over", ownership._may_roll_back,
         "not is_other", "True", "add_namesake", "are lost"),
        ("the_cap_removes_needed_events", needs._Reader.needs,
         "revision <= self.floor", "True", "reach_cap", "are lost"),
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


@pytest.mark.slow
def test_accepted_work_is_done_in_order_or_waits_visibly() -> None:
    """Each incident happens once, on the same day."""
    model.run(0, INCIDENTS, days=0, kind=Incidents)


@pytest.mark.full
@pytest.mark.parametrize("seed", SEEDS)
def test_a_month_with_incidents(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """They are mixed with the shop's deploys and commands."""
    monkeypatch.setenv("TREMULA_KEEP_RUNS", "5d")
    model.run(seed, (*model.OPERATIONS, *INCIDENTS), days=model.DAYS - 1, kind=Incidents)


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
            model.run(seed, mutant.pinned["operations"], days=7, kind=Incidents)

    mutant.plant(monkeypatch)
    with pytest.raises(AssertionError, match=mutant.by):
        search()
