"""Bugs planted into the comparison of stored rows."""

from cluster.core.storage.comparison import Comparisons
from simulation.node.workloads.maintenance.damage import LIMITS
from tests.simulation.mutants.mutant import Mutant, edit

DAMAGE = {"workloads": ("damage",), "limits": LIMITS, "membership_rate": 0.0, "safety_s": 3.0}
BUSY = {
    **DAMAGE, "workloads": (), "faults": {}, "think_s": 0.01,
    "limits": dict.fromkeys(LIMITS, 0.2),
}  # fmt: skip
"""Many comparisons begin while the nodes are at different indexes."""

DAMAGE_MUTANTS = [
    Mutant(
        edit("the_leader_compares_nothing", Comparisons.run, "self._core.ready_to_lead", "False"),
        "damage was not repaired", pinned=DAMAGE,
    ),
    Mutant(
        edit(
            "a_comparison_ignores_its_index",
            Comparisons._receive_order, "round_.order = order",
            'round_.order = order = {**order, "index": self._storage.machine.applied_index}',
        ),
        "a false alarm", pinned=BUSY,
    ),
]  # fmt: skip
