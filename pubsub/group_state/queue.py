"""A queue during one operation: dispatch jobs to workers and record their outcomes.

The state machine loads a `Queue` for each operation. A worker's fetch calls `claim`, and its
outcomes call `complete`, `record_failure`, `postpone` or `dead_letter`. `claims` decides which
jobs a worker gets.
"""

from collections.abc import Iterable, Sequence
from typing import Any, Final

from pubsub import chains
from pubsub.apply import Apply
from pubsub.group_state import (
    backoff,
    conflict_queues,
    contention,
    deadlines,
    debounce_order,
    event_jobs,
    failed_changes,
    fairness,
    group_tables,
    holds,
    job_definitions,
    job_outputs,
    rates,
)
from pubsub.group_state import job_tables as tables
from pubsub.group_state.claims import Claim
from pubsub.group_state.competing_tables import CompetingGroup, PendingEvent, PendingFields
from pubsub.group_state.conflict_queues import WHOLE_JOB, Member
from pubsub.group_state.effect_unit import TRACED_SINCE
from pubsub.group_state.group_tables import DeadLetter
from pubsub.group_state.job_errors import explain_loss, store_error
from pubsub.group_state.job_retention import Retention
from pubsub.group_state.job_tables import JobRow
from pubsub.group_state.worker_limits import WorkerLimits
from tremula.events.event import JOB_CANCELLED, JOB_COMPLETED, JOB_DEAD, expand_meta
from tremula.jobs.states import CANCELLED, COMPLETED, DEAD, HELD, READY, SCHEDULED, rank_of
from tremula.jobs.validation import QUEUE_PREFIX

DELAY_FREES_KEY_SINCE: Final = 10
"""From this entry version, delaying any job wakes the next one of its key."""
READY_TIME_SINCE: Final = 10
"""From this entry version, the time at which a waiting job became ready is stored."""
LOST: Final = "worker_lost"
TOO_LATE: Final = "put off beyond its max_age"
_TOPICS: Final = {COMPLETED: JOB_COMPLETED, DEAD: JOB_DEAD, CANCELLED: JOB_CANCELLED}


class Queue(CompetingGroup):
    """A competing group whose events are jobs, identified by job id."""

    __slots__ = ("_claimed", "_ended", "_examined", "_full_us", "_rate", "keep_ms", "losses_max")

    HOP = 0  # a chain of jobs that each submit the next may be endless

    def __init__(self, apply: Apply, row: Sequence[Any]) -> None:
        super().__init__(apply, row)
        (self._ended, self._claimed, self.keep_ms, self.losses_max, *self._rate, self._full_us) = (
            apply.connection.execute(
                "SELECT ended, claimed, keep_ms, losses_max, rate_jobs, rate_ms, full_us"
                " FROM job_queues WHERE group_id = ?",
                (self.id,),
            ).get
        )
        self._examined = 0  # the jobs that this operation has scanned, which bounds its time

    @property
    def queue(self) -> str:
        """The queue's name, without the prefix of its group."""
        return str(self.name).removeprefix(QUEUE_PREFIX)

    # --- dispatch ---

    def claim(self, member: str, jobs_max: int, bytes_max: int) -> list[PendingFields]:
        """Claim jobs for a lease. The first job may exceed `bytes_max`."""
        if job_definitions.is_backfilling(self._apply.connection, self.id):
            return []
        jobs_left = min(
            jobs_max, self.settings.max_in_flight - self.in_flight, self._rate_allowance()
        )
        worker = WorkerLimits(self._apply.connection, self.id, member)
        worker.wake(jobs_left)
        claim = Claim(self._apply, self.id, self.queue, worker, self._claimed, self._examined)
        events = claim.take(jobs_left, bytes_max)
        self._examined = claim.examined
        count = len(events)
        if count:
            self._charge_rate(count)
            self._apply.connection.execute(
                "UPDATE job_queues SET claimed = claimed + ?, full_us = ? WHERE group_id = ?",
                (count, self._full_us, self.id),
            )
        return events

    # --- rate limit ---

    def _rate_allowance(self) -> int:
        """Return the tokens in the queue's token bucket, which is full again at `_full_us`."""
        rate_jobs, rate_ms = self._rate
        if not rate_ms:
            return self.settings.max_in_flight
        missing_us = max(0, self._full_us - self._apply.elapsed_ms * 1000)
        missing_tokens = -(-missing_us * rate_jobs // (rate_ms * 1000))  # rounded up
        return max(0, rate_jobs - missing_tokens)

    def _charge_rate(self, jobs: int) -> None:
        rate_jobs, rate_ms = self._rate
        if rate_ms:
            full_us = max(self._full_us, self._apply.elapsed_ms * 1000)
            self._full_us = full_us + jobs * rate_ms * 1000 // rate_jobs

    def refund_rates(self, job_id: int) -> None:
        """Return what the claim of a job has taken from its own rate and from the queue's."""
        rates.refund(self._apply, job_id)
        self._charge_rate(-1)
        statement = "UPDATE job_queues SET full_us = ? WHERE group_id = ?"
        self._apply.connection.execute(statement, (self._full_us, self.id))

    # --- outcomes of leased jobs ---

    def complete_all(self, events: Sequence[PendingFields]) -> None:
        """Complete jobs that have no result. Hot path."""
        self.completed += len(events)
        self._end([event[0] for event in events], COMPLETED)

    def complete(self, event: PendingEvent, result: bytes | str | None = None) -> None:
        """Complete a job and store its result."""
        self.completed += 1
        if result is not None:
            self._apply.connection.execute(
                "INSERT INTO job_notes VALUES(?1, NULL, '', ?2)"
                " ON CONFLICT(id) DO UPDATE SET result = ?2",
                (event.revision, result),
            )
        self._end([event.revision], COMPLETED)

    def record_failure(self, event: PendingEvent, error: str, delay_ms: int | None = None) -> None:
        """Record a failed attempt, then schedule a retry or dead-letter the job."""
        job = self.job(event.revision)
        policy = tables.summary_of(self._apply.connection, job.id).policy
        self.store_job_failure(job, error)
        if job.is_cancelling:
            self._end([job.id], CANCELLED)
            return
        retries = backoff.retries_of(self._apply.connection, self, policy)
        if delay_ms is None:
            delay_ms = retries.backoff.delay_ms(job.id, job.attempt)
        if retries.is_last(job.attempt) or self._exceeds_max_age(job, policy, delay_ms):
            self._dead_letter_job(job, error)
        else:
            contention.withdraw(self._apply, Member(job.id, WHOLE_JOB))
            self._schedule(job, delay_ms, job.attempt)

    def record_loss(self, event: PendingEvent, error: str) -> None:
        """Record an attempt that ended without an outcome: the job may have crashed its worker."""
        job = self.job(event.revision)
        self._apply.connection.execute(
            "UPDATE jobs SET losses = losses + 1 WHERE id = ?", (job.id,)
        )
        hint = explain_loss(self._apply, self.settings.lease_ms)
        if job.losses + 1 < self.losses_max or job.is_cancelling:
            self.record_failure(event, f"{LOST}: {error}{hint}")
            return
        self.store_job_failure(job, f"{LOST}: {error}{hint}")
        self._dead_letter_job(job, f"{LOST}: {job.losses + 1} workers did not answer for it{hint}")

    def postpone(self, event: PendingEvent, delay_ms: int) -> None:
        """Postpone a job without counting the attempt."""
        job = self.job(event.revision)
        if job.is_cancelling:
            self._end([job.id], CANCELLED)
            return
        chosen_ms = self._apply.jobs.delay_ms(job.id, delay_ms)
        if chosen_ms:  # without a delay the job is only released, so its age is not checked
            policy = tables.summary_of(self._apply.connection, job.id).policy
            if self._exceeds_max_age(job, policy, chosen_ms):
                self.store_job_failure(job, TOO_LATE)
                self._dead_letter_job(job, TOO_LATE)
                return
        self._schedule(job, chosen_ms, job.attempt - 1)

    def wait_for_turn(self, event: PendingEvent) -> None:
        """Postpone a job until its conflict queue resumes it, without counting the attempt."""
        job = self.job(event.revision)
        if job.is_cancelling:
            self._end([job.id], CANCELLED)
            return
        self._schedule(job, None, job.attempt - 1)
        statement = "UPDATE jobs SET held_by = ? WHERE id = ?"
        self._apply.connection.execute(statement, (holds.CONFLICT, job.id))

    def dead_letter(self, event: PendingEvent, error: str) -> None:
        """Dead-letter a job that its worker has failed permanently."""
        job = self.job(event.revision)
        self.store_job_failure(job, error)
        if job.is_cancelling:
            self._end([job.id], CANCELLED)
        else:
            self._dead_letter_job(job, error)

    def is_cancelling(self, revision: int) -> bool:
        """Check whether the job's worker has been asked to stop."""
        return bool(self.job(revision).is_cancelling)

    def requeue_dead(self, job_ids: Iterable[int]) -> list[list[int]]:
        """Requeue dead jobs, and return `[[id, id], ...]` for those that were dead."""
        jobs = (tables.find(self._apply.connection, self.id, each) for each in job_ids)
        requeued = [[job.id, job.id] for job in jobs if job and self.requeue(job)]
        self.store()
        return requeued

    def requeue(self, job: JobRow) -> bool:
        """Requeue a job, or return False if it is not dead. The caller stores the queue."""
        connection = self._apply.connection
        if not group_tables.delete_dead_letter(connection, self.id, job.id):
            return False
        statement = "UPDATE jobs SET attempt = 0, losses = 0, ended_ms = NULL WHERE id = ?"
        connection.execute(statement, (job.id,))
        if job.limit_key is not None and self._apply.jobs.keeps_slot(job.id, job.limit_key):
            connection.execute("UPDATE jobs SET started_ms = NULL WHERE id = ?", (job.id,))
        deadlines.remove_expiry(self._apply, job.id)
        chains.restart_job(self._apply, job.id)
        event_jobs.count_retry(self._apply, job.name, job.order_key)
        self.make_ready(job)
        self.dead_held -= 1
        return True

    def cancel(self, job: JobRow) -> None:
        """Cancel a job that is not running."""
        rates.withdraw(self._apply, job.id)
        self._end([job.id], CANCELLED)

    def reschedule(self, job: JobRow, delay_ms: int) -> None:
        """Reschedule a waiting job to start after `delay_ms`.

        A failed job stays first for its key.
        """
        rates.withdraw(self._apply, job.id)
        deadlines.move_expiry(self._apply, job.id, delay_ms)
        self._schedule(job, delay_ms, job.attempt)
        if not job.attempt:
            self._apply.connection.execute("UPDATE jobs SET leads = 0 WHERE id = ?", (job.id,))
        if self._apply.version < DELAY_FREES_KEY_SINCE and job.attempt:
            return
        # A failed job that came from another queue may be next without being marked as first.
        holds.release_keys(self._apply, self.id, job.order_key, None)

    def change(
        self, job: JobRow, priority: str | int | None = None, delay_ms: int | None = None
    ) -> bool:
        """Change the priority or start time of a waiting job.

        Returns False if it is not waiting.
        """
        if job.state not in (SCHEDULED, READY, HELD):
            return False
        if priority is not None:
            is_new = rank_of(priority) != job.priority
            job = job._replace(priority=rank_of(priority))
            self._apply.connection.execute(
                "UPDATE jobs SET priority = ? WHERE id = ?", (job.priority, job.id)
            )
            rates.reorder(self._apply, job.id)
            if is_new and job.held_by == holds.CONFLICT:  # its conflict queue has the old priority
                self.make_ready(job)
        if delay_ms is not None:
            self.reschedule(job, delay_ms)
        return True

    def make_ready(self, job: JobRow) -> None:
        """Make a job available to workers, unless its rate holds it."""
        self._apply.wakeups.ready_jobs += 1
        # A job with an order key joins its rate's line in a claim, once it is first of its key.
        if job.order_key is not None or rates.admit_or_hold(self._apply, job.id):
            turn = fairness.next_turn(self._apply, self.id, job.priority, job.tenant, job.order_key)
            turn = conflict_queues.dispatch_turn(self._apply, job.id, turn) if turn else 0
            self._apply.connection.execute(
                "UPDATE jobs SET state = ?, due_ms = NULL, held_by = NULL, turn = ? WHERE id = ?",
                (READY, turn, job.id),
            )
        if self._apply.version >= READY_TIME_SINCE:
            tables.record_ready_time(self._apply.connection, job.id, self._apply.wall_ms)

    def _exceeds_max_age(self, job: JobRow, policy: dict[str, Any], delay_ms: int) -> bool:
        """Check whether a job will exceed its maximum age after this delay."""
        age_max_ms = policy.get("max_age_ms")
        age_ms = self._apply.wall_ms - job.submitted_ms
        return age_max_ms is not None and age_ms + delay_ms > age_max_ms

    def _schedule(self, job: JobRow, delay_ms: int | None, attempt: int) -> None:
        due_ms = None if delay_ms is None else self._apply.steady_ms + delay_ms
        self._apply.connection.execute(
            "UPDATE jobs SET state = ?, due_ms = ?, attempt = ?, held_by = NULL WHERE id = ?",
            (SCHEDULED, due_ms, attempt, job.id),
        )
        deadlines.resume_expiry(self._apply, job.id)
        if job.id in self._apply.followed_jobs:
            job_outputs.on_released(self._apply, job.id)
        if delay_ms == 0:
            self.make_ready(job)
        holds.release_keys(self._apply, self.id, None, job.limit_key)
        if job.unique_key is not None:
            debounce_order.release_behind(self._apply, self.id, job.id)

    def _dead_letter_job(self, job: JobRow, error: str) -> None:
        dead_letter = DeadLetter(job.id, job.attempt, error)
        self.dead_held += group_tables.store_dead_letters(
            self._apply, self.id, [(0, dead_letter)], copy=False
        )
        self.dead += 1
        self._apply.job_statistics.record_dead(self.queue, job.name)
        published = self._apply.jobs.published_error(job.id, group_tables.truncate_error(error))
        self._end([job.id], DEAD, published)

    def _end(self, job_ids: list[int], state: int, *details: Any) -> None:
        """Put jobs into a final state, and emit an event for each. Hot path."""
        connection, now_ms = self._apply.connection, self._apply.wall_ms
        rows: list[Any] = connection.executemany(
            "SELECT id, name, attempt, order_key, limit_key, unique_key, correlation, hops,"
            f" started_ms, {debounce_order.IS_DEBOUNCED},"
            f" {conflict_queues.IS_MEMBER} FROM jobs WHERE id = ?",
            [(job_id,) for job_id in job_ids],
        ).fetchall()
        due_ms: dict[int, int] = {}
        if state != DEAD:  # a dead job is kept until an operator handles it
            self._ended += len(rows)
            retention = Retention(self._apply, self.id, self.keep_ms, self._ended)
            for job_id, name, _, _, _, unique_key, *_ in rows:
                due_ms[job_id] = retention.deletion_ms(job_id, name, unique_key is not None)
            connection.execute(
                "UPDATE job_queues SET ended = ended + ? WHERE group_id = ?", (len(rows), self.id)
            )
        connection.executemany(
            "UPDATE jobs SET state = ?, due_ms = ?, ended_ms = ?, held_by = NULL, leads = 0"
            " WHERE id = ?",
            [(state, due_ms.get(job_id), now_ms, job_id) for job_id in job_ids],
        )
        queue, topic = self.queue, _TOPICS[state]
        actor, _, _, _, traceparent = expand_meta(self._apply.meta)
        if self._apply.version < TRACED_SINCE:
            traceparent = None
        for *row, started_ms, is_debounced, has_conflicted in rows:
            job_id, name, attempt, order_key, limit_key, _, correlation, hops = row
            if state == COMPLETED:
                self._apply.job_statistics.record_completion(queue, name, started_ms, now_ms)
            else:
                event_jobs.count_end(self._apply, name, order_key, state)
            meta = tables.job_event_meta(actor, job_id, correlation, hops, traceparent)
            data = (queue, job_id, name, attempt, *details)
            self._apply.emit(topic, str(job_id), data, meta)
            self._apply.wake_job_waiters(job_id)
            if job_id in self._apply.followed_jobs:
                job_outputs.on_ended(self._apply, job_id, state)
            if order_key is not None or limit_key is not None:
                for overtaken in failed_changes.end_job(self._apply, self.id, job_id, state):
                    self._dead_letter_job(overtaken, failed_changes.SUPERSEDED_ERROR)
                holds.release_keys(self._apply, self.id, order_key, limit_key)
            if has_conflicted:
                for member in conflict_queues.members_of(self._apply, job_id):
                    contention.withdraw(self._apply, member)
            if is_debounced:
                debounce_order.release_behind(self._apply, self.id, job_id)
            may_be_from_schedule = hops == 1 and correlation.__class__ is str
            if may_be_from_schedule and state != CANCELLED:
                self._apply.job_ended(self._apply, job_id, details[0] if details else None)
        self._apply.jobs.on_ended(queue, job_ids, state)

    def job(self, job_id: int) -> JobRow:
        job = tables.find(self._apply.connection, self.id, job_id)
        assert job is not None, "the caller has leased or read it"
        return job

    def store_job_failure(self, job: JobRow, error: str) -> None:
        """Count a failed attempt, and store its error."""
        statistics = self._apply.job_statistics
        statistics.record_failure(self.queue, job.name, job.started_ms, self._apply.wall_ms)
        store_error(self._apply, job, error)

    def _lowest(self) -> int:
        """Keep the floor unchanged: a queue has no position in the log."""
        return int(self.floor) + 1


def next_start_ms(rate_jobs: int, rate_ms: int, full_us: int) -> int:
    """Return when the rate limit allows the next job to start, on the elapsed clock."""
    return -(-(full_us - (rate_jobs - 1) * rate_ms * 1000 // rate_jobs) // 1000)
