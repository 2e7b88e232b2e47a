"""Under any schedule, a handover keeps each key's order, and the model notices if it does not."""

from typing import Any

import pytest

from hooks.execution.events.partition import PartitionWork
from hooks.execution.work import handover
from hooks.execution.work.progress import HandlerProgress
from pubsub.consumer_groups import handing_over
from pubsub.group_state import handovers
from simulation.violation import Violation
from tests.hooks.execution.handovers.model import Model
from tests.simulation.mutants.mutant import edit
from tests.tiers import seeds

BUGS = {
    "the_last_event_is_not_held": (
        PartitionWork.may_run_elsewhere,
        "<= each.revision",
        "< each.revision",
    ),
    "a_second_move_keeps_the_old_revision": (handovers.move, " revision = ?5,", ""),
    "a_second_move_keeps_the_old_keys": (handovers.move, ", keys = NULL", ""),
    "a_late_release_counts": (
        handing_over._narrow,
        "held.get((each.partition, each.token))",
        "{n: keys for (n, _), keys in held.items()}.get(each.partition)",
    ),
    "uncommitted_keys_are_released": (
        handover.held_keys,
        "open.values()",
        "open.values() if item.delivery",
    ),
    "a_former_owner_drops_its_snoozes": (handover.keep_started, "and free and", "and False and"),
    "completions_of_others_are_ignored": (
        handover.follow_others,
        "fromkeys(completed)",
        "fromkeys(())",
    ),
    "survivors_hold_no_keys": (handover.held_keys, "checksum_of, scheduler.survivors", "int, ()"),
    "every_hook_may_overlap": (handovers.end_overlapping, "d.overlap", "True"),
}


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(1_000, in_ci=12))
def test_each_event_commits_once_and_in_order(seed: int) -> None:
    """Attempts of a key overlap only if the hook allows it, and a suspicion resets nothing."""
    Model(seed).run()


@pytest.mark.slow
def test_a_count_survives_a_conflict_of_an_earlier_event() -> None:
    """In this schedule, the partition moves while the failed event is the second of its key."""
    Model(504).run()


def test_a_partition_is_not_released_beside_a_survivor(monkeypatch: pytest.MonkeyPatch) -> None:
    """Random schedules rarely change a worker's node just before a deploy of another policy."""
    Model(2).release_beside_survivors()
    plant = edit(
        "early_release", HandlerProgress.build, "not self.work.scheduler.survivors", "True"
    )
    plant(monkeypatch)
    with pytest.raises(AssertionError, match="attempts overlap"):
        Model(2).release_beside_survivors()


@pytest.mark.full
@pytest.mark.parametrize("name", BUGS)
def test_a_planted_bug_is_caught(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Within 50 seeds."""
    bug: Any = BUGS[name]
    edit(name, *bug)(monkeypatch)
    with pytest.raises((AssertionError, Violation)):
        all(Model(seed).run() is None for seed in range(50))
