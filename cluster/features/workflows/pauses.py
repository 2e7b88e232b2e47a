"""Pause a run instead of letting a wait time out whose event may have come, and be gone.

Such a wait keeps listening, so the event can be published again. Otherwise an operator's retry lets
it time out.
"""

from typing import Final

from cluster.core.machine.apply_context import ApplyContext
from cluster.features.workflows import journal, table
from cluster.features.workflows.table import EntryRow
from tremula.workflows.entries import TIMED_OUT

SINCE: Final = 17  # entry version
GAP_WARNING: Final = "retention has removed events of "
"""The start of the stored warning of such a wait. Runs in flight have it, so never reword it."""


def pause_if_unsure(apply: ApplyContext, entry: EntryRow) -> bool:
    """Take the timeout from a due entry if it is a wait with a gap, and return whether it is."""
    if apply.version < SINCE or entry.kind != "wait":
        return False
    query = "SELECT warning FROM workflow_entry_details WHERE run = ? AND number = ?"
    warning = apply.execute(query, (entry.run, entry.number)).get
    if warning is None or not warning.startswith(GAP_WARNING):
        return False
    entry.due_ms = None
    table.store(apply.connection, entry)
    apply.execute("INSERT OR IGNORE INTO workflow_pauses VALUES(?, ?)", (entry.run, entry.number))
    return True


def resume(apply: ApplyContext, run_id: int) -> None:
    """Let the paused waits of a run time out."""
    query = "SELECT number FROM workflow_pauses WHERE run = ? ORDER BY number"
    for (number,) in apply.execute(query, (run_id,)).fetchall():
        entry = table.entry_at(apply.connection, run_id, number)
        entry.revision = apply.base_revision
        journal.resolve(apply, entry, TIMED_OUT)
