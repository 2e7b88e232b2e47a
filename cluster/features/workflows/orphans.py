"""Cancel the work that continues below a dead run.

A dead run may be retried, so its children and calls continue. An *orphan* is an unfinished job
whose parent is dead. It can be anywhere below a run, because a child may die while its parent
lives.
"""

from typing import Any

from cluster.core.machine.apply_context import ApplyContext
from cluster.features.workflows import journal, table
from cluster.features.workflows.table import EntryRow, Task
from pubsub.group_state import job_tables
from pubsub.jobs.changes import cancel_one, load_job
from tremula.jobs.states import COMPLETED
from tremula.workflows import entries


def start_cancelling(apply: ApplyContext, run_id: int) -> None:
    """Withdraw a dead run's calls, and start the task that cancels the orphans below any run."""
    if table.find_run(apply.connection, run_id) is None:
        return
    if job_tables.is_dead(apply.connection, run_id):
        query = f"SELECT * FROM {table.WAITING_ENTRIES} AND kind = 'call' ORDER BY number"
        for row in apply.execute(query, (run_id,)).fetchall():
            journal.resolve(apply, EntryRow(*row), entries.READY)  # a retry calls again
    journal.start_task(apply, Task.CANCEL_ORPHANS, run_id)


def cancel_next(apply: ApplyContext, run_id: int, number: int, after: int) -> None:
    """Visit the child that follows `after` of the entry `number`, and add the rest as a task.

    The journal stays as it is, so a retried run sees what it would if an operator had cancelled
    each child. A run that is not dead cancels its own children, and spares those of its cleanup.
    """
    query = "SELECT number, id, state FROM workflow_children WHERE run = ? AND"
    child: Any = (
        apply.execute(f"{query} number = ? AND id > ? ORDER BY id LIMIT 1", (run_id, number, after))
    ).get or apply.execute(f"{query} number > ? ORDER BY number, id LIMIT 1", (run_id, number)).get
    if child is None:
        return
    number, job_id, state = child
    apply.execute(
        "INSERT INTO workflow_tasks VALUES(?, ?, ?, ?)"
        " ON CONFLICT DO UPDATE SET after = min(after, excluded.after)",
        (Task.CANCEL_ORPHANS, run_id, number, job_id),
    )
    if state == COMPLETED or (found := load_job(apply, job_id)) is None:
        return
    if job_tables.is_dead(apply.connection, run_id):
        cancel_one(apply, *found)
    start_cancelling(apply, job_id)
