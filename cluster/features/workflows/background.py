"""The leader's timer for workflows: timeouts, and all work that grows with the size of a run.

A *run* is a job that executes a workflow, and its *entries* record its steps, waits and children.
One apply must be short, so an operation that concerns many entries or children only adds a row to
`workflow_tasks`. While `next_due` finds work, the leader proposes `workflow.due`. That does a
bounded amount of three things: it delivers matched events to their waits, ends the entries whose
time has come, and advances the tasks. A task is `(kind, run, number, last child handled)`; see
`table.Task`.
"""

from typing import Any, Final

import apsw

from cluster.core.machine.apply_context import ApplyContext
from cluster.features.workflows import (
    journal,
    lifecycle,
    matching,
    origin_table,
    orphans,
    pauses,
    released_origins,
    table,
)
from cluster.features.workflows.table import EntryRow, Task
from pubsub import chains
from pubsub.group_state.job_tables import IS_SUSPENDED
from pubsub.jobs.changes import cancel_one, load_job
from tremula.jobs.states import CANCELLED, COMPLETED, DEAD
from tremula.limits.events import NEW_CHAIN_DELAY_MS_MIN
from tremula.limits.workflows import WORKFLOW_SLICE_MAX
from tremula.values.arguments import is_count, malformed
from tremula.values.rejection import Rejection
from tremula.workflows import entries

_STATE_WHEN_DUE: Final = {
    "step": entries.READY,
    "call": entries.READY,
    "sleep": entries.COMPLETED,
    "wait": entries.TIMED_OUT,
}
_PURGED: Final = {
    "workflow_children": ("run, number, id", "coalesce(octet_length(result), 0)"),
    "workflow_entries": ("run, number", "coalesce(octet_length(result), length(event), 0)"),
    "workflow_signals": ("run, name, number", "length(event)"),
}
"""The order and the size of a run's rows in each table."""
_PURGED_ROWS: Final = 16  # cost about as much as one wake-up


def next_due(connection: apsw.Connection) -> int | None:
    """Return when `workflow.due` has work, on the steady clock."""
    due_ms: int | None = connection.execute(
        "SELECT iif(EXISTS(SELECT 1 FROM workflow_matches) OR EXISTS(SELECT 1 FROM workflow_tasks),"
        " 0, (SELECT min(due_ms) FROM workflow_entries WHERE due_ms IS NOT NULL))"
    ).get
    return due_ms


def process_due(apply: ApplyContext, steady_ms: Any) -> int | Rejection:
    """Apply `workflow.due`, and return a measure of the work that it did."""
    if not is_count(steady_ms):
        return malformed("workflow.due: expected a non-negative integer")
    steady_ms = min(steady_ms, apply.steady_ms)
    # Events come first, so that a wait whose event has arrived does not time out.
    budget = max(0, matching.deliver_matches(apply, WORKFLOW_SLICE_MAX))
    rows = apply.execute(
        "SELECT * FROM workflow_entries WHERE due_ms <= ? ORDER BY due_ms, run, number LIMIT ?",
        (steady_ms, budget),
    ).fetchall()
    for entry in (EntryRow(*row) for row in rows):
        if pauses.pause_if_unsure(apply, entry):
            continue
        entry.revision = apply.base_revision if entry.kind == "wait" else None
        # After a long wait, the run's earlier writes no longer count toward the loop limit.
        if apply.wall_ms - entry.started_ms >= NEW_CHAIN_DELAY_MS_MIN:
            chains.restart_job(apply, entry.run)
        journal.resolve(apply, entry, _STATE_WHEN_DUE[entry.kind])
    # Tasks have their own budget, so that timers cannot starve them.
    spent = 0
    query = "SELECT * FROM workflow_tasks ORDER BY task, run, number LIMIT 1"
    while spent < WORKFLOW_SLICE_MAX:
        task = apply.execute(query).get
        if task is None:
            break
        apply.execute("DELETE FROM workflow_tasks WHERE (task, run, number) = (?, ?, ?)", task[:3])
        spent += 1 + _advance(apply, *task)
    return WORKFLOW_SLICE_MAX - budget + len(rows) + spent


def _advance(apply: ApplyContext, task: int, run_id: int, number: int, after: int) -> int:
    """Do a small part of a task, and add the rest again. Return any cost beyond one item."""
    if task == Task.PURGE:
        return _purge(apply, run_id, number)
    if task == Task.INTERRUPT:
        return _interrupt(apply, run_id)
    if task == Task.LOSE_CHILD:
        lifecycle.end_child(apply, number, CANCELLED)
        return 0
    if task == Task.TRACE_ORIGINS:
        released_origins.trace_next(apply.connection, number, after)
        return 1
    if task == Task.FORGET_ORIGIN:
        origin_table.forget(apply.connection, run_id)
        return 0
    if task == Task.CANCEL_ORPHANS:
        orphans.cancel_next(apply, run_id, number, after)
        return 1
    child = apply.execute(
        "SELECT id, state FROM workflow_children WHERE run = ? AND number = ? AND id > ?"
        " ORDER BY id LIMIT 1",
        (run_id, number, after),
    ).get
    if child is not None:
        job_id, state = child
        row = (task, run_id, number, job_id)
        apply.execute("INSERT INTO workflow_tasks VALUES(?, ?, ?, ?)", row)
        if state != COMPLETED and task == Task.CANCEL_CHILDREN:
            _cancel_child(apply, job_id)
        elif state != COMPLETED:
            _retry_child(apply, table.entry_at(apply.connection, run_id, number), job_id)
    return 0


def _interrupt(apply: ApplyContext, run_id: int) -> int:
    """Cancel the waiting entries of a run that has ended or is suspended, and return how many."""
    has_ended, is_suspended = apply.execute(
        f"SELECT state IN (?, ?), {IS_SUSPENDED} FROM jobs WHERE id = ?",
        (COMPLETED, CANCELLED, run_id),
    ).get or (False, False)
    if not (has_ended or is_suspended):
        # A function that continues may have abandoned its waits, so its next entry is cancelled.
        return 0
    count = journal.cancel_waiting(apply, run_id, spare_compensation=is_suspended)
    if count or not table.count_waiting(apply.connection, run_id):
        journal.mark_cancellation_delivered(apply, run_id)
    return count


def _cancel_child(apply: ApplyContext, job_id: int) -> None:
    found = load_job(apply, job_id)
    if found is not None:
        cancel_one(apply, *found)


def _retry_child(apply: ApplyContext, entry: EntryRow, job_id: int) -> None:
    """Make the join wait for a failed child again. An operator may have retried it already."""
    if entry.state != entries.WAITING:
        return
    apply.execute("UPDATE workflow_children SET state = NULL, error = NULL WHERE id = ?", (job_id,))
    found = load_job(apply, job_id)
    if found is None:
        lifecycle.end_child(apply, job_id, CANCELLED)
        return
    queue, job = found
    if job.state == DEAD:
        queue.requeue_dead([job_id])
    elif job.ended_ms is not None:
        lifecycle.end_child(apply, job_id, job.state, queue.queue)


def _purge(apply: ApplyContext, run_id: int, below: int) -> int:
    """Delete a few rows of a deleted or trimmed run, or of the journal before a restart."""
    is_deleted = below == table.EVERYTHING
    cost = journal.cancel_waiting(apply, run_id) if is_deleted else 0
    if cost:
        table.add_task(apply.connection, Task.PURGE, run_id, below)  # after its children's tasks
        return cost
    for name, (order, size) in _PURGED.items():
        if name == "workflow_signals" and below < table.ALL_DETAILS:
            return cost
        rows = apply.execute(
            f"SELECT rowid, {size} FROM {name} WHERE run = ? AND number < ?"
            f" ORDER BY {order} LIMIT {_PURGED_ROWS}",
            (run_id, below),
        ).fetchall()
        apply.connection.executemany(f"DELETE FROM {name} WHERE rowid = ?", [r[:1] for r in rows])
        cost += sum(size_bytes for _, size_bytes in rows) // matching.BYTES_PER_ITEM
        if len(rows) == _PURGED_ROWS:
            table.add_task(apply.connection, Task.PURGE, run_id, below)
            return cost
    if is_deleted:
        apply.execute("DELETE FROM workflow_runs WHERE id = ?", (run_id,))
    return cost
