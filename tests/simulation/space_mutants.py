"""Bugs planted into quotas and defragmentation."""

from __future__ import annotations

from cluster import growth
from cluster.access import quotas
from cluster.machine import publishing
from cluster.machine.entry import Entry
from cluster.space import defrag
from tests.simulation.mutant import Mutant, edit

QUOTAS = {"workloads": ("quotas",)}
DEFRAGS = {"workloads": ("defrags",)}
MISCHARGED = "are charged|beyond the quota|although it fits"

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
            publishing.publish_each, "(apply.quotas and apply.is_metered) or ", "",
        ),
        MISCHARGED, pinned=QUOTAS,
    ),
    Mutant(
        edit("a_duplicate_is_charged", quotas._run_and_charge, " or not has_written", ""),
        MISCHARGED, pinned=QUOTAS,
    ),
    Mutant(
        edit(
            "a_restart_forgets_quotas",
            Entry.__init__, "quota_table.principals(connection)", "frozenset()",
        ),
        "differ", pinned={**QUOTAS, "faults": {"crash": 1.0}},
    ),
    Mutant(
        edit(
            "a_copy_is_not_committed", defrag._Follower.finish, "self._copy.commit()",
            "self._copy._roll_back()",
        ),
        "entry .* after", pinned=DEFRAGS,
    ),
]  # fmt: skip
