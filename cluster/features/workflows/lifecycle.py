"""What the suspension, cancellation and end of a job mean for a run and for a child's parent.

A *run* is a job that executes a workflow function, and records its progress in a *journal*. The job
queues (pubsub/jobs) know nothing about workflows, and call `Runs` at each point where a run differs
from an ordinary job.

A run may start jobs as its *children*. One journal entry, the *join*, counts them and ends when all
of them have ended.
"""

from typing import Any

from cluster.core.machine.apply_context import ApplyContext
from cluster.features.workflows import (
    details,
    hook_calls,
    journal,
    operations,
    origins,
    orphans,
    pauses,
    retention,
    retries,
    table,
)
from cluster.features.workflows.table import Task
from hooks.attempts import job_submission
from pubsub.group_state import job_tables
from pubsub.job_extension import CancelRequest, JobExtension
from tremula.events.event import Event
from tremula.jobs.options import EVENT_HEADER
from tremula.jobs.states import CANCELLED, COMPLETED, DEAD
from tremula.limits.events import REDELIVERY_DELAY_MS_MAX
from tremula.limits.workflows import JOURNAL_BYTES_MAX
from tremula.workflows import entries


class Runs(JobExtension):
    """The callbacks that job queues call during apply, for runs and for ordinary jobs alike."""

    def __init__(self, apply: ApplyContext) -> None:
        self._apply = apply

    def on_submitted(self, job_id: int, headers: dict[str, str]) -> None:
        """Record which event has started a new job, if any."""
        origins.record_start(self._apply, job_id, headers)

    def for_worker(self, job: Event) -> Event:
        """Return a leased job with headers that name its parent or the event that started it."""
        return origins.with_origin_headers(self._apply.connection, job)

    def published_error(self, job_id: int, error: str) -> str:
        """Return the error for a dead job's event, redacted if it may quote another event."""
        return origins.published_error(self._apply, job_id, error)

    def on_leased_alone(self, group: str, job_id: int, token: int) -> list[object]:
        """Return the result of `workflow.begin` with a fetch, which saves the worker a commit.

        This is called for a queue's only running job. The result is empty unless the job is
        probably a run: the worker's last run of the same name has written to its journal.
        """
        run = journal.leased_run(self._apply, group, job_id, token)
        query = "SELECT next_number > 1 FROM workflow_runs WHERE handler = ? ORDER BY id DESC"
        if run and self._apply.execute(f"{query} LIMIT 1", (run.handler,)).get:
            return [operations.begin_attempt(self._apply, run)]
        return []

    def delay_ms(self, job_id: int, requested_ms: int) -> int | None:
        """Return how long a job that its worker gives back is delayed, or None until it is woken.

        A worker suspends a run by requesting the longest possible delay.
        """
        connection = self._apply.connection
        is_suspension = requested_ms == REDELIVERY_DELAY_MS_MAX
        run = table.find_run(connection, job_id) if is_suspension else None
        if run is None:
            return requested_ms
        self._apply.wake_job_waiters(job_id)  # ends the watch of this attempt
        journal.mark_clean_stop(self._apply, job_id)
        if run.is_woken:
            return 0
        if run.cancellation == table.REQUESTED:
            journal.start_task(self._apply, Task.INTERRUPT, job_id)
        return None if table.count_waiting(connection, job_id) else requested_ms

    def resume_step(self, job_id: int, name: str) -> bool:
        """Let a step run that waits in a conflict queue. Return False if it no longer waits."""
        connection = self._apply.connection
        run = table.find_run(connection, job_id)
        entry = None if run is None else table.entry_named(connection, run, name)
        if entry is None or (entry.kind, entry.state) != ("step", entries.WAITING):
            return False
        journal.resolve(self._apply, entry, entries.READY)
        return True

    def on_call_ended(self, outcome: list[Any]) -> None:
        """Record the outcome of a call in the journal of the run that has made it."""
        hook_calls.record_outcome(self._apply, *outcome)

    def request_cancel(self, job_id: int) -> CancelRequest:
        """Ask a run to clean up and end. An ordinary job cannot."""
        connection = self._apply.connection
        run = table.find_run(connection, job_id)
        if run is None:
            return CancelRequest.UNSUPPORTED
        if run.cancellation:
            return CancelRequest.REPEATED
        run.cancellation = table.REQUESTED
        table.store(connection, run)
        journal.start_task(self._apply, Task.INTERRUPT, job_id)
        self._apply.wake_job_waiters(job_id)
        return CancelRequest.NEW

    def cancel_orphans(self, job_id: int) -> None:
        """Cancel the children and calls of a dead run, and those of dead runs below any run."""
        orphans.start_cancelling(self._apply, job_id)

    def has_begun(self, job_id: int) -> bool:
        """Check whether a worker has begun this job as a run."""
        return table.find_run(self._apply.connection, job_id) is not None

    def keeps_unique_key(self, job_id: int) -> bool:
        """Keep the id of an ended run reserved for as long as its job is stored."""
        return self.has_begun(job_id)

    def on_duplicate(self, job_id: int, headers: dict[str, str] | None) -> None:
        """Count an ignored start. One from an event may precede the run's first attempt."""
        if EVENT_HEADER in (headers or ()) or self.has_begun(job_id):
            retention.count_ignored_start(self._apply, job_id)

    def details_bytes(self, job_id: int) -> int:
        """Estimate the size of a run's journal."""
        return retention.journal_bytes(self._apply.connection, job_id)

    def trimmed_headers(self, job_id: int, content_type: str | None) -> dict[str, str] | None:
        """Keep the topic and the key of an event that has become a job."""
        if content_type != job_submission.EVENT_TYPE:
            return None
        payload = job_tables.content_of(self._apply.connection, job_id).payload
        return job_submission.envelope_of(payload)

    def awaits_result(self, job_id: int) -> bool:
        """Check for a child that has ended after its parent recorded it as dead."""
        query = "SELECT state = ? FROM workflow_children WHERE id = ?"
        return bool(self._apply.execute(query, (DEAD, job_id)).get)

    def on_trimmed(self, job_id: int) -> None:
        """Delete the journal of a run."""
        retention.trim(self._apply, job_id)

    def keeps_slot(self, job_id: int, limit_key: str) -> bool:
        """Check whether a started job counts toward its concurrency key while it is not running.

        That is so for the children of a `run.map`, which count from their start to their end.
        """
        if self._apply.version < details.SINCE or not limit_key[0].isdigit():
            return False
        parent = self._apply.connection.execute(
            "SELECT run, e.name FROM workflow_children JOIN workflow_entries AS e"
            " USING(run, number) WHERE id = ?",
            (job_id,),
        ).get
        if parent is None:
            return False
        run_id, name = parent
        return limit_key == entries.map_key(run_id, name.partition("#")[0])

    def may_expire(self, job_id: int) -> bool:
        """Check whether a waiting job needs no cleanup, because it has not begun as a run."""
        query = "SELECT 1 FROM workflow_runs WHERE id = ?"
        return not self._apply.connection.execute(query, (job_id,)).get

    def on_woken(self, job_id: int) -> None:
        """Continue a paused run."""
        pauses.resume(self._apply, job_id)

    def on_forced_retry(self, job_id: int) -> None:
        """Let a dead run repeat its failed steps, even if it has undone the earlier ones."""
        retries.force(self._apply, job_id)

    def on_ended(self, queue: str, job_ids: list[int], state: int) -> None:
        """Report ended children to their parents, and cancel the waits of finished runs."""
        connection = self._apply.connection
        rows: list[Any] = connection.executemany(
            "SELECT id, 1 FROM workflow_children WHERE id = ?1"
            " UNION ALL SELECT id, 0 FROM workflow_runs WHERE id = ?1",
            [(job_id,) for job_id in job_ids],
        ).fetchall()
        for job_id, is_child in rows:
            if is_child:
                end_child(self._apply, job_id, state, queue)
            elif state == DEAD:  # its waits and children go on, because it may be retried
                connection.execute("UPDATE workflow_runs SET has_died = 1 WHERE id = ?", (job_id,))
            elif table.count_waiting(connection, job_id):
                table.add_task(connection, Task.INTERRUPT, job_id)


def end_child(apply: ApplyContext, job_id: int, state: int, queue: str | None = None) -> None:
    """Copy a child's outcome into the journal, and fire the join if it is the last. Hot path."""
    run_id, number, recorded, size_bytes, result, error = apply.execute(
        "SELECT run, number, state, size_bytes, (SELECT result FROM job_notes WHERE id = ?1),"
        " iif(?2 OR (?3 AND (SELECT max(is_overdue) FROM job_deadlines WHERE id = ?1)),"
        "  (SELECT error FROM job_failures WHERE id = ?1 ORDER BY number DESC), NULL)"
        " FROM workflow_children AS c JOIN workflow_runs AS r ON r.id = run WHERE c.id = ?1",
        (job_id, state == DEAD, state == CANCELLED),
    ).get
    if recorded is not None:  # a dead child was retried, but the parent may have seen its failure
        return
    outcome = result or error or b""
    size = len(outcome.encode() if isinstance(outcome, str) else outcome)
    if size and size_bytes + size > JOURNAL_BYTES_MAX:
        state = DEAD
        result = None
        error = f"its outcome does not fit into the journal's {JOURNAL_BYTES_MAX} bytes"
    elif size:
        statement = "UPDATE workflow_runs SET size_bytes = ? WHERE id = ?"
        apply.execute(statement, (size_bytes + size, run_id))
    apply.execute(
        "UPDATE workflow_children SET state = ?, result = ?, error = ?, queue = coalesce(?, queue)"
        " WHERE id = ?",
        (state, result, error, queue, job_id),
    )
    _count_child(apply, run_id, number, "completed" if state == COMPLETED else "failed")


def _count_child(apply: ApplyContext, run_id: int, number: int, column: str) -> None:
    where = "WHERE run = ? AND number = ?"
    key = (run_id, number)
    apply.execute(f"UPDATE workflow_entries SET {column} = {column} + 1 {where}", key)
    is_last = "state = 'waiting' AND completed + failed = total"
    if apply.execute(f"SELECT {is_last} FROM workflow_entries {where}", key).get:
        entry = table.entry_at(apply.connection, *key)
        journal.resolve(apply, entry, entries.FAILED if entry.failed else entries.COMPLETED)
