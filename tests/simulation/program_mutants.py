"""Bugs planted into the validation of transactions, and into their uncommitted writes."""

from __future__ import annotations

from cluster.core.machine import read_sets
from cluster.core.server.write_delays import WriteDelays
from hooks.execution import conditional_writes
from hooks.execution.progress import Progress
from hooks.execution.transactions import Transactions
from hooks.execution.uncommitted import Uncommitted
from pubsub.consumer_groups.checkpoint import _apply_effects, _Progress
from pubsub.consumer_groups.conflicts import Conflicts
from tests.simulation.mutant import Mutant, edit
from tests.simulation.webhook_mutants import QUIET
from tremula.runtime.api import store

PROGRAMS = {**QUIET, "workloads": ("programs",)}

PROGRAM_MUTANTS = [
    Mutant(edit(name, function, old, new), by, pinned=PROGRAMS)
    for name, function, old, new, by in (
        ("only_the_first_read_is_validated", read_sets.check,
         "map(tuple, reads)", "map(tuple, reads[:1])", "no serial order"),
        ("a_supplied_value_is_not_validated", store.reads_of,
         "store._reads.items()", "store._reads.items() if key not in store._known",
         "no serial order"),
        ("a_missing_key_is_not_validated", read_sets._holds,
         "return bool(", "return expected is None or bool(", "no serial order"),
        ("a_transaction_misses_its_own_increment", store.Store._after_writes,
         "value = incremented(value, written[1])", "pass", "no serial order"),
        ("a_conflict_does_not_cut_its_chain", Conflicts.cut,
         "chain[index:]", "chain[index : index + 1]", "out of order|goes back|is not finished"),
        ("a_conflict_does_not_lower_the_floor", _Progress.without,
         "min(self.floor, min(revisions) - 1)", "self.floor", "no effect of"),
        ("a_chain_ends_at_a_blind_write", Uncommitted.add,
         "chain.tentative or ", "", "out of order"),
        ("a_stale_attempt_counts", Transactions._repeat,
         "item.is_stale = True", "pass", "out of order|is not finished|no effect of"),
        ("the_node_keeps_its_floor_after_a_conflict", Progress.on_conflicts,
         "min(floor, lowest.get(p, floor + 1) - 1)", "floor", "goes back"),
        ("a_lost_race_is_a_dead_letter", conditional_writes.can_never_hold,
         "changed <= since", "True", "needless dead letter"),
        ("effects_have_no_source", _apply_effects,
         "source=apply.source", "source=None", "has the source"),
        ("writers_never_wait", WriteDelays.must_wait,
         "return self._left_s(write) > 0", "return False", "starves"),
    )
]  # fmt: skip
