"""Handle the journal entries of a workflow run that its function no longer awaits.

Each entry records one call of the function, such as a step or a wait. The function may cancel the
task that awaits the call, as a timeout does. Or newly deployed code may no longer make the call. In
both cases the entry must stop waiting, and give back any signal that it has taken.
"""

from typing import Any, Final

from cluster.core.machine.apply_context import ApplyContext
from cluster.core.machine.operations import is_text
from cluster.features.workflows import details, journal, signals, table
from cluster.features.workflows.table import EntryRow, RunRow, Task
from pubsub.group_state import job_outputs
from tremula.limits.events import DELAY_MS_MAX, NAME_BYTES_MAX
from tremula.values.arguments import is_count, malformed
from tremula.values.rejection import Rejection
from tremula.workflows.entries import COMPLETED, FAILED, INTERRUPTED_ERROR, READY, WAITING

_WITHDRAWABLE: Final = {"wait": (WAITING, COMPLETED), "call": (WAITING,)}


@journal.under_lease
def interrupt(
    apply: ApplyContext, run: RunRow, name: Any, kind: Any, took_ms: Any, after_ms: Any, call: Any
) -> list[Any] | Rejection:
    """Apply `workflow.interrupt`: record that a call's task was cancelled, as a failure.

    `took_ms` is the duration of a step's interrupted attempt, if any. `after_ms` is counted from
    the start of the job's attempt.
    """
    is_call = kind == "call" and apply.version >= details.CALLS_SINCE
    if not is_call and kind not in ("step", "sleep", "wait", "children"):
        return malformed("workflow.interrupt: expected the kind step, sleep, wait or children")
    durations = (after_ms, 0 if took_ms is None else took_ms)
    if not all(is_count(each) and each <= DELAY_MS_MAX for each in durations):
        return malformed(f"workflow.interrupt: a duration is at most {DELAY_MS_MAX} ms")
    call = details.parse(apply, call)
    if isinstance(call, Rejection):
        return call
    entry = journal.open_entry(apply, run, name, kind, will_wait=False)
    if isinstance(entry, Rejection):
        return entry
    if kind in ("step", "call") and entry.state == COMPLETED:  # its effects are applied
        return journal.keep(apply, run, entry, call)
    _release(apply, entry)
    if run.id in apply.followed_jobs:
        job_outputs.close_epoch(apply, run.id, name)
    if took_ms is not None:
        entry.attempts += 1
        entry.started_ms = min(entry.started_ms, apply.wall_ms - took_ms)
    if entry.started:
        journal.start_task(apply, Task.CANCEL_CHILDREN, run.id, entry.number)
    size = journal.add_failure(apply, entry, INTERRUPTED_ERROR)
    response = journal.save(apply, run, entry, FAILED, call, size)
    details.set_detail(apply, run, name, "interrupted_after_ms", after_ms)
    return response


@journal.under_lease
def withdraw(apply: ApplyContext, run: RunRow, name: Any) -> bool | Rejection:
    """Apply `workflow.withdraw`: reset a wait or a pending call, as if it had not begun."""
    if not is_text(name, NAME_BYTES_MAX):
        return malformed("workflow.withdraw: expected the name of a wait")
    entry = table.entry_named(apply.connection, run, name)
    if entry is None or entry.state not in _WITHDRAWABLE.get(entry.kind, ()):
        return False
    _release(apply, entry)
    entry.state = READY
    entry.ended_ms = None
    table.store(apply.connection, entry)
    return True


@journal.under_lease
def rename(apply: ApplyContext, run: RunRow, name: Any, new_name: Any) -> bool | Rejection:
    """Apply `workflow.rename`: let a call with another name continue a recorded wait."""
    if not all(each and is_text(each, NAME_BYTES_MAX) for each in (name, new_name)):
        return malformed(f"workflow.rename: expected two names of 1 to {NAME_BYTES_MAX} bytes")
    entry = table.entry_named(apply.connection, run, name)
    if entry is None or entry.kind != "wait" or table.entry_named(apply.connection, run, new_name):
        return False
    entry.name = new_name
    table.store(apply.connection, entry)
    return True


def _release(apply: ApplyContext, entry: EntryRow) -> None:
    """Stop an entry's wait, and leave what it has taken to the next wait. The caller stores it."""
    journal.stop_waiting(apply, entry)
    signals.give_back(apply, entry)
    entry.source = None
    entry.event = None
    entry.revision = None
