"""Bugs planted into workflows. Each breaks one guarantee."""

from cluster.features.workflows import (
    background,
    details,
    hook_calls,
    journal,
    lifecycle,
    matching,
    waits,
)
from tests.simulation.mutants.mutant import Mutant, edit
from tremula.workflows.cancellation import Cancellation
from tremula.workflows.cleanups import Cleanups
from tremula.workflows.interruptions import Interruptions
from tremula.workflows.journal import Journal
from tremula.workflows.task_scheduler import TaskScheduler

QUIET = {"workloads": ("workflows",), "faults": {}, "membership_rate": 0.0, "safety_s": 4.0}
STUCK = "Workflows are done"
SHIPPED = r"is completed instead of dead|ship\d+ has (started|committed)"

WORKFLOW_MUTANTS = [
    Mutant(
        edit("a_recorded_step_runs_again", Journal._store_page,
             'in page["entries"]:', 'in [e for e in page["entries"] if not e["result"]]:'),
        "ran again", pinned=QUIET,
    ),
    Mutant(
        edit("a_wake_up_is_lost", matching.match_events, "if matches:", "if False:"),
        STUCK, pinned=QUIET,
    ),
    Mutant(
        edit("a_join_fires_for_each_child", lifecycle._count_child,
             "state = 'waiting' AND completed + failed = total", "state != 'cancelled'"),
        "the run is dead|returned .* after", pinned=QUIET,
    ),
    Mutant(
        edit("a_join_never_fires", lifecycle._count_child, "= total", "> total"),
        STUCK, pinned=QUIET,
    ),
    Mutant(
        edit("a_child_is_orphaned", background._cancel_child, "cancel_one(apply, *found)", "pass"),
        STUCK, pinned=QUIET,
    ),
    Mutant(
        edit("a_stale_step_is_accepted", journal.leased_run,
             "\n    return None", "\n    return table.find_run(apply.connection, run_id)"),
        "a stale worker", pinned=QUIET,
    ),
    Mutant(
        edit("a_signal_is_received_twice", waits._take, "AND number = ?", "AND number = ? AND 0"),
        "received message", pinned=QUIET,
    ),
    Mutant(
        edit("an_interruption_is_not_recorded", Interruptions.add, "self.pending.append", "id"),
        "ran again", pinned=QUIET,
    ),
    Mutant(
        edit("outcomes_are_replayed_in_another_order", TaskScheduler.wait_for_turn,
             "if self._replay.has_branches:", "if False:"),
        "but a replay saw", pinned=QUIET,
    ),
    Mutant(
        edit("a_cancellation_misses_a_branch", Cancellation.start_or_cancel,
             "call.is_cancellable = not (", "call.is_cancellable = not (call.is_in_branch or "),
        f"after the cancellation|{STUCK}", pinned=QUIET,
    ),
    Mutant(
        edit("a_waiting_child_frees_its_slot", lifecycle.Runs.keeps_slot,
             "if parent is None:", "if True:"),
        "concurrent children", pinned=QUIET,
    ),
    Mutant(
        edit("a_withdrawn_call_commits", journal.stop_waiting,
             "call_table.expire_now(apply.connection, call.id)", "pass"),
        "but the log has", pinned=QUIET,
    ),
    Mutant(
        edit("a_cancellation_hides_a_committed_call", TaskScheduler.wait_for_withdrawal,
             "return has_ended", "return False"),
        "but the log has|but a replay saw", pinned=QUIET,
    ),
    Mutant(
        edit("the_outcome_of_a_call_is_lost", hook_calls.record_outcome,
             "if row is None or", "if row is None or status == calls.DECLINED or"),
        STUCK, pinned=QUIET,
    ),
    Mutant(
        edit("a_cleanup_is_not_marked", Cleanups.needs_mark, "return call in", "return 0 and"),
        SHIPPED, pinned=QUIET,
    ),
    Mutant(
        edit("a_replay_passes_a_cleanup", Cleanups.admit, "if skipped and", "if False and"),
        SHIPPED, pinned=QUIET,
    ),
    Mutant(
        edit("a_sibling_swallows_an_exception", Cleanups._follows,
             "if origin is handler.task:", "if True:"),
        SHIPPED, pinned=QUIET,
    ),
    Mutant(
        edit("a_fallback_stops_its_run", details.store, "if call.swallowed:", "if False:"),
        "is dead instead of completed", pinned=QUIET,
    ),
]  # fmt: skip
