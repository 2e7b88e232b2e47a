"""Mark the failures that end a run, and repeat them when the dead run is retried.

A workflow run is replayed from its journal, so a plain retry would get the same recorded failure
again. The worker therefore names the entries whose failure has ended the function (`abort`). When
the dead job is retried, `reopen_fatal_entries` resets these *fatal* entries, and they run again.

A failure that the function has *compensated*, by undoing its earlier steps, is repeated only by
force. Otherwise the run would go on from a state that it has undone, and ship an order that it has
refunded. A worker can also stop a run until it is forced, whatever a replay would do (cleanups.py).
"""

from typing import Any, Final

import apsw

from cluster.core.machine.apply_context import ApplyContext
from cluster.core.machine.operations import is_text
from cluster.features.workflows import cleanups, details, journal, table
from cluster.features.workflows.table import Fatal, RunRow, Task
from tremula.limits.events import NAME_BYTES_MAX
from tremula.limits.workflows import ENTRIES_WAITING_MAX, JOURNAL_ENTRIES_MAX
from tremula.values.arguments import malformed
from tremula.values.rejection import Rejection
from tremula.workflows.entries import COMPLETED, FAILED, READY, TIMER_PREFIX, WAITING

WAITING_CHILDREN_SINCE: Final = 16  # entry version

# A timer is an entry for a timeout of the function's event loop. `position` is the order in which
# the function received the outcomes of its entries.
_FATAL_TIMERS: Final = f"""
WITH journal AS (
    SELECT number, state, started_ms, ended_ms, position,
        instr(name, '{TIMER_PREFIX}') = 1 AS is_timer,
        is_fatal AND interrupted_after_ms NOT NULL AS is_repeated
    FROM workflow_entries JOIN workflow_entry_details USING(run, number)
    WHERE run = ?1 AND number >= ?2
)
SELECT * FROM workflow_entries WHERE run = ?1 AND due_ms IS NULL AND number IN (
    SELECT number FROM journal WHERE is_timer AND (
        -- It has expired since.
        (position IS NULL AND state = '{COMPLETED}')
        -- It has interrupted a call that is now repeated.
        OR position + 1 IN (SELECT position FROM journal WHERE is_repeated)
        -- The function has done nothing after it, and has left its waits as they were.
        OR (position = (SELECT max(position) FROM journal)
            AND ended_ms > (SELECT max(started_ms) FROM journal))
    )
) ORDER BY number DESC LIMIT {ENTRIES_WAITING_MAX}
"""
"""Selects the timers that would end a retried run again at once."""


@journal.under_lease
def abort(
    apply: ApplyContext,
    run: RunRow,
    names: Any,
    is_compensated: Any = None,
    needs_force: Any = None,
) -> bool | Rejection:
    """Apply `workflow.abort`: mark the named entries as fatal.

    Without `needs_force`, an empty list means that the run's cancellation has ended the function.
    """
    limit = _fatal_entries_max(apply)
    is_list = isinstance(names, list) and len(names) <= limit
    if not (is_list and all(is_text(name, NAME_BYTES_MAX) for name in names)):
        return malformed(f"workflow.abort: expected at most {limit} names")
    if needs_force:
        cleanups.require_force(apply, run.id)
    elif not names:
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
    if apply.version >= WAITING_CHILDREN_SINCE:  # they continue, and may fail before the retry
        apply.connection.executemany(
            "UPDATE workflow_entries SET is_fatal = ?"
            " WHERE run = ? AND restarts = ? AND name = ? AND state = ? AND kind = 'children'",
            [(fatal, run.id, run.restarts, name, WAITING) for name in names],
        )
    return True


def _fatal_entries_max(apply: ApplyContext) -> int:
    """A failure also ends the calls that have not started, so any entry can be fatal."""
    return JOURNAL_ENTRIES_MAX if apply.version >= details.CALLS_SINCE else ENTRIES_WAITING_MAX


def force(apply: ApplyContext, run_id: int) -> None:
    """Let the next attempt repeat the fatal entries, even if they were compensated."""
    _mark_all(apply, run_id, Fatal.REPEATABLE)
    cleanups.force(apply, run_id)


def _mark_all(apply: ApplyContext, run_id: int, fatal: Fatal) -> None:
    statement = "UPDATE workflow_entries SET is_fatal = ? WHERE run = ? AND is_fatal"
    apply.execute(statement, (fatal, run_id))


def needs_force(connection: apsw.Connection, run: RunRow) -> bool:
    """Check whether only a forced retry continues a run."""
    has_compensated = bool(run.has_died) and is_compensated(connection, run)
    return has_compensated or cleanups.rule_of(connection, run.id).needs_force


def is_compensated(connection: apsw.Connection, run: RunRow) -> bool:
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
        " AND kind IN ('step', 'children', 'call') AND state = ? LIMIT 1",
        (run.id, number, ended_ms, COMPLETED),
    ).get
    return later_step is not None


def reopen_fatal_entries(apply: ApplyContext, run: RunRow) -> None:
    """Repeat what ended the run. Failures that the function handled stay as they are."""
    if apply.version < details.SINCE:
        _released_reopen(apply, run)
        return
    if is_compensated(apply.connection, run):
        return
    if apply.version >= WAITING_CHILDREN_SINCE:
        apply.execute(
            "UPDATE workflow_entries SET is_fatal = ?"
            " WHERE run = ? AND is_fatal AND kind = 'children' AND state != ?",
            (Fatal.NO, run.id, FAILED),
        )
    for entry in _fatal_entries(apply, run):
        _reopen(apply, entry)
        details.set_detail(apply, run, entry.name, "position", None)
        details.set_detail(apply, run, entry.name, "interrupted_after_ms", None)


def _fatal_entries(apply: ApplyContext, run: RunRow) -> list[table.EntryRow]:
    rows = apply.execute(
        "SELECT * FROM workflow_entries WHERE run = ? AND number >= ? AND is_fatal"
        " ORDER BY number LIMIT ?",
        (run.id, run.first_number, _fatal_entries_max(apply)),
    ).fetchall()
    if apply.version >= details.TIMERS_SINCE:
        rows += apply.execute(_FATAL_TIMERS, (run.id, run.first_number)).fetchall()
    return [table.EntryRow(*row) for row in rows]


def _reopen(apply: ApplyContext, entry: table.EntryRow) -> None:
    entry.fatal = Fatal.NO
    entry.attempts = 0
    entry.failed = 0
    # `total` counts an entry's child jobs, so this is a step, a call, a sleep or a wait.
    if not entry.total:
        entry.state = READY
        entry.ended_ms = None
    elif entry.completed < entry.total:
        entry.state = WAITING
        entry.ended_ms = None
        journal.start_task(apply, Task.RETRY_CHILDREN, entry.run, entry.number)
    else:  # only the wait for the children was interrupted
        entry.state = COMPLETED
    table.store(apply.connection, entry)


def _released_reopen(apply: ApplyContext, run: RunRow) -> None:
    """Before entry version 12, compensated failures were repeated too, and had no details."""
    for entry in _fatal_entries(apply, run):
        _reopen(apply, entry)
