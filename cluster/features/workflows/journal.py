"""Add entries to a run's journal, end them, and wake the run.

A *run* is a job that executes a workflow function. Its *journal* has a named *entry* for each step,
sleep, wait or set of children, so that a later attempt can replay the function. Only the worker
that holds the job's lease may write to it (`under_lease`).

An operation calls `open_entry`, fills the entry in, and calls `save`. An entry is READY while the
worker has to run it, and WAITING while it waits for a time, an event or children. A run that only
waits is *suspended*, and needs no worker. `resolve` ends an entry's wait, and queues the job again.

A cancellation is first REQUESTED. It is DELIVERED once it has cancelled an entry, so that the
function's later calls can clean up. A *timer* is an entry for a timeout of the function's event
loop.
"""

from collections.abc import Callable
from functools import lru_cache
from typing import Any, Final

import msgpack

from cluster.core.machine.apply_context import ApplyContext
from cluster.core.machine.operations import is_text
from cluster.features.workflows import details, table
from cluster.features.workflows.details import CallDetails
from cluster.features.workflows.table import EntryRow, RunRow, Task
from cluster.features.workflows.wait_index import WaitIndex
from pubsub.group_state import call_table, job_overlaps
from pubsub.group_state.group_tables import truncate_error
from pubsub.group_state.job_tables import IS_ERASED, IS_SUSPENDED
from pubsub.jobs.changes import load_job
from tremula.limits.events import NAME_BYTES_MAX
from tremula.limits.workflows import (
    ENTRIES_WAITING_MAX,
    JOURNAL_BYTES_MAX,
    JOURNAL_ENTRIES_MAX,
    STEP_FAILURES_MAX,
)
from tremula.values.arguments import is_count, malformed
from tremula.values.rejection import Rejection
from tremula.workflows.entries import CANCELLED, FAILED, READY, TIMER_PREFIX, WAITING, WITHDRAWN

_LEASES: Final = (
    f"SELECT events, ({IS_ERASED} AND id = j.id), j.attempt, j.losses,"
    " g.id || ' ' || j.name || ' ' || member, r.*"
    " FROM jobs AS j CROSS JOIN consumer_groups AS g ON g.id = j.group_id"
    " CROSS JOIN competing_leases AS l ON l.group_id = g.id AND l.token = ?"
    " LEFT JOIN workflow_runs AS r ON r.id = j.id"
    " WHERE j.id = ? AND g.name = ? AND deadline_ms > ? AND NOT is_cancelling"
)


def under_lease(operation: Callable[..., Any]) -> Callable[..., Any]:
    """Replace an operation's first three arguments with the run, if that lease holds its job."""

    def checked(apply: ApplyContext, group: Any, run_id: Any, token: Any, *args: Any) -> Any:
        if not (is_text(group, NAME_BYTES_MAX) and is_count(run_id) and is_count(token)):
            return malformed("expected the group of a queue, a job id and a token")
        run = leased_run(apply, group, run_id, token)
        if run is None:
            return Rejection("fenced", f"the lease with token {token} has expired or was cancelled")
        return operation(apply, run, *args)

    return checked


def leased_run(apply: ApplyContext, group: str, run_id: int, token: int) -> RunRow | None:
    """Return a job's run, which may be new, or None if this lease does not hold it. Hot path."""
    leases = apply.execute(_LEASES, (token, run_id, group, apply.elapsed_ms)).fetchall()
    for jobs, is_erased, attempt, losses, handler, *row in leases:
        if is_erased and apply.version >= details.SINCE:
            break  # its attempt may still have the erased data, and must not store it again
        if run_id in leased_ids(jobs):
            run = RunRow(run_id) if row[0] is None else RunRow(*row)
            run.handler = handler
            # A suspicion is a loss that uses no attempt.
            run.has_failed = attempt > 1 or (losses > 0 and apply.version >= job_overlaps.SINCE)
            run.is_new = row[0] is None
            return run
    return None


@lru_cache(64)
def leased_ids(lease: bytes) -> frozenset[int]:
    """Unpack the jobs of a lease. Each of their steps needs this."""
    return frozenset(job[0] for job in msgpack.unpackb(lease))


def open_entry(
    apply: ApplyContext, run: RunRow, name: Any, kind: str, *, will_wait: bool = True
) -> EntryRow | Rejection:
    """Return the entry with this name, or a new one. Nothing is written before `save`."""
    if not (name and is_text(name, NAME_BYTES_MAX)):
        return malformed(f"the name of a step must be a string of 1 to {NAME_BYTES_MAX} bytes")
    entry = table.entry_named(apply.connection, run, name)
    if entry is not None and entry.kind != kind:
        return malformed(f'"{name}" is a {entry.kind} in the journal, and not a {kind}')
    if entry is not None and entry.state == FAILED and will_wait and details.is_timer(apply, name):
        entry.state = READY  # a retry or a deploy has led back into its block
        entry.failures = None
    if entry is not None and entry.state != READY:
        return entry
    is_long = entry is None and _is_at_entry_limit(apply, run, name)
    if is_long or run.size_bytes >= JOURNAL_BYTES_MAX:
        limit = f"{JOURNAL_ENTRIES_MAX} entries" if is_long else f"{JOURNAL_BYTES_MAX} bytes"
        return Rejection("journal_full", f"a journal has at most {limit}: call run.restart sooner")
    if will_wait and _count_waiting_like(apply, run, name) >= ENTRIES_WAITING_MAX:
        detail = f"a run waits for at most {ENTRIES_WAITING_MAX} things at a time: use run.map"
        return Rejection("journal_full", detail)
    return entry or EntryRow(run.id, run.next_number, run.restarts, name, kind, apply.wall_ms)


def _is_at_entry_limit(apply: ApplyContext, run: RunRow, name: str) -> bool:
    """Check the number of timers, or else that of the other entries: each has its own limit."""
    count = run.next_number - run.first_number
    if apply.version < details.TIMERS_SINCE:
        return count >= JOURNAL_ENTRIES_MAX
    if count >= JOURNAL_ENTRIES_MAX:
        timers = apply.execute(
            "SELECT count(*) FROM workflow_entries"
            f" WHERE run = ? AND restarts = ? AND name GLOB '{TIMER_PREFIX}*'",
            (run.id, run.restarts),
        ).get
        count = timers if details.is_timer(apply, name) else count - timers
    return count >= JOURNAL_ENTRIES_MAX


def _count_waiting_like(apply: ApplyContext, run: RunRow, name: str) -> int:
    """Count the run's waiting timers if `name` is a timer, and otherwise its other waits."""
    is_timer = details.is_timer(apply, name)
    rows = apply.execute(f"SELECT name FROM {table.WAITING_ENTRIES}", (run.id,))
    return sum(details.is_timer(apply, each) == is_timer for (each,) in rows)


def is_cancelled(run: RunRow, call: CallDetails) -> bool:
    """Check whether a run's cancellation interrupts a call of the workflow function.

    A requested cancellation interrupts the next call. Once it is delivered, it interrupts only
    calls that the worker marks as cancellable: those of concurrent tasks that have not seen it yet.
    """
    if run.cancellation == table.DELIVERED:
        return call.is_cancellable
    return run.cancellation == table.REQUESTED


def save(
    apply: ApplyContext,
    run: RunRow,
    entry: EntryRow,
    state: str,
    call: CallDetails,
    size_bytes: int = 0,
) -> list[Any]:
    """Store what a worker has recorded, and return the response to it. Hot path."""
    entry.state = state
    entry.ended_ms = None if state == WAITING else apply.wall_ms
    table.store(apply.connection, entry)
    details.store(apply, run, entry, call)
    # The effects of a step may have signalled or cancelled its own run, so the row is not replaced.
    apply.execute(
        "INSERT INTO workflow_runs VALUES(?1, 0, 1, ?2, ?3, 0, 0, 0, NULL) ON CONFLICT DO UPDATE"
        " SET next_number = max(next_number, ?2), size_bytes = size_bytes + ?3",
        (entry.run, entry.number + 1, len(entry.name) + size_bytes),
    )
    # Progress restores the job's attempts, or a long run would die of unrelated crashes.
    if run.has_failed:
        apply.execute("UPDATE jobs SET attempt = 1, losses = 0 WHERE id = ?", (entry.run,))
    if state == CANCELLED and run.cancellation == table.REQUESTED:
        mark_cancellation_delivered(apply, entry.run)
        cancel_waiting(apply, entry.run, spare_compensation=True)
    return [entry.number, state]


def keep(apply: ApplyContext, run: RunRow, entry: EntryRow, call: CallDetails) -> list[Any]:
    """Return the response to a request that leaves its entry as it is.

    The worker does not send the request's receipts again, so those of other entries are stored.
    """
    if apply.version >= details.ALL_RECEIPTS_SINCE:
        for name, position in call.receipts:
            if name != entry.name:
                details.set_detail(apply, run, name, "position", position)
    return [entry.number, entry.state]


def add_failure(apply: ApplyContext, entry: EntryRow, error: str) -> int:
    """Add an error to an entry that the caller stores. Return how much the entry has grown."""
    size = len(entry.failures or b"")
    failures = table.unpack_list(entry.failures)
    failures.append((entry.attempts, apply.wall_ms, truncate_error(error)))
    entry.failures = packed = msgpack.packb(failures[-STEP_FAILURES_MAX:])
    return len(packed) - size


def resolve(apply: ApplyContext, entry: EntryRow, state: str, added_bytes: int = 0) -> None:
    """End the wait of an entry, and wake its run."""
    stop_waiting(apply, entry)
    entry.state = state
    entry.ended_ms = None if state == READY else apply.wall_ms
    table.store(apply.connection, entry)
    wake(apply, entry.run, added_bytes + len(entry.event or b""))


def stop_waiting(apply: ApplyContext, entry: EntryRow) -> None:
    """Remove the timer, the call and the wake conditions of an entry that the caller stores."""
    entry.due_ms = None
    call = table.call_of(apply.connection, entry)
    if call is not None and call.id is not None and call.status is None:
        call_table.expire_now(apply.connection, call.id)
        call_table.add_to_totals(apply.connection, 1, 0)  # see `hook_calls.call`
        call.status = WITHDRAWN
        table.store(apply.connection, call)
    if entry.kind == "wait":
        apply.states[WaitIndex].withdrawn += apply.execute(
            "DELETE FROM workflow_waits WHERE run = ? AND number = ? RETURNING pattern, key",
            (entry.run, entry.number),
        ).fetchall()


def wake(apply: ApplyContext, run_id: int, added_bytes: int = 0) -> None:
    """Make a suspended run ready, or keep its current attempt from suspending it."""
    apply.execute(
        "UPDATE workflow_runs SET is_woken = 1, size_bytes = size_bytes + ? WHERE id = ?",
        (added_bytes, run_id),
    )
    query = f"SELECT {IS_SUSPENDED} FROM jobs WHERE id = ?"
    is_suspended = apply.execute(query, (run_id,)).get
    found = load_job(apply, run_id) if is_suspended else None
    if found is not None:
        queue, job = found
        queue.make_ready(job)
    else:
        apply.wake_job_waiters(run_id)


def reset_clean_stops(apply: ApplyContext, run_id: int) -> None:
    """Note that a run begins an empty journal, none of whose steps has started."""
    if apply.version >= details.CLEAN_STOPS_SINCE:
        apply.execute("INSERT OR REPLACE INTO workflow_clean_stops VALUES(?, 1)", (run_id,))


def mark_clean_stop(apply: ApplyContext, run_id: int) -> None:
    """Let the next attempt know that this one has left no step unrecorded."""
    apply.execute("UPDATE workflow_clean_stops SET is_stopped = 1 WHERE id = ?", (run_id,))


def take_clean_stop(apply: ApplyContext, run: RunRow) -> bool:
    """Note that an attempt begins, and return whether all earlier ones have stopped cleanly.

    A lost attempt is never forgotten: a deploy or a race can put its step anywhere later.
    """
    if run.is_new:
        statement = "INSERT OR REPLACE INTO workflow_clean_stops VALUES(?, 0)"
    else:
        statement = "UPDATE workflow_clean_stops SET is_stopped = 0 WHERE id = ? AND is_stopped"
    apply.execute(statement, (run.id,))
    if apply.connection.changes():
        return True
    apply.execute("DELETE FROM workflow_clean_stops WHERE id = ?", (run.id,))
    return False


def start_task(apply: ApplyContext, task: Task, run_id: int, number: int = 0) -> None:
    """Add a task that a run waits for, so that it must not wait for the leader's next poll."""
    table.add_task(apply.connection, task, run_id, number)
    apply.wakeups.leader_work += 1


def cancel_waiting(apply: ApplyContext, run_id: int, *, spare_compensation: bool = False) -> int:
    """Cancel the waiting entries of a run and their children, and return how many entries."""
    query = f"SELECT * FROM {table.WAITING_ENTRIES} ORDER BY number"
    entries = [EntryRow(*row) for row in apply.execute(query, (run_id,)).fetchall()]
    if spare_compensation:
        entries = [entry for entry in entries if not details.is_compensation(apply, entry)]
        # A timer has no call that could raise the cancellation.
        entries = [entry for entry in entries if not details.is_timer(apply, entry.name)]
    for entry in entries:
        resolve(apply, entry, CANCELLED)
        if entry.started:
            start_task(apply, Task.CANCEL_CHILDREN, run_id, entry.number)
    return len(entries)


def mark_cancellation_delivered(apply: ApplyContext, run_id: int) -> None:
    """Let later entries pass as the run's cleanup."""
    apply.execute(
        "UPDATE workflow_runs SET cancellation = ? WHERE id = ?", (table.DELIVERED, run_id)
    )
    apply.execute("DELETE FROM workflow_tasks WHERE task = ? AND run = ?", (Task.INTERRUPT, run_id))
