"""Mark the failures that end a run, and repeat them when the dead run is retried.

A failure that the function has compensated is repeated only by force. Otherwise the run would go
on from a state that it has undone, and ship an order that it has refunded.
"""

from __future__ import annotations

from typing import Any

import apsw

from cluster.core.machine.apply_context import ApplyContext
from cluster.core.machine.operations import is_text
from cluster.features.workflows import details, journal, table
from cluster.features.workflows.table import Fatal, Run, Task
from tremula.limits.events import NAME_BYTES_MAX
from tremula.limits.workflows import ENTRIES_WAITING_MAX
from tremula.values.arguments import malformed
from tremula.values.rejection import Rejection
from tremula.workflows.entries import COMPLETED, FAILED, READY, WAITING


@journal.under_lease
def abort(
    apply: ApplyContext, run: Run, names: Any, is_compensated: Any = None
) -> bool | Rejection:
    """Apply `workflow.abort`."""
    is_list = isinstance(names, list) and len(names) <= ENTRIES_WAITING_MAX
    if not (is_list and all(is_text(name, NAME_BYTES_MAX) for name in names)):
        return malformed(f"workflow.abort: expected at most {ENTRIES_WAITING_MAX} names")
    if not names:
        if not run.cancellation:
            return malformed("the run was not cancelled: raise GiveUp to end it")
        apply.execute("UPDATE jobs SET is_cancelling = 1 WHERE id = ?", (run.id,))
        return True
    if is_compensated is None:
        fatal = Fatal.UNSPECIFIED
    else:
        fatal = Fatal.COMPENSATED if is_compensated else Fatal.REPEATABLE
        _mark_all(apply, run.id, Fatal.NO)  # a deploy may have handled an earlier failure
    apply.connection.executemany(
        "UPDATE workflow_entries SET is_fatal = ?"
        " WHERE run = ? AND restarts = ? AND name = ? AND state = ?",
        [(fatal, run.id, run.restarts, name, FAILED) for name in names],
    )
    return True


def force(apply: ApplyContext, run_id: int) -> None:
    """Let the next attempt repeat the fatal entries, even if they were compensated."""
    _mark_all(apply, run_id, Fatal.REPEATABLE)


def _mark_all(apply: ApplyContext, run_id: int, fatal: Fatal) -> None:
    statement = "UPDATE workflow_entries SET is_fatal = ? WHERE run = ? AND is_fatal"
    apply.execute(statement, (fatal, run_id))


def is_compensated(connection: apsw.Connection, run: Run) -> bool:
    """Check whether a dead run has reacted to its fatal failure with further steps."""
    last = connection.execute(
        "SELECT is_fatal, number, ended_ms FROM workflow_entries"
        " WHERE run = ? AND number >= ? AND is_fatal ORDER BY number DESC LIMIT 1",
        (run.id, run.first_number),
    ).get
    if last is None:
        return False
    fatal, number, ended_ms = last
    if fatal != Fatal.UNSPECIFIED:
        return bool(fatal == Fatal.COMPENSATED)
    later_step = connection.execute(
        "SELECT 1 FROM workflow_entries WHERE run = ? AND number > ? AND started_ms >= ?"
        " AND kind IN ('step', 'children') AND state = ? LIMIT 1",
        (run.id, number, ended_ms, COMPLETED),
    ).get
    return later_step is not None


def reopen_fatal_entries(apply: ApplyContext, run: Run) -> None:
    """Repeat what ended the run. Failures that the function handled stay as they are."""
    has_details = apply.version >= details.SINCE
    if has_details and is_compensated(apply.connection, run):
        return
    rows = apply.execute(
        "SELECT * FROM workflow_entries WHERE run = ? AND number >= ? AND is_fatal"
        " ORDER BY number LIMIT ?",
        (run.id, run.first_number, ENTRIES_WAITING_MAX),
    ).fetchall()
    for row in rows:
        entry = table.Entry(*row)
        entry.fatal = Fatal.NO
        entry.attempts = 0
        entry.failed = 0
        if not entry.total:
            entry.state = READY
            entry.ended_ms = None
        elif entry.completed < entry.total:
            entry.state = WAITING
            entry.ended_ms = None
            table.add_task(apply.connection, Task.RETRY_CHILDREN, run.id, entry.number)
        else:  # only the wait for the children was interrupted
            entry.state = COMPLETED
        table.store(apply.connection, entry)
        if has_details:
            details.set_detail(apply, run, entry.name, "position", None)
            details.set_detail(apply, run, entry.name, "interrupted_after_ms", None)
