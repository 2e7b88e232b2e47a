"""Bugs planted into the shaping and the failure policies of handlers."""

import pytest

from cluster.features.handlers import key_rounds
from cluster.features.handlers.worker_session import WorkerSession
from hooks.control import waiting
from hooks.execution.events.partition import Item, PartitionWork
from hooks.execution.membership import roster
from hooks.execution.membership.lanes import Lanes
from hooks.execution.running.predecessors import Predecessors
from hooks.execution.scheduling import batches, coalescing, retry
from hooks.execution.scheduling.rates import KeyRate, SharedRate
from hooks.execution.scheduling.scheduler import Scheduler
from hooks.execution.work.handler_work import HandlerWork
from hooks.handlers.inprocess import InlineRunner
from hooks.replicated import key_passes
from hooks.replicated.key_feeds import Feed
from tests.simulation.mutants.mutant import Mutant, edit
from tests.simulation.mutants.webhook_mutants import QUIET
from tremula.client.api.hook_worker.attachment import HookAttachment
from tremula.client.api.hook_worker.calls import HookCalls
from tremula.client.api.hook_worker.session import HookSession
from tremula.jobs.backoff import Backoff
from tremula.runtime.api.delivery import Delivery

POLICIES = {**QUIET, "workloads": ("policies",)}


def the_newest_event_is_coalesced(patch: pytest.MonkeyPatch) -> None:
    """Debouncing handles the oldest pending event of a key, instead of the newest."""

    def keep_the_first(self: PartitionWork, item: Item, delivery: Delivery) -> Item:
        newer = Item(delivery, item.queue)
        newer.finish()
        self.open[newer.revision] = newer
        return newer

    patch.setattr(PartitionWork, "supersede", keep_the_first)


POLICY_MUTANTS = [Mutant(the_newest_event_is_coalesced, "never handled", pinned=POLICIES)]
POLICY_MUTANTS += [
    Mutant(edit(name, function, old, new), by, pinned=POLICIES)
    for name, function, old, new, by in (
        ("debounce_is_halved", coalescing.debounced_until_ms,
         "+ definition.debounce_ms,", "+ definition.debounce_ms // 2,", "debounced: .* not wait"),
        ("the_throttle_is_halved", coalescing.Throttle.until_ms,
         "+ throttle_ms", "+ throttle_ms // 2", "ignores the throttle"),
        ("a_key_has_no_rate", KeyRate.due_ms, "excess > 0", "False", "the rate of its key"),
        ("a_batch_does_not_wait", batches.due_ms, " + wait_ms", "", "batched: .* did not wait"),
        ("a_batch_has_one_more", Scheduler._gather,
         "may_start, shaped.batch_max", "may_start, shaped.batch_max + 1", "not a valid batch"),
        ("concurrency_admits_one_more", HandlerWork.take,
         "self.running <", "self.running <=", "exceeds concurrency"),
        ("an_event_gets_one_retry_more", retry.policy_of,
         "1 + definition", "2 + definition", "follows the last attempt"),
        ("retries_do_not_back_off", Backoff.planned_ms,
         "<< doublings", ">> doublings", "ignores the backoff"),
        ("skip_keeps_a_dead_letter", retry.record_failure,
         "definition.on_failure is OnFailure.SKIP", "False", "skipping gave up wrongly"),
        ("block_gives_up", retry.may_block,
         "not definition.may_block", "not definition.holds_keys", "blocking gave up wrongly"),
        ("after_does_not_wait", Predecessors.is_blocked,
         "delivery is None or", "True or", "did not wait for strict"),
        ("a_selector_is_ignored", roster.is_in_scope,
         "definition.scope is Scope.SELECTOR", "False", "ignores the selector"),
        ("each_node_has_the_whole_rate", SharedRate.set_owned,
         "self._owned = partitions", "self._owned = partitions = 2", "the rate of the cluster"),
        ("debounce_has_no_maximum", coalescing.debounced_until_ms,
         "definition.debounce_ms_max or ", "", "debounced: .* late"),
        ("the_backoff_is_doubled", Backoff.planned_ms, "attempt - 1", "attempt", "is .* late"),
        ("handlers_start_in_order_of_name", Lanes.in_order,
         "lane.definition.priority", "0", "casual started before urgent"),
        ("wait_handled_does_not_wait", waiting._wait,
         " and not pending", "", "wait_handled returned"),
        ("a_skipped_event_counts_as_handled", waiting._wait,
         "may_be_skipped(handler.definition)", "False", "but the event is skipped"),
    )
]  # fmt: skip
WORKERS = {
    **QUIET, "workloads": ("hook_workers",), "safety_s": 12.0, "write_share": 0.9, "keys": 5,
    "member_ttl_ms": 2_000,
}  # fmt: skip
POLICY_MUTANTS += [
    Mutant(edit(name, function, old, new), by, pinned=WORKERS)
    for name, function, old, new, by in (
        ("a_lost_worker_is_not_awaited", WorkerSession._fence,
         "self._granted_ms, self._survivors_until_ms", "0, 0", "in_workers: .* overlapped"),
        ("a_worker_overrates_its_lease", HookSession.take_events,
         "lease_ms / 1000", "lease_ms", "in_workers: .* overlapped"),
        ("a_session_ends_before_its_attempts", HookSession.run,
         "await self._calls.stop_all()", "pass", "in_workers: .* overlapped"),
        ("a_new_owner_does_not_wait", PartitionWork.is_held,
         "not item.is_kept", "False", "in_workers: .* overlapped"),
        ("a_worker_forgets_its_survivors", HookCalls.pass_to,
         "in self.running:", "in ():", "in_workers: .* overlapped"),
        ("a_worker_does_not_reconnect", HookAttachment.keep_attached,
         "self._gives_up()", "True", "has exited by itself"),
    )
]  # fmt: skip
POLICY_MUTANTS += [
    Mutant(plant, by, pinned={**QUIET, "workloads": ("series",)})
    for by, plant in (
        (
            "quick: .* overtakes",
            edit(
                "a_series_passes_a_failure",
                InlineRunner._execute_series,
                "if is_stopped or is_late or not isinstance(outcome, Succeeded):",
                "outcome = outcome if isinstance(outcome, Succeeded) else Succeeded()\n"
                "            if is_stopped or is_late:",
            ),
        ),
        (
            "cannot go from",
            edit("a_cut_series_frees_a_busy_key", Scheduler.update, "if key.running:", "if False:"),
        ),
    )
]

SMALL_ROUNDS = {"cluster.features.handlers.key_rounds:KEY_ROUND_KEYS_MAX": 2}
MIRRORS = {**QUIET, "workloads": ("mirrors",), "limits": SMALL_ROUNDS}
POLICY_MUTANTS += [
    Mutant(edit(name, function, old, new), by, pinned=MIRRORS)
    for name, function, old, new, by in (
        ("a_pass_resumes_after_its_next_key", key_rounds._Round._list_keys,
         "next_key = key", "next_key = key + ' '", "on_keys: the copy differs"),
        ("an_unlisted_key_has_an_old_value", Feed.is_new_to_hook,
         "return is_ahead and", "return False and", "on_keys: .* had None"),
        ("a_resync_misses_its_first_keys", Feed.with_new_pass,
         "next_key=self.prefix", "next_key=self.prefix + '1' * self.pass_number",
         "on_keys: (the copy differs|.* had None)"),
        ("a_resync_skips_its_reset", key_passes.restart,
         "feed.with_new_pass(apply.revision)",
         "feed.with_new_pass(apply.revision)._replace(has_reset=not feed.pass_number)",
         "on_keys: no reset"),
        ("a_change_passes_its_failed_predecessor", retry.drop_later_changes,
         "partition.discard(later)", "pass", "on_keys: .* had"),
    )
]  # fmt: skip
