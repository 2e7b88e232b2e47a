"""Bugs planted into the validation of transactions, and into their uncommitted writes."""

from cluster.core.machine import read_sets
from cluster.core.node.timers import LeaderTimers
from cluster.core.server.write_delays import WriteDelays
from cluster.features.handlers import calls, timers
from hooks.execution.transactions import conditional_writes
from hooks.execution.transactions.conflicts import Transactions
from hooks.execution.transactions.uncommitted import Uncommitted
from hooks.execution.work.handler_work import HandlerWork
from hooks.execution.work.progress import HandlerProgress
from pubsub.consumer_groups.checkpoint import _apply_effects
from pubsub.consumer_groups.checkpoint_arguments import PartitionProgress
from pubsub.consumer_groups.conflicts import Conflicts
from pubsub.group_state import conflict_queues, reservations
from tests.simulation.mutants.mutant import Mutant, edit
from tests.simulation.mutants.webhook_mutants import QUIET
from tremula.runtime.api import store
from tremula.runtime.api.stored_values import StoredValues
from tremula.runtime.calls.attempt import _without_writes

PROGRAMS = {**QUIET, "workloads": ("programs",)}

PROGRAM_MUTANTS = [
    Mutant(edit(name, function, old, new), by, pinned=PROGRAMS)
    for name, function, old, new, by in (
        ("only_the_first_read_is_validated", read_sets.check,
         "in distinct:", "in [*distinct][:1]:", "no serial order"),
        ("a_supplied_value_is_not_validated", store.reads_of,
         "store._reads.items()", "store._reads.items() if key not in store._known",
         "no serial order"),
        ("a_missing_key_is_not_validated", read_sets._holds,
         "return bool(", "return expected is None or bool(", "no serial order"),
        ("a_transaction_misses_its_own_increment", store.Store._after_writes,
         "value = incremented(value, written[1])", "pass", "no serial order"),
        ("a_conflict_does_not_cut_its_chain", Conflicts.undo,
         "chain[index:]", "chain[index : index + 1]", "out of order|goes back|is not finished"),
        ("a_conflict_does_not_lower_the_floor", PartitionProgress.without,
         "min(self.floor, min(revisions) - 1)", "self.floor", "no effect of"),
        ("a_chain_ends_at_a_blind_write", Uncommitted.add,
         "chain.tentative or ", "", "out of order"),
        ("a_stale_attempt_counts", Transactions._repeat,
         "key.invalidate_running()", "pass", "out of order|is not finished|no effect of"),
        ("the_node_keeps_its_floor_after_a_conflict", HandlerProgress.on_conflicts,
         "min(floor, lowest.get(p, floor + 1) - 1)", "floor", "goes back"),
        ("a_lost_race_is_a_dead_letter", conditional_writes.can_never_hold,
         "changed <= since", "True", "needless dead letter"),
        ("effects_have_no_source", _apply_effects,
         "source=apply.source", "source=None", "has the source"),
        ("writers_never_wait", WriteDelays.must_wait,
         "return self._left_s(write) > 0", "return False", "starves"),
        ("each_function_has_its_own_order", HandlerWork.accept,
         ".order_key", ".order_key + delivery.topic", "group: . out of order"),
        ("effects_wait_for_a_timer", HandlerProgress._is_awaited,
         "_is_costly(item) or ", "", "effects wait for a timer"),
        ("an_expired_call_commits", calls.finish,
         "is None:\n        return calls.OBSOLETE", "is None:\n        return None",
         "which raised CallExpired"),
        ("a_refusal_is_not_validated", _without_writes,
         "each.name == CHECK", "False", "the reads of the declined call"),
        ("a_refusal_keeps_its_writes", _without_writes,
         "each.name == CHECK", "each is not refusal", "not committed exactly once"),
        ("a_replaced_timer_commits", timers.finish,
         "return OBSOLETE", "return None", "obsolete timer"),
        ("a_timer_fires_at_half_its_delay", timers.set_timer,
         "options, delay_ms)", "options, delay_ms // 2)", "ms early"),
        ("the_leader_fires_timers_late", LeaderTimers._due,
         "next_ms > now_ms", "next_ms + 600 > now_ms", "timers are late"),
        ("a_cancelled_timer_fires", timers.cancel,
         "_delete(apply, key, name)", "True", "obsolete timer"),
        ("an_idempotent_call_runs_twice", calls._end,
         "(calls.RETURNED, calls.DECLINED)", "(calls.DECLINED,)", "has run more than once"),
        ("a_range_may_get_new_keys", read_sets._RangeCheck.holds,
         "return False", "return True", "no serial order"),
        ("unknown_fields_are_dropped", StoredValues.to_put,
         "if keep_unknown is False:", "if True:", "no serial order"),
        ("a_reservation_never_fails", reservations.reserve,
         "if has_failed:", "if False:", "cannot commit, and holds"),
    )
]  # fmt: skip
PROGRAM_MUTANTS.append(
    Mutant(
        edit("a_turn_is_not_passed_on", conflict_queues._start_next, "in rows:", "in ():"),
        "ContendedJobs",
        pinned={**QUIET, "workloads": ("contended_jobs",)},
    )
)
