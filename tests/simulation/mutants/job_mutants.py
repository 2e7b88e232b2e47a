"""Bugs planted into jobs, competing groups and schedule files. Each breaks one guarantee."""

from typing import Any

import pytest

import cluster.core.storage.storage
from cluster.features.jobs import waiting
from hooks.execution.membership import roster
from hooks.execution.membership.checkpoints import Checkpoints
from hooks.jobs.attempts import JobAttempts
from hooks.jobs.executor import NodeExecutor
from hooks.jobs.workers import Workers
from hooks.schedules import file_state
from pubsub.apply import Apply
from pubsub.consumer_groups import competing, competing_leases, competing_settle
from pubsub.group_state import deadlines, fairness, holds, job_retention, rates
from pubsub.group_state.claims import Claim
from pubsub.group_state.competing_tables import CompetingGroup
from pubsub.group_state.queue import Queue
from pubsub.jobs import changes, moving, removing, submitting
from tests.simulation.mutants.mutant import Mutant, edit
from tests.simulation.mutants.node_mutants import any_token_settles
from tests.simulation.mutants.webhook_mutants import QUIET
from tremula import TrioJob, TrioJobHandle
from tremula.client.api.jobs.work.worker import Work
from tremula.jobs import unique_keys
from tremula.jobs.backoff import Backoff

JOBS = {"workloads": ("jobs",)}
LATE_WORKERS = {**JOBS, "faults": {"freeze": 1.0, "isolate": 1.0}, "fault_rate": 2.0}
EVENT_JOBS = {"workloads": ("event_jobs",)}
QUEUES = {"workloads": ("queues",)}
HANDLERS = {"workloads": ("job_handlers",)}
CUT_OFF = {**HANDLERS, "faults": {"absence": 1.0}, "fault_rate": 1.0}
RELOADS = {"workloads": ("job_handlers", "schedule_files"), "faults": {}, "membership_rate": 0.0}
REDELIVERIES = {"workloads": ("redeliveries",)}
CUT = {**JOBS, "compact_entries": 20}
FILES = {"workloads": ("schedule_files",), "membership_rate": 0.0}


def any_worker_ends_a_job(patch: pytest.MonkeyPatch) -> None:
    """Neither the token nor the deadline of a lease is checked."""
    any_token_settles(patch)


def a_unique_key_is_never_free(patch: pytest.MonkeyPatch) -> None:
    """A finished job still counts as a duplicate."""
    known = submitting._find_duplicate

    def remember(
        apply: Apply, group_id: int, key: str | None, unique_ms: int | None, *name: Any
    ) -> Any:
        return known(apply, group_id, key, 1 << 40, *name)

    patch.setattr(submitting, "_find_duplicate", remember)


def a_handler_ignores_its_concurrency(patch: pytest.MonkeyPatch) -> None:
    """The node neither registers the limit nor enforces it."""
    patch.setattr("hooks.jobs.executor.PREFETCHED_FROM", 0)
    edit("unlimited", JobAttempts.run, "free[handler.name]", "trio.Lock()")(patch)


def a_key_is_never_free(patch: pytest.MonkeyPatch) -> None:
    """The end of a job does not release the next job with its key."""
    patch.setattr(holds, "release_keys", lambda apply, group_id, order_key, limit_key: False)


def a_snapshot_forgets_leases(patch: pytest.MonkeyPatch) -> None:
    """A node that installs a snapshot loses all leases."""
    adopt = cluster.core.storage.storage.Storage._install_snapshot

    def forgetful(self: cluster.core.storage.storage.Storage) -> None:
        adopt(self)
        self.machine.connection.execute("DELETE FROM competing_leases")

    patch.setattr(cluster.core.storage.storage.Storage, "_install_snapshot", forgetful)


def jobs_leave_the_cursor_behind(patch: pytest.MonkeyPatch) -> None:
    """An event's job is submitted in one entry, and its completion is recorded in a later one."""
    submit = Checkpoints._submit

    async def in_two_steps(self: Checkpoints, arguments: Any) -> Any:
        group, member, rows, units = arguments
        for _, _, operations, *_ in units:
            for name, given in operations:
                await self._port.submit(name, given)
        return await submit(self, [group, member, rows, []])

    patch.setattr(Checkpoints, "_submit", in_two_steps)


def every_file_counts(patch: pytest.MonkeyPatch) -> None:
    """A node that loads an old file reverts the schedule."""
    patch.setattr(file_state, "_should_activate", lambda *declared: True)


def the_first_file_without_it_ends_a_schedule(patch: pytest.MonkeyPatch) -> None:
    """A schedule is removed although the files of other nodes still define it."""
    forget = file_state._forget

    def forget_all(apply: Apply, node: str, name: str, declared: Any) -> str:
        return forget(apply, node, name, {node: b""} if node in declared else {})

    patch.setattr(file_state, "_forget", forget_all)


JOB_MUTANTS = [
    Mutant(any_worker_ends_a_job, "with a stale token|refused settlements", pinned=LATE_WORKERS),
    Mutant(a_unique_key_is_never_free, "a submission with unique key", pinned=QUEUES),
    Mutant(a_key_is_never_free, "could start|started before|not woken", pinned=QUEUES),
    Mutant(a_snapshot_forgets_leases, "are leased|the state", pinned=CUT),
    Mutant(jobs_leave_the_cursor_behind, "not exactly one job", pinned=EVENT_JOBS),
    Mutant(every_file_counts, "and active is|an old file counts", pinned=FILES),
    Mutant(the_first_file_without_it_ends_a_schedule, "and active is None", pinned=FILES),
    Mutant(
        edit("a_concurrency_key_admits_one_more", Claim._blocking_key,
             ">= limit_jobs", "> limit_jobs"),
        "of its concurrency key are running", pinned=QUEUES,
    ),
    Mutant(
        edit("a_failed_job_loses_its_place", Claim._blocking_key,
             "AND leads = 1", "AND state = 3"),
        "of its key has started", pinned=QUEUES,
    ),
    Mutant(
        edit("running_jobs_are_not_counted", Queue.claim,
             " - self.in_flight", ""),
        "beyond its concurrency", pinned=QUEUES,
    ),
    Mutant(
        edit("the_rate_is_not_spent", Queue.claim,
             "self._charge_rate(count)", "pass"),
        "beyond its rate", pinned=QUEUES,
    ),
    Mutant(
        edit("a_paused_queue_delivers", competing.fetch,
             "if row.paused or", "if"),
        "beyond its pause", pinned=QUEUES,
    ),
    Mutant(
        edit("priorities_are_reversed", Claim._claim_interleaved,
             "not until_lowest", "True"),
        "by priority", pinned=QUEUES,
    ),
    Mutant(
        edit("low_priorities_starve", Claim._claim_interleaved,
             "not until_lowest", "False"),
        "every tenth job", pinned=QUEUES,
    ),
    Mutant(
        edit("a_tenant_keeps_its_turn", fairness._take_turn,
             "turn + 1", "turn"),
        "tenants take turns|in order of submission", pinned=QUEUES,
    ),
    Mutant(
        edit("delayed_jobs_start_early", changes.process_due,
             "apply.steady_ms)", "apply.steady_ms) + 50"),
        "job states after job.due", pinned=QUEUES,
    ),
    Mutant(
        edit("the_timer_waits_for_the_last_job", changes.next_due,
             "min(due_ms)", "max(due_ms)"),
        "the timer of job.due", pinned=QUEUES,
    ),
    Mutant(
        edit("a_running_job_is_replaced", submitting._resolve_duplicate,
             "known.state not in (SCHEDULED, READY, HELD)", "known.ended_ms"),
        "a submission with|job states|run, and|ended early", pinned=QUEUES,
    ),
    Mutant(
        edit("a_unique_window_ends_with_keep", job_retention.window_end_ms,
             "unique_ms is None", "True"),
        "forgotten_ms", pinned=QUEUES,
    ),
    Mutant(
        edit("a_job_gets_one_attempt_more", Queue.record_failure,
             "is_last(job.attempt)", "is_last(job.attempt - 1)"),
        "expected .*'dead'", pinned=QUEUES,
    ),
    Mutant(
        edit("backoff_starts_at_its_second_pause", Backoff.planned_ms,
             "min(attempt,", "min(attempt + 1,"),
        "due_ms", pinned=QUEUES,
    ),
    Mutant(
        edit("an_expired_job_starts", Claim._claim_some,
             'check == "expired"', "False"),
        "it has expired", pinned=QUEUES,
    ),
    Mutant(
        edit("expiry_ignores_the_delay", deadlines.set_expiry,
             " + delay_ms", ""),
        "job states|could start|started before", pinned=QUEUES,
    ),
    Mutant(
        edit("a_deadline_spares_a_running_job", changes._cancel_overdue,
             "kind == deadlines.EXPIRY and ", ""),
        "the job events of job.due", pinned=QUEUES,
    ),
    Mutant(
        edit("backoff_doubles_too_early", Backoff.planned_ms,
             "attempt - 1", "attempt"),
        "due_ms", pinned=QUEUES,
    ),
    Mutant(
        edit("a_given_backoff_has_jitter", Backoff.delay_ms,
             "if self.is_default", "if True"),
        "due_ms", pinned=QUEUES,
    ),
    Mutant(
        edit("a_start_takes_no_token", rates.charge_or_hold,
             "take_token()", "wake()"),
        "its rate is used up", pinned=QUEUES,
    ),
    Mutant(
        edit("a_rate_admits_jobs_late", rates._Bucket.wake,
             "(1))", "(1) + 500)"),
        "the timer of job.due", pinned=QUEUES,
    ),
    Mutant(
        edit("debouncing_has_no_maximum", submitting._debounce,
             "if_exists, latest_ms", "if_exists, own_latest_ms"),
        "due_ms", pinned=QUEUES,
    ),
    Mutant(
        edit("max_age_ignores_the_pause", Queue._exceeds_max_age,
             "age_ms + delay_ms", "age_ms"),
        "expected .*'dead'", pinned=QUEUES,
    ),
    Mutant(
        edit("a_snooze_counts_as_an_attempt", Queue.postpone,
             "job.attempt - 1", "job.attempt"),
        "'attempt'", pinned=QUEUES,
    ),
    Mutant(
        edit("a_job_may_lose_one_worker_more", Queue.record_loss,
             "job.losses + 1 <", "job.losses <"),
        "expected .*'dead'", pinned=QUEUES,
    ),
    Mutant(
        edit("a_cancelled_job_is_tried_again", Queue.record_failure,
             "if job.is_cancelling:", "if False:"),
        "expected .*'cancelled'", pinned=QUEUES,
    ),
    Mutant(
        edit("a_retried_job_keeps_its_attempts", Queue.requeue,
             "attempt = 0, ", ""),
        "'attempt'", pinned=QUEUES,
    ),
    Mutant(
        edit("a_move_ignores_unique_keys", moving.move,
             "other is not None", "False"),
        "a move of unique jobs", pinned=QUEUES,
    ),
    Mutant(
        edit("refused_effects_complete_a_job", competing_settle._apply_verdicts,
             "isinstance(result, Rejection)", "False"),
        "refused settlements", pinned=QUEUES,
    ),
    Mutant(
        edit("a_late_answer_counts", competing_leases.active_lease_rows,
             "member, apply.elapsed_ms", "member, 0"),
        "refused settlements|without a lease", pinned=QUEUES,
    ),
    Mutant(
        edit("a_group_ignores_max_in_flight", competing._Fetch.__init__,
             " - group.in_flight", ""),
        "its limits allow", pinned=REDELIVERIES,
    ),
    Mutant(
        edit("a_redelivery_comes_early", competing._Fetch.redeliver,
             "elapsed_ms,", "elapsed_ms + 100,"),
        "done or must wait", pinned=REDELIVERIES,
    ),
    Mutant(
        edit("an_event_gets_one_delivery_more", CompetingGroup.record_failure,
             ">= settings", "> settings"),
        "the dead letters of", pinned=REDELIVERIES,
    ),
    Mutant(a_handler_ignores_its_concurrency, "jobs at a time", pinned=HANDLERS),
    Mutant(
        edit("a_reload_doubles_the_concurrency", Workers.__init__,
             "if predecessor else", "if False else"),
        "jobs at a time", pinned=RELOADS,
    ),
    Mutant(
        edit("a_handler_ignores_the_timeout_of_its_job", JobAttempts._execute,
             "job.timeout_ms is not None", "False"),
        "after its timeout|was settled with nack", pinned=HANDLERS,
    ),
    Mutant(
        edit("giving_up_only_fails_the_attempt", TrioJob._send_outcome,
             "outcome.final", "False"),
        "was settled with nack", pinned=HANDLERS,
    ),
    Mutant(
        edit("a_handler_is_not_cancelled", NodeExecutor._watch_state,
             "job.cancelling.set()", "pass"),
        "after it was cancelled", pinned=HANDLERS,
    ),
    Mutant(
        edit("a_node_that_is_cut_off_goes_on", NodeExecutor.stop,
             "scope.cancel()", "pass"),
        "after its lease", pinned=CUT_OFF,
    ),
    Mutant(
        edit("a_client_worker_ignores_the_timeout", Work._stop_reason,
             "now >= attempt.deadline", "False"),
        "after its timeout", pinned=HANDLERS,
    ),
    Mutant(
        edit("a_removed_queue_leaves_its_jobs", removing.remove,
             "tables.delete_queue(connection, found.id)", "pass"),
        "outlived its queue", pinned={**QUEUES, "faults": {}},
    ),
    Mutant(
        edit("any_node_runs_a_job", roster.placement_of, "runs_jobs = fits", "runs_jobs = True"),
        "the selector excludes it", pinned=HANDLERS,
    ),
    Mutant(
        edit("unique_ignores_the_payload", unique_keys.key_of_bytes, "(payload)", "()"),
        "unique keys do not follow", pinned={**JOBS, **QUIET},
    ),
    Mutant(
        edit("a_cancelled_job_has_a_result", TrioJobHandle.wait, "!= COMPLETED", "== 'dead'"),
        "the outcome of waiting", pinned={**JOBS, **QUIET, "think_s": 0.02},
    ),
    Mutant(
        edit("a_bug_fails_a_request", waiting.wait, "(POLL_S)", "(POLL_S / 0)"),
        "a bug failed the request job.wait", pinned={**JOBS, **QUIET},
    ),
]  # fmt: skip
