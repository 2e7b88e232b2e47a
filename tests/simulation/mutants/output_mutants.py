"""Bugs planted into the live output of jobs. Each breaks one guarantee."""

from cluster.features.output import operations
from cluster.features.workflows import details
from pubsub.group_state import job_outputs
from pubsub.group_state.queue import Queue
from tests.simulation.mutants.mutant import Mutant, edit
from tremula.jobs.updates import UpdateReader
from tremula.runtime.calls import output

QUIET = {"workloads": ("live_output",), "faults": {}, "membership_rate": 0.0, "safety_s": 3.0}
WRONG_TEXT = "has committed"
STUCK = "LiveOutput are done"

OUTPUT_MUTANTS = [
    Mutant(
        edit("a_failed_job_keeps_its_output", Queue._schedule,
             "job_outputs.on_released(self._apply, job.id)", "pass"),
        WRONG_TEXT, pinned=QUIET,
    ),
    Mutant(
        edit("a_conflict_keeps_the_output_of_a_step", operations._open_epoch,
             "job_outputs.close_epoch(apply, job_id, step)", "pass"),
        WRONG_TEXT, pinned=QUIET,
    ),
    Mutant(
        edit("a_step_commits_the_output_of_another_start", job_outputs.close_epoch,
             "row[1] != committed_start", "False"),
        WRONG_TEXT, pinned=QUIET,
    ),
    Mutant(
        edit("a_job_commits_before_its_flush", output.end_job,
             "isinstance(outcome, Succeeded)", "False"),
        WRONG_TEXT, pinned=QUIET,
    ),
    Mutant(
        edit("a_resent_batch_is_applied_again", operations.write,
             "if batch < epoch.batches:", "if False:"),
        WRONG_TEXT, pinned=QUIET,
    ),
    Mutant(
        edit("a_stale_worker_writes_output", operations.write,
             "    if not held:\n", "    held = held or [False]\n    if not held:\n"),
        "a stale worker", pinned=QUIET,
    ),
    Mutant(
        edit("a_gap_in_the_output_is_silent", UpdateReader.read,
             "event.offset == self._offset", "True"),
        WRONG_TEXT, pinned=QUIET,
    ),
    Mutant(
        edit("a_late_follower_misses_the_end", operations.follow,
             "row.status_revision < kept_from", "not row.status_revision"),
        STUCK, pinned=QUIET,
    ),
    Mutant(
        edit("a_follower_misses_a_status", details.set_status,
             "if run_id in apply.followed_jobs:", "if False:"),
        "ended with the status", pinned=QUIET,
    ),
]  # fmt: skip
