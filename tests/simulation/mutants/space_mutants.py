"""Bugs planted into quotas and defragmentation."""

from typing import Any

import pytest

from cluster.core.machine import growth
from cluster.core.machine.access import quotas
from cluster.core.machine.apply_context import ApplyContext
from cluster.core.machine.machine import Machine
from cluster.features.space import defrag
from tests.simulation.mutants.mutant import Mutant, edit

QUOTAS = {"workloads": ("quotas",)}
DEFRAGS = {"workloads": ("defrags",)}
MISCHARGED = "are charged|beyond the quota|although it fits|were charged"


def a_restart_forgets_quotas(patch: pytest.MonkeyPatch) -> None:
    """A node knows only the quotas that were set since it opened its state."""
    initialize = ApplyContext.__init__

    def forgetful(self: ApplyContext, *arguments: Any) -> None:
        initialize(self, *arguments)
        self.quotas = frozenset()

    patch.setattr(ApplyContext, "__init__", forgetful)


SPACE_MUTANTS = [
    Mutant(
        edit(
            "small_writes_are_free",
            growth.added_bytes, " + QUOTA_OVERHEAD_BYTES * len(found)", "",
        ),
        MISCHARGED, pinned=QUOTAS,
    ),
    Mutant(
        edit(
            "a_series_is_not_charged",
            Machine._run_each, " or (apply.quotas and apply.is_metered)", "",
        ),
        f"{MISCHARGED}|caches and fast paths", pinned=QUOTAS,
    ),
    Mutant(
        edit("a_duplicate_is_charged", quotas._run_and_charge, " or not has_written", ""),
        MISCHARGED, pinned=QUOTAS,
    ),
    Mutant(
        a_restart_forgets_quotas,
        f"{MISCHARGED}|differ", pinned={**QUOTAS, "faults": {"crash": 1.0}, "fault_rate": 1.0},
    ),
    Mutant(
        edit(
            "a_copy_is_not_committed", defrag._Follower.finish, "self._copy.commit()",
            "self._copy._roll_back()",
        ),
        "entry .* after", pinned=DEFRAGS,
    ),
]  # fmt: skip
