"""The operations with which a worker advances a run. Each needs the job's fencing token."""

from __future__ import annotations

from typing import Any, Final

import msgpack

from cluster.core.machine.apply_context import ApplyContext
from cluster.core.machine.operations import is_text
from cluster.core.machine.plugins import plugins
from cluster.core.machine.publishing import publish_problem
from cluster.features.workflows import journal, table
from cluster.features.workflows.table import CANCELLED, COMPLETED, FAILED, READY, WAITING, Task
from cluster.features.workflows.waits import validate_sources
from pubsub.group_state import job_tables
from pubsub.group_state.effect_unit import apply_unit, is_traced, validate_operations
from pubsub.group_state.queue import Queue
from pubsub.jobs.changes import load_job
from tremula.jobs.options import PARENT_HEADER
from tremula.limits.events import DELAY_MS_MAX, NAME_BYTES_MAX, RESULT_BYTES_MAX
from tremula.limits.workflows import (
    CHILDREN_MAX,
    CHILDREN_STARTED_MAX,
    ENTRIES_WAITING_MAX,
    RESTART_SOURCES_MAX,
)
from tremula.values.arguments import is_count, malformed
from tremula.values.rejection import Rejection

CHILD_BYTES: Final = 64  # what a child adds to the journal before it has a result


def begin_attempt(apply: ApplyContext, run: table.Run) -> list[Any]:
    """Apply `workflow.begin`."""
    if run.has_died:
        _reopen_fatal_entries(apply, run)
    run.is_woken = run.has_died = False
    table.store(apply.connection, run)
    query = "SELECT unique_key, submitted_ms FROM jobs WHERE id = ?"
    unique_key, submitted_ms = apply.execute(query, (run.id,)).get
    entries, is_cancelled = run.next_number - run.first_number, run.cancellation == table.REQUESTED
    return [unique_key, entries, run.restarts, is_cancelled, submitted_ms]


begin: Final = journal.under_lease(begin_attempt)


def _reopen_fatal_entries(apply: ApplyContext, run: table.Run) -> None:
    """Repeat what ended the run. Failures that the function handled stay as they are."""
    rows = apply.execute(
        "SELECT * FROM workflow_entries WHERE run = ? AND number >= ? AND is_fatal"
        " ORDER BY number LIMIT ?",
        (run.id, run.first_number, ENTRIES_WAITING_MAX),
    ).fetchall()
    for entry in (table.Entry(*row) for row in rows):
        entry.state, entry.ended_ms = WAITING if entry.total else READY, None
        entry.is_fatal, entry.attempts, entry.failed = False, 0, 0
        table.store(apply.connection, entry)
        if entry.total:
            table.add_task(apply.connection, Task.RETRY_CHILDREN, run.id, entry.number)


@journal.under_lease
def step(
    apply: ApplyContext,
    run: table.Run,
    effects: Any,
    name: Any,
    is_cleanup: Any,
    took_ms: Any,
    result: Any = None,
    error: Any = None,
    retry_ms: Any = None,
) -> list[Any] | Rejection:
    """Apply `workflow.step`. Hot path."""
    durations = (took_ms, 0 if retry_ms is None else retry_ms)
    if not all(is_count(each) and each <= DELAY_MS_MAX for each in durations):
        return malformed(f"workflow.step: a duration is at most {DELAY_MS_MAX} ms")
    if not (
        isinstance(error, str | None) and (result is None or is_text(result, RESULT_BYTES_MAX))
    ):
        return malformed(f"workflow.step: expected an error, or {RESULT_BYTES_MAX} bytes of JSON")
    entry = journal.open_entry(apply, run, name, "step", will_wait=retry_ms is not None)
    if isinstance(entry, Rejection):
        return entry
    if entry.state != READY:
        return [entry.number, entry.state]
    entry.attempts += 1
    entry.started_ms, entry.result = min(entry.started_ms, apply.wall_ms - took_ms), result
    size = len((result or "").encode())
    size += 0 if error is None else journal.add_failure(apply, entry, error)
    if run.cancellation == table.REQUESTED and not is_cleanup:
        return journal.save(apply, entry, CANCELLED, size)
    if error is not None:
        entry.due_ms = None if retry_ms is None else apply.steady_ms + retry_ms
        return journal.save(apply, entry, FAILED if retry_ms is None else WAITING, size)
    refusal = _validate_unit(apply, effects) or _apply_effects(apply, run.id, effects)
    return refusal or journal.save(apply, entry, COMPLETED, size)


@journal.under_lease
def spawn(
    apply: ApplyContext, run: table.Run, effects: Any, name: Any, first: Any, total: Any
) -> list[Any] | Rejection:
    """Apply `workflow.spawn`."""
    if not (is_count(total, 1) and total <= CHILDREN_MAX):
        return malformed(f"one map or gather has at most {CHILDREN_MAX} children: split it")
    entry = journal.open_entry(apply, run, name, "children")
    if isinstance(entry, Rejection):
        return entry
    if entry.state not in (READY, WAITING):
        return [entry.number, entry.state]
    jobs = _submissions(apply, run.id, effects)
    if isinstance(jobs, Rejection):
        return jobs
    if first != entry.started or entry.total not in (0, total) or first + len(jobs) > total:
        return malformed(f'"{name}" has started {entry.started} of {entry.total} children')
    entry.total = total
    if run.cancellation == table.REQUESTED:
        table.add_task(apply.connection, Task.CANCEL_CHILDREN, run.id, entry.number)
        return journal.save(apply, entry, CANCELLED)
    for job in jobs:
        if isinstance(job[4], dict | None):
            job[4] = {**(job[4] or {}), PARENT_HEADER: str(run.id)}
    before = apply.revision
    if refusal := _apply_effects(apply, run.id, effects):
        return refusal
    apply.connection.executemany(  # a job's id is the revision of its only event
        "INSERT INTO workflow_children VALUES(?, ?, ?, ?, ?, NULL, NULL, NULL)",
        [(job_id, run.id, entry.number, *job[:2]) for job_id, job in enumerate(jobs, before + 1)],
    )
    entry.started += len(jobs)
    return journal.save(apply, entry, WAITING, CHILD_BYTES * len(jobs))


@journal.under_lease
def restart(
    apply: ApplyContext, run: table.Run, effects: Any, sources: Any
) -> list[Any] | Rejection:
    """Apply `workflow.restart`. The input comes as a submission, so that veto rules check it."""
    jobs = validate_sources(sources, RESTART_SOURCES_MAX) or _submissions(apply, run.id, effects)
    if isinstance(jobs, Rejection):
        return jobs
    queue, name, payload, content_type, headers, _ = jobs[0]
    if problem := publish_problem(name, None, payload, content_type, headers, "workflow.restart"):
        return problem
    found = load_job(apply, run.id)
    if found is None or (queue, name) != (found[0].queue, found[1].name):
        return malformed("workflow.restart: expected the queue and the name of the run")
    job_tables.edit(apply.connection, found[0].id, run.id, payload, content_type, headers)
    journal.cancel_waiting(apply, run.id)
    table.add_task(apply.connection, Task.PURGE, run.id, run.next_number)
    run.restarts, run.first_number, run.size_bytes = run.restarts + 1, run.next_number, 0
    run.cancellation = min(
        run.cancellation, table.REQUESTED
    )  # the new journal does not have it yet
    table.store(apply.connection, run)
    entry = table.Entry(run.id, run.next_number, run.restarts, "#restart", "restart", apply.wall_ms)
    entry.sources, entry.revision = msgpack.packb(sources), apply.revision
    return journal.save(apply, entry, COMPLETED)


@journal.under_lease
def abort(apply: ApplyContext, run: table.Run, names: Any) -> bool | Rejection:
    """Apply `workflow.abort`."""
    is_list = isinstance(names, list) and len(names) <= ENTRIES_WAITING_MAX
    if not (is_list and all(is_text(name, NAME_BYTES_MAX) for name in names)):
        return malformed(f"workflow.abort: expected at most {ENTRIES_WAITING_MAX} names")
    if not (names or run.cancellation):
        return malformed("the run was not cancelled: raise GiveUp to end it")
    if not names:
        apply.execute("UPDATE jobs SET is_cancelling = 1 WHERE id = ?", (run.id,))
    apply.connection.executemany(
        "UPDATE workflow_entries SET is_fatal = 1"
        " WHERE run = ? AND restarts = ? AND name = ? AND state = ?",
        [(run.id, run.restarts, name, FAILED) for name in names],
    )
    return True


def _validate_unit(apply: ApplyContext, units: Any) -> Rejection | None:
    match units:
        case []:
            return None
        case [[_, operations, *rest] as unit] if not rest or is_traced(apply, unit, 3):
            return validate_operations(operations)
    return malformed("effects: expected a list with at most one [run, operations]")


def _apply_effects(apply: ApplyContext, run_id: int, units: Any) -> Rejection | None:
    result = units and apply_unit(apply, run_id, units[0][1], Queue.HOP, *units[0][2:])
    return result if isinstance(result, Rejection) else None


def _submissions(apply: ApplyContext, run_id: int, units: Any) -> list[Any] | Rejection:
    """Return the arguments of effects that must all submit a new job."""
    if problem := _validate_unit(apply, units):
        return problem
    operations = units[0][1] if units else []
    if not 0 < len(operations) <= CHILDREN_STARTED_MAX:
        return malformed(f"expected 1 to {CHILDREN_STARTED_MAX} jobs")
    is_veto = len(operations) == 1 and operations[0][0] in plugins().internal_effects
    if is_veto and (veto := _apply_effects(apply, run_id, units)):
        return veto
    for name, args in operations:
        if name != "job.submit" or len(args) != 6:
            return malformed("children must be submit(...) or start_workflow(...) effects")
        # Otherwise a run could adopt, and then cancel, a job that it did not submit.
        if isinstance(args[5], dict) and args[5].get("unique_key") is not None:
            return malformed("a child starts exactly once, so it takes no id or unique key")
    return [args for _, args in operations]
