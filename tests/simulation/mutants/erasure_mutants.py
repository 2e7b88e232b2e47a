"""Planted bugs in erasure."""

from cluster.core.raft.sqlite_log import SqliteLog
from cluster.features.erasure import journals, operations
from cluster.features.erasure.purge import Purger
from cluster.features.erasure.scan import Slice
from pubsub.apply import Apply
from tests.simulation.mutants.lease_mutants import CALM
from tests.simulation.mutants.mutant import Mutant, edit

ERASURES = {**CALM, "workloads": ("erasures",), "safety_s": 1.0}

ERASURE_MUTANTS = [
    Mutant(
        edit("the_raft_log_keeps_its_free_pages", SqliteLog.scrub, "; VACUUM", ""),
        "raft.db of . still has the erased", pinned=ERASURES,
    ),
    Mutant(
        edit("the_state_is_not_rewritten", Purger._purge, "await self.rewrite_state()", "pass"),
        "state.db.* still has the erased", pinned=ERASURES,
    ),
    Mutant(
        edit("sessions_remember_erased_values", Slice._erased_result, "FORGOTTEN", "result"),
        "state.db of . still has the erased", pinned=ERASURES,
    ),
    Mutant(
        edit("the_tail_keeps_erased_events", Apply.forget_cached,
             "trimmed_to, revision", "trimmed_to, 0"),
        "still serves the erased|differs from", pinned=ERASURES,
    ),
    Mutant(
        edit("the_current_value_is_erased", operations._target_key, "current - 1", "current"),
        "was erased without a request", pinned=ERASURES,
    ),
    Mutant(
        edit("a_journal_keeps_its_errors", journals.erase_entry, "ERASED_TEXT", "each[2]"),
        "state.db of . still has the erased", pinned=ERASURES,
    ),
]  # fmt: skip
