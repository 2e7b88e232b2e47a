"""What hooks on keys derive is exact or reported, and the model notices if a rule is broken."""

import os

import pytest

from cluster.features.handlers import key_rounds
from hooks.execution.work import folding
from hooks.replicated import key_passes
from hooks.replicated.key_feeds import Feed
from hooks.replicated.key_outcomes import KeyCheckpoint
from tests.simulation.derived import model
from tests.simulation.mutants.mutant import Mutant, edit
from tremula.runtime.api.change import read_flags

SEEDS = range(*map(int, os.environ.get("TREMULA_DERIVED_SEEDS", "0:2").split(":")))
SEEDS_MAX = 10  # to catch a planted bug
MUTANTS = [
    Mutant(edit(name, function, old, new), by, pinned={"operations": operations.split()})
    for name, function, old, new, operations, by in (
        ("an_obsolete_change_commits", KeyCheckpoint.admit,
         "self._has_obsolete and", "False and", "write_bad_value", "total0 is wrong"),
        ("a_resync_keeps_old_values", Feed.is_new_to_hook,
         "self.clean_revision == self.pass_revision", "False", "resync", "total0 is wrong"),
        ("a_reset_cannot_continue", KeyCheckpoint._complete_retry,
         "& CONTINUES", "& 0", "change_keys", "index0 is (wrong|stuck)"),
        ("a_new_filter_is_not_reported", key_passes._follow,
         "stored.filter != feed.filter", "False", "change_filter", "is wrong"),
        ("every_deploy_is_reported", key_passes._follow,
         "stored.filter != feed.filter", "True", "change_shape", "a false report"),
        ("unknown_counts_as_absent", read_flags,
         "change.is_old_unknown", "False", "capture", "total0 is wrong"),
        ("each_retry_is_an_event", key_rounds._Round._retry_without_event,
         "return is_current and", "return not key and", "trouble_key", "retries fill the log"),
        ("a_waiting_key_holds_the_pass", folding._is_due,
         "return True", "pass", "trouble_key", "hold other keys"),
    )
]  # fmt: skip


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
def test_results_are_exact_or_reported(seed: int) -> None:
    """The seed chooses the kinds of operation."""
    model.run(seed)


@pytest.mark.slow
@pytest.mark.parametrize(
    "operations", ["write_bad_value trouble_key trouble_reset cap", "restore trouble_reset capture"]
)
def test_failures_meet_resets_and_restores(operations: str) -> None:
    """A few random seeds would miss these combinations."""
    model.run(0, *operations.split())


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
            model.run(seed, *mutant.pinned["operations"])

    mutant.plant(monkeypatch)
    with pytest.raises(AssertionError, match=mutant.by):
        search()
